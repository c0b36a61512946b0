//! The follower's side of leader transfer. When its calls to the leader are overdue, a follower
//! probes its own links to decide whether to help elect another leader, and whether to reject
//! clients.
//!
//! The `limits` are numbers of ticks, the interval at which health is measured.

use std::{collections::BTreeSet, sync::atomic::Ordering};

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep, timeout};

use super::{LeaderTransfer, probes::ProbeRequest, watchdog::CheckKind};
use crate::consensus::{
    health::limits,
    raft::leader::{Leader, LeaderContact, Leadership},
};

impl LeaderTransfer {
    /// Treats the leader as lost if this node does not reach it, but reaches a majority. A leader
    /// whose links are very slow would need seconds for a connectivity check and a transfer.
    ///
    /// A wrong result of one follower does no harm, because the leader is replaced only if a
    /// majority agrees.
    pub(super) async fn monitor_leader(&self, leader_contact: &LeaderContact) {
        test_only_bug!("useless-leader-stays" => return);
        let timeouts = self.0.network.timeouts();
        // Small probes succeed even on links with a low bandwidth. `request.limit` is the time in
        // which a probe should succeed.
        let mut request = ProbeRequest::new(CheckKind::Small, timeouts.tick());
        let mut false_alarm_until = Instant::now();
        let mut health = self.0.health.subscribe();
        let mut is_distrusted = false;

        // Probe whenever a call to the leader is overdue, and continuously while the leader is
        // distrusted, that is, treated as lost.
        while is_distrusted
            || health
                .wait_for(|current| current.is_leader_call_overdue())
                .await
                .is_ok()
        {
            let leader = self.0.raft.server_metrics().borrow_watched().vote.leader_id;
            let leader_node_id = leader.voted_for;
            let voters: BTreeSet<u64> = self.0.raft.voter_ids().collect();
            // Each other follower counts as unreachable until its probe has succeeded. This node
            // campaigns later while there are any.
            *self.0.unreachable_followers.lock() =
                &voters - &[self.local_id(), leader_node_id].into();

            // The probes end early if the `suspect`, here the leader, is completely silent. But a
            // process that is paused on a busy machine is silent too. Such pauses also cause false
            // alarms, in which all probes succeed. So for a while after a false alarm there is no
            // suspect, and the leader gets the full time to respond.
            request.suspect = (Instant::now() >= false_alarm_until).then_some(leader_node_id);
            let report = self.clone().probe_voters(request.clone()).await;
            let reaches_all_voters = report.probes.len() + 1 == voters.len();
            if reaches_all_voters {
                false_alarm_until =
                    Instant::now() + timeouts.tick() * limits::FALSE_ALARM_MEMORY_TICKS;
            }

            // Trust the leader again as soon as it answers. Otherwise, short faults of two
            // followers could add up to an election.
            if is_distrusted && report.reaches(leader_node_id, request.limit) {
                leader_contact.clear_distrust(leader);
            }

            let is_unreachable =
                report.reaches_majority_without_leader(leader_node_id, voters.len(), request.limit);
            is_distrusted = is_unreachable && self.pending_call_becomes_overdue().await;
            if is_distrusted {
                tracing::debug!("this member does not reach its leader");
                // The leader counts as lost until after the next probe, which takes up to twice
                // `request.limit`.
                let distrust_duration = 3 * request.limit;
                // If the leader has been silent for this long, it may only be paused. The distrust
                // then takes effect only once it sends another message.
                let silence_threshold = request.limit / 2;
                leader_contact.distrust(leader, distrust_duration, silence_threshold);
            } else if !is_unreachable {
                // The probes give no reason for an election, so do not repeat them at once.
                sleep(timeouts.effective_election_timeout()).await;
            }

            self.0.unreachable_followers.lock().clear();
        }
    }

    /// Whether a call to the leader that has already begun is overdue, or will be. A congested link
    /// delivers responses in bursts, so no call may be overdue at the moment when a probe fails.
    async fn pending_call_becomes_overdue(&self) -> bool {
        let overdue_after = self.0.network.timeouts().tick() * limits::OVERDUE_TICKS;
        let mut health = self.0.health.subscribe();
        let result = timeout(
            overdue_after,
            health.wait_for(|current| current.is_leader_call_overdue()),
        )
        .await;
        result.is_ok_and(|health| health.is_ok())
    }

    /// Keeps `ServingState::loses_large_requests` up to date. If a link drops large packets, the
    /// leader answers reads and pings while writes time out.
    pub(super) async fn monitor_forwarding(&self, leadership: &Leadership) {
        let loses_large_requests = &leadership.serving().loses_large_requests;
        let mut health = self.0.health.subscribe();

        while health
            .wait_for(|current| current.is_leader_call_overdue())
            .await
            .is_ok()
        {
            if let Leader::Remote(leader, _) = leadership.current() {
                let probing = async {
                    while !self.can_forward(leader).await {
                        if !loses_large_requests.swap(true, Ordering::Relaxed) {
                            tracing::warn!(
                                "the requests of this node do not reach the leader: rejecting client requests"
                            );
                        }
                    }
                };
                let leader_changed = async {
                    while matches!(leadership.current(), Leader::Remote(id, _) if id == leader) {
                        sleep(leadership.tick_interval()).await;
                    }
                };

                tokio::select! {
                    biased;
                    () = probing => {}
                    () = leader_changed => {}
                }
                loses_large_requests.store(false, Ordering::Relaxed);
            }

            sleep(leadership.tick_interval() * limits::OVERDUE_TICKS).await;
        }
    }
}
