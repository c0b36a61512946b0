//! Keeps a simple token valid on all members while any of them sees it in use, without the log.
//!
//! A request with a token *extends* it: it postpones the expiry. Each member has a table of
//! extended tokens. In a *round*, it exchanges the changes of that table with every other member.
//! It begins a round:
//!
//! - when it has extended a token. If less than half of the lifetime was left, the call waits until
//!   a majority has the update, so that the client's next call does not depend on this member;
//! - before it rejects a token as expired. Without a quorum, the call fails instead;
//! - when it starts, so that the table survives the replacement of all members.
//!
//! Rounds are shared and rate-limited, so their cost does not grow with the number of calls. A file
//! preserves the table if all members restart. Releases up to 0.1.4 take no part.
//!
//! A token is *idle* if it has expired as far as this member knows, but may have been used on
//! another.

pub(crate) mod exchange;
pub(crate) mod file;

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout, timeout_at},
};

use super::{Node, ReadBarrierError};
use crate::security::auth::{LifetimeChange, TokenStatus};

/// How long a call waits for responses that it does not strictly need.
const BEST_EFFORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Connects the calls of clients with the tasks that exchange and save the table.
#[derive(Default)]
pub(crate) struct TokenSharing {
    latest_round: watch::Sender<u64>,
    peers: watch::Sender<ProgressByPeer>,
    save_needed: Notify,
    /// The version of the table that is in the file. Locked while the file is written.
    saved_version: Mutex<u64>,
}

/// The other members by ID.
type ProgressByPeer = BTreeMap<u64, ExchangeProgress>;

/// How far the exchange with one member has come.
#[derive(Default)]
struct ExchangeProgress {
    completed_round: u64,
    /// Whether the last attempt has failed.
    is_failing: bool,
}

impl TokenSharing {
    /// Returns the number of a round whose messages have not been sent yet.
    fn begin_round(&self) -> u64 {
        self.latest_round.send_modify(|round| *round += 1);
        *self.latest_round.borrow()
    }

    async fn wait_for_peers(&self, condition: impl FnMut(&ProgressByPeer) -> bool) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.peers.subscribe().wait_for(condition).await;
    }
}

impl Node {
    /// Checks a token against this node's own state. If that extends the token, the other members
    /// are told, and the table is saved.
    pub(crate) fn use_token(&self, token: &[u8]) -> TokenStatus {
        let status =
            self.authenticator()
                .verify_and_extend_token(self.store(), token, self.token_salt());
        // `ExtendedNearExpiry` means that less than half of the lifetime was left.
        if let TokenStatus::Valid(
            _,
            LifetimeChange::Extended | LifetimeChange::ExtendedNearExpiry,
        ) = status
        {
            self.inner.tokens.begin_round();
            self.inner.tokens.save_needed.notify_one();
        }
        status
    }

    /// Extends a simple token, for a caller that does not need to know whether it is valid.
    pub(crate) fn extend_token(&self, token: &[u8]) {
        if self.authenticator().extends_tokens() {
            self.use_token(token);
        }
    }

    /// Waits briefly until a majority knows of the tokens that this node has extended.
    pub(crate) async fn wait_until_tokens_shared(&self) {
        // Without a leader, a majority is probably unreachable.
        if self.leader().is_none() {
            return;
        }

        let round = *self.inner.tokens.latest_round.borrow();
        let shared = self
            .inner
            .tokens
            .wait_for_peers(|peers| self.has_majority_completed_round(peers, round));
        // After a timeout, the exchange continues in the background.
        let _ = timeout(BEST_EFFORT_TIMEOUT, shared).await;
    }

    /// Like [`Node::use_token`], after asking the other members whether they have extended it.
    ///
    /// # Errors
    /// [`ReadBarrierError::NoLeader`] if too few members respond to be sure that it has expired.
    pub(crate) async fn use_idle_token(
        &self,
        token: &[u8],
        deadline: Instant,
    ) -> Result<TokenStatus, ReadBarrierError> {
        let sharing = &self.inner.tokens;
        let round = sharing.begin_round();

        // First wait briefly for all members, not only a majority: one that was partitioned until
        // now may be the only one that has extended the token.
        let members = self.members();
        let all_peers_polled = sharing.wait_for_peers(|peers| {
            let mut others = members
                .iter()
                .filter(|member| member.id != self.inner.ids.member_id);
            others.all(|member| {
                peers
                    .get(&member.id)
                    .is_some_and(|peer| peer.completed_round >= round || peer.is_failing)
            })
        });
        let _ = timeout(BEST_EFFORT_TIMEOUT, all_peers_polled).await;
        match self.use_token(token) {
            TokenStatus::LocallyExpired => {}
            status => return Ok(status),
        }

        // The leader's response is enough even without a majority: a member that reaches only the
        // leader can serve requests, so it must also be able to reject expired tokens.
        let enough_responses = sharing.wait_for_peers(|peers| {
            let leader = self.leader().and_then(|leader| peers.get(&leader));
            self.has_majority_completed_round(peers, round)
                || leader.is_some_and(|leader| leader.completed_round >= round)
        });
        timeout_at(deadline, enough_responses)
            .await
            .map_err(|_| ReadBarrierError::NoLeader)?;
        Ok(self.use_token(token))
    }

    /// This node counts as having completed the round.
    fn has_majority_completed_round(&self, peers: &ProgressByPeer, round: u64) -> bool {
        let completed = peers
            .iter()
            .filter(|(_, peer)| peer.completed_round >= round);
        let ids = completed
            .map(|(id, _)| *id)
            .chain([self.inner.ids.member_id]);
        let voter_count = self.voters();
        ids.filter(|id| self.is_voter(*id)).count() > voter_count / 2
    }
}
