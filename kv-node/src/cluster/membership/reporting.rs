//! Creates the report on the members and autopilot's decisions, or requests it from the leader.
//!
//! Autopilot decides from the `Roster`: all members as the leader sees them. A failed member is
//! either *silent* (it does not respond) or *stalled* (it responds, but stores no new entries).

use std::time::Duration;

use kv_proto::internals::PlannedChange;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    Membership,
    autopilot::{AutopilotAction, KeepReason},
    autopilot_runner::Decision,
    changes::REROUTE_INTERVAL,
    report::{AutopilotReport, DecisionReport, MemberHealth, MemberReport, ReportError, Role},
    rules::{PeerState, Roster},
};
use crate::{
    cluster::control::ControlError, consensus::raft::leader::Leader, format::types::MemberRole,
};

impl Roster {
    /// Whether all members respond and have caught up.
    pub(crate) fn is_healthy(&self) -> bool {
        let mut started = self.peers.values().filter(|peer| peer.member.is_started());
        started.all(|peer| peer.is_responsive && peer.is_in_sync)
    }

    fn member_health(peer: &PeerState) -> MemberHealth {
        if !peer.member.is_started() {
            MemberHealth::Unstarted
        } else if !peer.is_responsive {
            MemberHealth::Silent
        } else if !peer.is_in_sync {
            MemberHealth::CatchingUp
        } else {
            MemberHealth::Healthy
        }
    }

    /// What autopilot will do with a member if nothing changes.
    fn predict_action(&self, id: u64) -> Option<PlannedChange> {
        let peer = &self.peers[&id];
        // A member with the role `Learner` was added as one by a client, and only a client promotes
        // it. One with the role `Joined` becomes a voter if the cluster needs another.
        match Self::member_health(peer) {
            MemberHealth::Silent => Some(self.predict_for_failed(id)),
            _ if peer.stalled_for.is_some() => Some(self.predict_for_failed(id)),
            MemberHealth::CatchingUp
                if !peer.has_vote && peer.member.role != MemberRole::Learner =>
            {
                Some(PlannedChange {
                    action: "promote".to_owned(),
                    in_ms: None,
                    by: None,
                    why: Some("once it has caught up, and if there is room".to_owned()),
                })
            }
            MemberHealth::Healthy => match self.next_action() {
                Some(AutopilotAction::Promote { ids }) if ids.contains(&id) => {
                    Some(PlannedChange {
                        action: "promote".to_owned(),
                        in_ms: Some(0),
                        by: None,
                        why: None,
                    })
                }
                None if !peer.has_vote && peer.member.role == MemberRole::Joined => {
                    self.predict_for_spare_learner()
                }
                _ => None,
            },
            _ => None,
        }
    }

    /// The prediction for a learner that has caught up, but can only be promoted together with a
    /// second one, so that the number of voters stays odd. `None` if there is no room for two.
    fn predict_for_spare_learner(&self) -> Option<PlannedChange> {
        let voters = self.peers.values().filter(|peer| peer.has_vote).count();
        let has_room_for_two = voters % 2 == 1 && voters + 2 <= self.policy.max_voters;
        (has_room_for_two && self.is_healthy()).then(|| PlannedChange {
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
    fn predict_for_failed(&self, id: u64) -> PlannedChange {
        let keep = |reason: KeepReason| PlannedChange {
            action: "keep".to_owned(),
            in_ms: None,
            by: None,
            why: Some(reason.to_string()),
        };
        let Some(removal_timeout) = self.removal_timeout(id) else {
            return keep(KeepReason::ReapingIsOff);
        };

        // Simulate the roster at the time when this member's removal is due, assuming that all
        // failed members stay failed.
        let mut future_roster = self.clone();
        let wait = removal_timeout.saturating_sub(self.peers[&id].failed_for());
        for peer in future_roster
            .peers
            .values_mut()
            .filter(|peer| !peer.is_working())
        {
            match &mut peer.stalled_for {
                Some(stalled_for) => *stalled_for += wait,
                None => peer.state_duration += wait,
            }
        }

        let replacement_id = match future_roster.action_for_failed_member(id) {
            Ok(AutopilotAction::Replace {
                by: replacement_id, ..
            }) => Some(format!("{replacement_id:x}")),
            Ok(_) => None,
            Err(reason) => return keep(reason),
        };
        PlannedChange {
            action: if replacement_id.is_some() {
                "replace"
            } else {
                "remove"
            }
            .to_owned(),
            in_ms: Some(millis(wait)),
            by: replacement_id,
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
    pub async fn ask_for_report(&self, deadline: Instant) -> Result<AutopilotReport, ReportError> {
        let last_error = &Mutex::new(ReportError::NoLeader);
        let attempt = |leader| async move {
            let leader = match leader {
                Leader::Local => return Some(Ok(self.build_report())),
                Leader::Remote(_, leader) => leader,
                Leader::Unknown => return None,
            };
            match self.fetch_report(leader.address()).await {
                Ok(report) => report.map(Ok),
                Err(error) => {
                    *last_error.lock() = ReportError::Unavailable(error.to_string());
                    None
                }
            }
        };

        let mut leadership = self.leadership.clone();
        let result = leadership
            .retry_on_leader(deadline, REROUTE_INTERVAL, attempt)
            .await;
        result.unwrap_or_else(|| Err(last_error.lock().clone()))
    }

    /// Asks the leader at `url`. Returns `None` if the leader has no address, or if the node there
    /// does not lead this cluster.
    async fn fetch_report(
        &self,
        url: Option<&String>,
    ) -> Result<Option<AutopilotReport>, ControlError> {
        let Some(url) = url else { return Ok(None) };
        let report = self.client.autopilot_report(url).await?;
        // Another cluster may have reused the leader's old address.
        Ok(report.filter(|report| report.cluster_id == format!("{:x}", self.cluster_id)))
    }

    /// Whether the cluster is healthy, and how many more voters may fail. `None` if this node does
    /// not lead.
    pub(crate) fn cluster_health(&self) -> Option<(bool, i64)> {
        if self.leadership.current() != Leader::Local {
            return None;
        }

        let roster = self.roster();
        Some((roster.is_healthy(), roster.failure_tolerance()))
    }

    /// Creates the report. This node must be the leader.
    pub(super) fn build_report(&self) -> AutopilotReport {
        let roster = self.roster();
        let local_id = *self.raft.node_id();
        let policy = roster.policy;

        let members = roster.peers.iter().map(|(id, peer)| MemberReport {
            id: format!("{id:x}"),
            name: peer.member.name.clone(),
            zone: peer.member.zone.clone(),
            role: if *id == local_id {
                Role::Leader
            } else if peer.has_vote {
                Role::Voter
            } else {
                Role::Learner
            },
            health: if *id == local_id && !roster.has_responsive_quorum() {
                MemberHealth::NoQuorum
            } else {
                Roster::member_health(peer)
            },
            is_stalled: peer.stalled_for.is_some(),
            // Whether its history has diverged from the cluster's.
            is_forked: peer.member.is_forked,
            for_ms: millis(peer.stalled_for.unwrap_or(peer.state_duration)),
            next: roster.predict_action(*id),
        });

        AutopilotReport {
            cluster_id: format!("{:x}", self.cluster_id),
            leader: format!("{local_id:x}"),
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
            members: members.collect(),
            decisions: self
                .decisions
                .lock()
                .iter()
                .map(DecisionReport::from_decision)
                .collect(),
        }
    }
}

impl DecisionReport {
    fn from_decision(decision: &Decision) -> DecisionReport {
        DecisionReport {
            at_unix_ms: millis(decision.started_at),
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
