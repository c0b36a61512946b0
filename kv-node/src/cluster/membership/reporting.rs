//! Creates the report on the members and autopilot's decisions, or requests it from the leader.

use std::time::Duration;

use kv_proto::cluster::Next;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    Membership,
    autopilot::{Action, Kept},
    changes::REROUTE_PAUSE,
    pilot::Decision,
    report::{DecisionReport, MemberHealth, MemberReport, NoReport, Report, Role},
    rules::{Peer, Roster},
};
use crate::{
    cluster::control::ControlError, consensus::raft::leader::Leader, format::types::MemberRole,
};

impl Roster {
    /// Whether all members respond and have caught up.
    pub(crate) fn is_healthy(&self) -> bool {
        let mut started = self.peers.values().filter(|peer| peer.member.is_started());
        started.all(|peer| peer.answers && peer.is_in_sync)
    }

    fn state(peer: &Peer) -> MemberHealth {
        match peer {
            peer if !peer.member.is_started() => MemberHealth::Unstarted,
            peer if !peer.answers => MemberHealth::Silent,
            peer if !peer.is_in_sync => MemberHealth::CatchingUp,
            _ => MemberHealth::Healthy,
        }
    }

    fn next(&self, id: u64) -> Option<Next> {
        let peer = &self.peers[&id];
        match Self::state(peer) {
            MemberHealth::Silent => Some(self.next_of_failed(id)),
            _ if peer.stalled_for.is_some() => Some(self.next_of_failed(id)),
            MemberHealth::CatchingUp if !peer.votes && peer.member.role != MemberRole::Learner => {
                Some(Next {
                    action: "promote".to_owned(),
                    in_ms: None,
                    by: None,
                    why: Some("once it has caught up, and if there is room".to_owned()),
                })
            }
            MemberHealth::Healthy => match self.decide() {
                Some(Action::Promote { ids }) if ids.contains(&id) => Some(Next {
                    action: "promote".to_owned(),
                    in_ms: Some(0),
                    by: None,
                    why: None,
                }),
                None if !peer.votes && peer.member.role == MemberRole::Joined => {
                    self.next_of_spare_learner()
                }
                _ => None,
            },
            _ => None,
        }
    }

    /// What a learner that has caught up waits for, if it only lacks a second one to keep the
    /// number of voters odd.
    fn next_of_spare_learner(&self) -> Option<Next> {
        let voters = self.peers.values().filter(|peer| peer.votes).count();
        let has_room_for_two = voters % 2 == 1 && voters + 2 <= self.policy.max_voters;
        (has_room_for_two && self.is_healthy()).then(|| Next {
            action: "promote".to_owned(),
            in_ms: None,
            by: None,
            why: Some(format!(
                "once another node joins, because {} voters tolerate no more failures than {voters}",
                voters + 1
            )),
        })
    }

    /// What autopilot will decide if the member remains silent or stalled.
    fn next_of_failed(&self, id: u64) -> Next {
        let keep = |kept: Kept| Next {
            action: "keep".to_owned(),
            in_ms: None,
            by: None,
            why: Some(kept.to_string()),
        };
        let Some(due_after) = self.due_after(id) else {
            return keep(Kept::ReapingIsOff);
        };
        let mut then = self.clone();
        let wait = due_after.saturating_sub(self.peers[&id].failed_for());
        for peer in then.peers.values_mut().filter(|peer| !peer.works()) {
            *peer.stalled_for.as_mut().unwrap_or(&mut peer.same_for) += wait;
        }
        let by = match then.action_for_failed(id) {
            Ok(Action::Replace { by, .. }) => Some(format!("{by:x}")),
            Ok(_) => None,
            Err(kept) => return keep(kept),
        };
        Next {
            action: if by.is_some() { "replace" } else { "remove" }.to_owned(),
            in_ms: Some(millis(wait)),
            by,
            why: None,
        }
    }
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

impl Membership {
    /// Requests the report from the leader.
    ///
    /// # Errors
    /// If there is no leader by the deadline, or it cannot be reached.
    pub async fn ask_for_report(&self, deadline: Instant) -> Result<Report, NoReport> {
        let failure = &Mutex::new(NoReport::NoLeader);
        let attempt = |leader| async move {
            let leader = match leader {
                Leader::Local => return Some(Ok(self.report())),
                Leader::Remote(_, leader) => leader,
                Leader::Unknown => return None,
            };
            match self.ask_leader_for_report(leader.address()).await {
                Ok(report) => report.map(Ok),
                Err(error) => {
                    *failure.lock() = NoReport::Unavailable(error.to_string());
                    None
                }
            }
        };
        let mut leadership = self.leadership.clone();
        let result = leadership.ask(deadline, REROUTE_PAUSE, attempt).await;
        result.unwrap_or_else(|| Err(failure.lock().clone()))
    }

    async fn ask_leader_for_report(
        &self,
        url: Option<&String>,
    ) -> Result<Option<Report>, ControlError> {
        let Some(url) = url else { return Ok(None) };
        let report = self.client.autopilot(url).await?;
        // Another cluster may have reused the leader's old address.
        let is_ours = |report: &Report| report.cluster_id == format!("{:x}", self.cluster_id);
        Ok(report.filter(is_ours))
    }

    /// Whether the cluster is healthy, and how many more voters may fail. `None` if this node does
    /// not lead.
    pub(crate) fn health_here(&self) -> Option<(bool, i64)> {
        (self.leadership.current() == Leader::Local).then(|| {
            let roster = self.roster();
            (roster.is_healthy(), roster.failure_tolerance())
        })
    }

    /// Creates the report. This node must be the leader.
    pub(super) fn report(&self) -> Report {
        let roster = self.roster();
        let own = *self.raft.node_id();
        let policy = roster.policy;
        let member = |(id, peer): (&u64, &Peer)| MemberReport {
            id: format!("{id:x}"),
            name: peer.member.name.clone(),
            zone: peer.member.zone.clone(),
            role: match peer {
                _ if *id == own => Role::Leader,
                peer if peer.votes => Role::Voter,
                _ => Role::Learner,
            },
            health: if *id == own && !roster.quorum_responds() {
                MemberHealth::NoQuorum
            } else {
                Roster::state(peer)
            },
            is_stalled: peer.stalled_for.is_some(),
            is_forked: peer.member.is_forked,
            for_ms: millis(peer.stalled_for.unwrap_or(peer.same_for)),
            next: roster.next(*id),
        };
        Report {
            cluster_id: format!("{:x}", self.cluster_id),
            leader: format!("{own:x}"),
            term: self
                .raft
                .server_metrics()
                .borrow_watched()
                .vote
                .leader_id
                .term,
            healthy: roster.is_healthy(),
            failure_tolerance: roster.failure_tolerance(),
            min_voters: policy.min_voters,
            max_voters: policy.max_voters,
            reap_after_ms: policy.reap_after.map_or(0, millis),
            members: roster.peers.iter().map(member).collect(),
            decisions: self
                .decisions
                .lock()
                .iter()
                .map(DecisionReport::of)
                .collect(),
        }
    }
}

impl DecisionReport {
    fn of(decision: &Decision) -> DecisionReport {
        DecisionReport {
            at_unix_ms: millis(decision.at),
            action: decision.action.name().to_owned(),
            members: decision.names.clone(),
            ids: decision
                .action
                .ids()
                .iter()
                .map(|id| format!("{id:x}"))
                .collect(),
            error: decision.error.clone(),
        }
    }
}
