//! Carries out the decisions of [`super::autopilot`] on the leader, and keeps the latest ones for
//! the report.
//!
//! The *roster* is the leader's view of all members. A fork is recorded in the membership so that
//! the member is not removed as dead.

use std::{collections::VecDeque, time::Duration};

use openraft::{ChangeMembers, async_runtime::watch::WatchReceiver};

use super::{ChangeFailure, Membership, autopilot::AutopilotAction};
use crate::{
    consensus::{
        health::follower::ReplicationSample,
        raft::{Raft, leader::Leader},
    },
    format::types::Member,
    telemetry::metrics,
};

/// Maximum number of decisions that are kept.
const DECISIONS_MAX: usize = 32;

/// A membership change that autopilot attempted, or that a leaving member requested.
#[derive(Debug, Clone)]
pub(super) struct Decision {
    /// When the change began, as Unix time.
    pub(super) started_at: Duration,
    pub(super) action: AutopilotAction,
    /// The names of the members concerned, some of which may have been removed.
    pub(super) names: Vec<String>,
    /// The error, if the change was skipped or its outcome is unknown.
    pub(super) error: Option<String>,
}

/// The last decisions of this node, the newest first.
pub(super) type Decisions = VecDeque<Decision>;

impl AutopilotAction {
    pub(super) fn name(&self) -> &'static str {
        match self {
            AutopilotAction::Promote { .. } => "promote",
            AutopilotAction::Replace { .. } => "replace",
            AutopilotAction::Remove { .. } => "remove",
        }
    }

    /// The IDs of the members concerned.
    pub(super) fn ids(&self) -> Vec<u64> {
        match self {
            AutopilotAction::Promote { ids } => ids.iter().copied().collect(),
            AutopilotAction::Replace { id, by: learner_id } => vec![*id, *learner_id],
            AutopilotAction::Remove { id } => vec![*id],
        }
    }

    /// Converts the action to a single openraft change, which uses a joint configuration if several
    /// voters change.
    pub(super) fn to_raft_change(&self, raft: &Raft) -> ChangeMembers<u64, Member> {
        match self {
            AutopilotAction::Promote { ids } => ChangeMembers::AddVoterIds(ids.clone()),
            AutopilotAction::Replace { id, by: learner_id } => ChangeMembers::Batch(vec![
                ChangeMembers::AddVoterIds([*learner_id].into()),
                ChangeMembers::RemoveVoters([*id].into()),
            ]),
            AutopilotAction::Remove { id } if raft.voter_ids().any(|voter| voter == *id) => {
                ChangeMembers::RemoveVoters([*id].into())
            }
            AutopilotAction::Remove { id } => ChangeMembers::RemoveNodes([*id].into()),
        }
    }
}

impl Membership {
    /// Makes automatic membership changes while this node leads.
    pub(crate) async fn run_autopilot(self) {
        loop {
            self.change_due.notified().await;
            if self.execute_next_action().await.is_err() {
                // The change would otherwise be repeated and logged at each tick.
                tokio::time::sleep(self.leadership.election_timeout() / 4).await;
            }
        }
    }

    /// Records the members' health, and wakes autopilot if a change is due. Must be called at each
    /// tick. `is_sending_snapshot` is whether a snapshot transfer has made progress since the last
    /// tick.
    pub(crate) fn update_health_and_wake_autopilot(&self, is_sending_snapshot: bool) {
        self.record_progress(is_sending_snapshot);
        if self.leadership.current() != Leader::Local {
            return;
        }

        let roster = self.roster();
        // A joint configuration is an unfinished change. Autopilot completes it as a side effect of
        // acquiring the change permit, the lock that allows one membership change at a time.
        if self.is_joint_config()
            || self.find_fork_update(&roster).is_some()
            || roster.next_action().is_some()
        {
            self.change_due.notify_waiters();
        }
    }

    /// Records which members respond, and how far their logs reach.
    fn record_progress(&self, is_sending_snapshot: bool) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leads_with_quorum = self.leadership.live_leader_id(&metrics) == Some(metrics.id);
        let leading_term = self.leadership.leading_term().filter(|_| leads_with_quorum);

        let members = metrics.membership_config.membership();
        let silence_timeout = self.silence_timeout();
        let samples = members.nodes().map(|(id, _)| {
            let matched = super::match_index(&metrics, *id);
            let replication = ReplicationSample {
                matched,
                leader_last_index: metrics.last_log_index,
                // Only a member that lacks purged entries needs a snapshot.
                is_receiving_snapshot: is_sending_snapshot
                    && matched < metrics.purged.map(|purged| purged.index),
            };
            let is_responsive = super::has_responded(&metrics, *id, silence_timeout);
            (*id, is_responsive, replication)
        });

        self.health
            .lock()
            .record(self.started_at.elapsed(), leading_term, samples);
    }

    async fn execute_next_action(&self) -> Result<(), ChangeFailure> {
        let Some(_permit) = self.acquire_change_permit().await else {
            return Ok(());
        };

        // Decide again, because the members may have changed while waiting for the permit.
        let roster = self.roster();
        // First correct any member whose `is_forked` flag is outdated.
        if let Some((id, member)) = self.find_fork_update(&roster) {
            return self.commit_fork_update(id, member).await;
        }
        match roster.next_action() {
            Some(action) => self.execute_action(action).await,
            None => Ok(()),
        }
    }

    /// Executes a planned change, and records it in the log and the report. The caller must hold
    /// the change permit.
    pub(super) async fn execute_action(
        &self,
        action: AutopilotAction,
    ) -> Result<(), ChangeFailure> {
        let mut names = Vec::new();
        for id in action.ids() {
            names.push(match self.member(id) {
                Some(member) => member.name,
                None => format!("{id:x}"),
            });
        }
        let ids: Vec<String> = action.ids().iter().map(|id| format!("{id:x}")).collect();
        let names_text = names.join(",");
        let ids_text = ids.join(",");
        tracing::info!(
            action = action.name(),
            members = names_text,
            ids = ids_text,
            "autopilot is changing the membership"
        );

        let started_at = (self.unix_time)();
        let result = self.commit_change(action.to_raft_change(&self.raft)).await;
        let error = match &result {
            Ok(()) => None,
            Err(ChangeFailure::NotExecuted) => Some(
                "skipped: this node is no longer the leader, or another change is in progress"
                    .to_owned(),
            ),
            Err(ChangeFailure::Unknown(error)) => Some(error.clone()),
        };
        if let Some(error) = &error {
            tracing::warn!(
                action = action.name(),
                members = names_text,
                error,
                "autopilot's change may have failed"
            );
        }

        metrics::autopilot_actions(action.name()).increment(1);
        let mut decisions = self.decisions.lock();
        decisions.truncate(DECISIONS_MAX - 1);
        decisions.push_front(Decision {
            started_at,
            action,
            names,
            error,
        });
        result
    }
}
