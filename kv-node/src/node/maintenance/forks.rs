//! Compares this node's log with those of the others while it starts, and whenever a call has shown a fork. A node that is outvoted
//! stops serving.

use std::{sync::Arc, time::Duration};

use kv_process::words::with_causes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{
    cluster::{control::Local, log_survey::LogSurvey},
    consensus::raft::{forks::LogReport, term_history::TermHistory},
    format::types::LogSummary,
    node::Node,
    runtime::blocking::{block_in_place, spawn_blocking},
};

/// Returns when the node has to restart.
pub(crate) async fn run(node: Node, survey: LogSurvey, heartbeat: Duration) {
    let peers = &survey.peers;
    let history = peers.history();
    let election = node.inner.leadership.election();
    let mut asked_at = Instant::now();
    let mut is_marked = block_in_place(|| survey.local.lock().identity().may_be_last_copy);
    loop {
        update_mark(&survey, &mut is_marked);
        if !peers.is_starting() && peers.conflicting().is_empty() {
            history.conflict_noted().await;
        }
        sleep(heartbeat).await;
        // Only an election that is imminent needs the latest reports.
        let is_urgent = peers.is_in_grace() && !is_led(&node);
        if peers.is_starting() || !peers.conflicting().is_empty() {
            let is_due = asked_at.elapsed() >= election;
            if !is_urgent && !is_due {
                continue;
            }
        }
        asked_at = Instant::now();
        survey.round().await;
        peers.judge(&node.log_report().voters, is_led(&node));
        update_mark(&survey, &mut is_marked);
        if history.is_outvoted() && !peers.is_starting() {
            // A restart ends all watches and streams, and the node then admits no client until it has caught up with a leader.
            let why = "the history of this member has forked from that of the cluster";
            node.inner.restart.get_or_init(|| why.to_owned());
            return;
        }
    }
}

/// Marks the directory of an outvoted node as a possible last copy, until the node has caught up with a leader again. The other side may
/// be unreachable when the directory is about to be discarded.
fn update_mark(survey: &LogSurvey, is_marked: &mut bool) {
    let peers = &survey.peers;
    let needs_mark = peers.history().is_outvoted() || (*is_marked && peers.is_starting());
    if needs_mark == *is_marked {
        return;
    }

    match block_in_place(|| {
        survey
            .local
            .lock()
            .update(|identity| identity.may_be_last_copy = needs_mark)
    }) {
        Ok(()) => *is_marked = needs_mark,
        Err(error) => tracing::warn!(%error, "cannot record whether the history has forked"),
    }
}

/// Whether the node leads a quorum, or is connected to its leader.
fn is_led(node: &Node) -> bool {
    let leadership = &node.inner.leadership;
    leadership.has_quorum() || node.inner.heard.is_alive(node.term(), leadership.election())
}

/// Saves the terms of the log in the identity, so that they outlive their entries.
pub(crate) async fn save_terms(history: TermHistory, local: Arc<Mutex<Local>>) {
    loop {
        // The end of the log changes with each write, and is read from the log at a start.
        let terms = history.summary().map(|log| LogSummary {
            last: 0,
            committed: None,
            ..log
        });
        let local = local.clone();
        let saved = spawn_blocking(move || local.lock().update(|identity| identity.terms = terms));
        if let Ok(Err(error)) = saved.await {
            tracing::warn!(error = with_causes(&error), "cannot save the terms of the log");
        }
        history.unsaved().await;
    }
}

impl Node {
    /// The ID of the cluster's history, which its archive and its backups carry as well. The first leader draws it, so it is `None`
    /// only until this node has had a leader that runs release 0.1.4 or later.
    pub(crate) fn lineage_id(&self) -> Option<u64> {
        self.inner.peer_logs.history().lineage()
    }

    /// What this node tells others about its log.
    pub(crate) fn log_report(&self) -> LogReport {
        let history = self.inner.peer_logs.history();
        let members = self.members().into_iter().map(|member| member.id);
        LogReport {
            member_id: self.identity().member_id,
            log: history.summary(),
            voters: members.filter(|id| self.is_voter(*id)).collect(),
            has_quorum: self.inner.leadership.has_quorum(),
            is_outvoted: history.is_outvoted(),
        }
    }
}
