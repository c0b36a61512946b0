//! The leader's side of leases: renews them in memory, and tells how long they have left.

use std::sync::Arc;

use kv_core::State;
use kv_store::Store;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::ledger::Ledger;
use crate::{
    cluster::releases::Releases,
    consensus::{
        clock::ClusterClock,
        raft::{leader::Leadership, term_ack::TermAck},
        read_index::{ReadBarrierError, ReadIndex},
    },
    format::protocol::Feature,
    telemetry,
};

/// What the leader is asked about some leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Question {
    /// Renew the leases. The answer has their TTLs in seconds, or 0 for those that do not exist.
    Renew,
    /// The answer has the remaining time of each lease, in milliseconds.
    TimeLeft,
}

/// The leader's answer.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Answer {
    /// One value for each lease. With `None`, a renewal must go through the log, and the remaining
    /// time is that in the replicated state.
    pub(super) values: Vec<Option<u64>>,
    /// The leader's applied index.
    pub(super) applied_index: u64,
    /// Whether all leases were renewed, on a primary. Nothing that the asking node has yet to apply
    /// can change that answer, so it needs no working disk to pass it on. Releases before 0.1.3 do
    /// not say so.
    #[serde(default)]
    pub(super) is_final: bool,
}

impl Answer {
    /// An answer that defers all leases to the log and the replicated state.
    pub(super) fn left_to_log(ids: &[i64]) -> Answer {
        Answer {
            values: vec![None; ids.len()],
            applied_index: 0,
            is_final: false,
        }
    }
}

/// Keeps the ledger while this node leads. Clones share it.
#[derive(Clone)]
pub(crate) struct Keeper {
    pub(super) store: Store,
    pub(super) clock: ClusterClock,
    pub(super) leadership: Leadership,
    pub(super) read_index: ReadIndex,
    pub(super) releases: Releases,
    ledger: Arc<Mutex<Ledger>>,
}

impl Keeper {
    /// Creates the keeper of a running node.
    pub(crate) fn new(
        store: Store,
        clock: ClusterClock,
        leadership: Leadership,
        read_index: ReadIndex,
        releases: Releases,
    ) -> Keeper {
        Keeper {
            store,
            clock,
            leadership,
            read_index,
            releases,
            ledger: Arc::default(),
        }
    }

    /// Answers once a quorum has confirmed that this node leads. After an error, no renewal can be
    /// relied on.
    pub(super) async fn answer(
        &self,
        question: Question,
        ids: &[i64],
        term_ack: Option<TermAck>,
        deadline: Instant,
    ) -> Result<Answer, ReadBarrierError> {
        let term = self
            .leadership
            .leading_term()
            .ok_or(ReadBarrierError::NoLeader)?;
        if question == Question::Renew && !self.releases.all_have(Feature::RenewalsInMemory) {
            return Ok(Answer::left_to_log(ids));
        }
        planted!("lease-renewed-without-quorum" if question == Question::Renew => return self.look_up(term, question, ids));
        if question == Question::Renew {
            self.hold(term, ids);
        }
        self.read_index.barrier_with_ack(term_ack, deadline).await?;
        // A node that was deposed meanwhile passes the barrier as a follower.
        if self.leadership.leading_term() != Some(term) {
            return Err(ReadBarrierError::NoLeader);
        }
        self.look_up(term, question, ids)
    }

    /// Keeps leases from expiring while their renewal waits for the quorum, which over long links
    /// can take longer than they have left.
    fn hold(&self, term: u64, ids: &[i64]) {
        self.with_ledger(term, |ledger, state, now_ms| {
            for &id in ids {
                ledger.renew(state, id, now_ms);
            }
        });
    }

    fn look_up(
        &self,
        term: u64,
        question: Question,
        ids: &[i64],
    ) -> Result<Answer, ReadBarrierError> {
        let values: Option<Vec<_>> = self.with_ledger(term, |ledger, state, now_ms| {
            let value = |&id| match question {
                Question::Renew => ledger.renew(state, id, now_ms),
                Question::TimeLeft => ledger.left_ms(state, id, now_ms),
            };
            ids.iter().map(value).collect()
        });
        let values = values.ok_or(ReadBarrierError::NoLeader)?;
        if question == Question::Renew {
            telemetry::leases::record_renewals(
                values.iter().flatten().filter(|ttl_s| **ttl_s > 0).count(),
            );
        }
        let are_renewed =
            question == Question::Renew && values.iter().all(|ttl_s| *ttl_s > Some(0));
        Ok(Answer {
            is_final: are_renewed && self.store.with_state(|state| state.source().is_none()),
            values,
            applied_index: self.read_index.applied_index(),
        })
    }

    /// Calls `work` with the ledger of a term in which this node has led, the state, and the time.
    /// Returns `None` unless the last applied entry is from that term.
    pub(super) fn with_ledger<T>(
        &self,
        term: u64,
        work: impl FnOnce(&mut Ledger, &State, u64) -> T,
    ) -> Option<T> {
        let mut ledger = self.ledger.lock();
        let now_ms = self.clock.issue_timestamp(term)?;
        let ledger = ledger.of(term)?;
        Some(self.store.with_state(|state| work(ledger, state, now_ms)))
    }
}
