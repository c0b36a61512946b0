//! Compares this node's log with those of the others while it starts, and whenever a peer call
//! reveals a fork. A node that is outvoted stops serving.
//!
//! A node is *outvoted* if the cluster has continued with a history other than its own. Its
//! directory may then be the last copy of some writes. The `Identity` is the node's persistent
//! metadata.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use kv_process::words::format_with_causes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{
    cluster::{control::LocalNode, log_survey::LogSurvey},
    consensus::raft::{forks::LogReport, term_history::TermHistory},
    data_dir::identity::{DirError, Identity},
    format::types::LogSummary,
    node::Node,
    runtime::blocking::{block_in_place, spawn_blocking},
};

/// Uses `survey` to ask the other members about their logs. Returns when the node has to restart.
pub(crate) async fn run(node: Node, survey: LogSurvey, heartbeat_interval: Duration) {
    let peer_logs = &survey.peers;
    let history = peer_logs.history();
    let election_timeout = node.inner.leadership.election_timeout();
    let mut surveyed_at = Instant::now();
    let mut persisted = block_in_place(|| ForkState::from_identity(survey.local.lock().identity()));
    // A node counts as starting until it has caught up with a leader.
    let needs_periodic_survey =
        || peer_logs.is_starting() || !peer_logs.conflicting_reports().is_empty();

    loop {
        persist_fork_state(&survey, &mut persisted);
        if !needs_periodic_survey() {
            history.wait_for_conflict().await;
        }
        sleep(heartbeat_interval).await;

        // A periodic survey runs once per election timeout. It runs on every heartbeat while an
        // election may depend on it: in the grace period after its start, a node waits for the
        // reports of members that may be ahead of a candidate.
        let is_urgent = peer_logs.is_in_grace_period() && !has_live_leader(&node);
        if needs_periodic_survey() {
            let is_due = surveyed_at.elapsed() >= election_timeout;
            if !is_urgent && !is_due {
                continue;
            }
        }

        surveyed_at = Instant::now();
        survey.query_all().await;
        peer_logs.update_outvoted(&node.log_report().voters, has_live_leader(&node));
        persist_fork_state(&survey, &mut persisted);

        // A node that is starting admits no clients yet, so it needs no restart.
        if history.is_outvoted() && !peer_logs.is_starting() {
            // A restart ends all watches and streams, and the node then admits no client until it
            // has caught up with a leader.
            let reason = "the history of this member has forked from that of the cluster";
            node.inner.restart_reason.get_or_init(|| reason.to_owned());
            return;
        }
    }
}

/// What the identity records about a fork.
#[derive(PartialEq)]
struct ForkState {
    may_be_last_copy: bool,
    /// The voters that continue with the other history.
    outvoted_by: BTreeSet<u64>,
}

impl ForkState {
    fn from_identity(identity: &Identity) -> ForkState {
        ForkState {
            may_be_last_copy: identity.may_be_last_copy,
            outvoted_by: identity.outvoted_by.clone(),
        }
    }
}

/// Stores which voters have outvoted this node, and marks the directory of an outvoted node as a
/// possible last copy until the node has caught up with a leader again. This must be on disk,
/// because those voters may be unreachable at the next start, or when the directory is about to be
/// discarded.
fn persist_fork_state(survey: &LogSurvey, persisted: &mut ForkState) {
    let peer_logs = &survey.peers;
    let current = ForkState {
        may_be_last_copy: peer_logs.history().is_outvoted()
            || (persisted.may_be_last_copy && peer_logs.is_starting()),
        outvoted_by: peer_logs.outvoted_by(),
    };
    if current == *persisted {
        return;
    }

    let result = block_in_place(|| {
        survey.local.lock().update(|identity| {
            identity.may_be_last_copy = current.may_be_last_copy;
            identity.outvoted_by.clone_from(&current.outvoted_by);
        })
    });
    match result {
        Ok(()) => *persisted = current,
        Err(error) => tracing::warn!(%error, "cannot record whether the history has forked"),
    }
}

/// Whether the node leads a quorum, or is connected to its leader.
fn has_live_leader(node: &Node) -> bool {
    let leadership = &node.inner.leadership;
    leadership.has_quorum()
        || node
            .inner
            .leader_contact
            .is_alive(node.term(), leadership.election_timeout())
}

/// Saves the terms of the log in the identity, so that they outlive their entries.
pub(crate) async fn save_terms(history: TermHistory, local: Arc<Mutex<LocalNode>>) {
    loop {
        let saved = {
            let history = history.clone();
            let local = local.clone();
            spawn_blocking(move || write_terms(&history, &local))
        };
        if let Ok(Err(error)) = saved.await {
            tracing::warn!(
                error = format_with_causes(&error),
                "cannot save the terms of the log"
            );
        }

        history.wait_for_unsaved_changes().await;
    }
}

/// Writes the current terms. They are read under the lock, so that they never replace later ones.
pub(super) fn write_terms(history: &TermHistory, local: &Mutex<LocalNode>) -> Result<(), DirError> {
    local.lock().update(|identity| {
        // Leave out the last index and the commit index: they change with each write, and are
        // recovered from the log when the node starts.
        identity.terms = history.full_summary().map(|log| LogSummary {
            last: 0,
            committed: None,
            ..log
        });
    })
}

impl Node {
    /// The ID of the cluster's history, which its archive and its backups carry as well. The first
    /// leader picks it, so it is `None` only until this node has had a leader that runs release
    /// 0.1.4 or later.
    pub(crate) fn lineage_id(&self) -> Option<u64> {
        self.inner.peer_logs.history().lineage()
    }

    /// What this node tells others about its log.
    pub(crate) fn log_report(&self) -> LogReport {
        let peer_logs = &self.inner.peer_logs;
        let history = peer_logs.history();
        // `full_summary` also lists older terms, which are needed only to locate a fork.
        let log = if peer_logs.conflicting_reports().is_empty() {
            history.summary()
        } else {
            history.full_summary()
        };

        let members = self.members().into_iter().map(|member| member.id);
        LogReport {
            member_id: self.identity().member_id,
            log,
            voters: members.filter(|id| self.is_voter(*id)).collect(),
            has_quorum: self.inner.leadership.has_quorum(),
            is_outvoted: history.is_outvoted(),
            // Whether this node stays outvoted even if the members with the winning history stop.
            has_yielded: !peer_logs.outvoted_by().is_empty(),
        }
    }
}
