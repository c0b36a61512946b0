//! The leader's side of leader transfer: runs the connectivity checks that [`super::watchdog`] asks
//! for, picks a successor with [`super::choice`], and makes the transfer.
//!
//! A check sends probes between the voters: `Large` ones, `Small` ones, or `Slow` ones with a long
//! timeout. A voter is in *cooldown* if it has recently given up the leadership because of a fault.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering,
    time::Duration,
};

use futures::{
    FutureExt,
    future::{Fuse, join_all},
};
use openraft::{Instant as _, ServerState, async_runtime::watch::WatchReceiver};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::{
    LeaderTransfer,
    choice::Connectivity,
    probes::ProbeRequest,
    voter_health::VoterHealth,
    watchdog::{CheckKind, ClusterSample, VoterSample, Watchdog},
};
use crate::{
    consensus::{
        health::{follower::ReplicationSample, limits},
        raft::{roles::RoleWatcher, transfer},
    },
    runtime::timer::CoalescingTimer,
};

/// A term in which this node leads other voters.
#[derive(Clone, PartialEq)]
struct LeaderTerm {
    term: u64,
    voters: Vec<u64>,
}

impl LeaderTerm {
    fn current(roles: &RoleWatcher) -> Option<LeaderTerm> {
        let metrics = roles.borrow_watched();
        let mut voters: Vec<u64> = metrics.membership_config.membership().voter_ids().collect();
        voters.sort_unstable();
        voters.dedup();

        let leads_other_voters = metrics.state == ServerState::Leader
            && voters.len() > 1
            && voters.contains(&metrics.id);
        leads_other_voters.then_some(LeaderTerm {
            term: metrics.vote.leader_id.term,
            voters,
        })
    }
}

impl LeaderTransfer {
    /// Looks for a better leader whenever this node leads. Returns when Raft has stopped.
    pub(super) async fn supervise_terms(&self, timer: CoalescingTimer) {
        let mut roles = RoleWatcher::new(&self.0.raft);
        loop {
            let term = LeaderTerm::current(&roles);
            let leading = async {
                if let Some(term) = &term {
                    Box::pin(self.supervise_term(&term.voters, timer)).await;
                }
                // openraft never cancels a transfer, so there is nothing to do until the term ends.
                std::future::pending().await
            };
            let term_ended = async {
                while LeaderTerm::current(&roles) == term {
                    roles.changed().await.ok()?;
                }
                Some(())
            };
            let has_raft_stopped = tokio::select! {
                biased;
                result = term_ended => result.is_none(),
                () = leading => true,
            };

            self.0.ready_voters.lock().clear();
            self.0.expects_transfer.store(false, Ordering::Relaxed);
            if has_raft_stopped {
                return;
            }
        }
    }

    /// Tracks the health of the other voters until one of them should lead, and transfers the
    /// leadership to it.
    async fn supervise_term(&self, voters: &[u64], timer: CoalescingTimer) {
        let health = Mutex::default();
        let others = voters.iter().filter(|id| **id != self.local_id());
        let health_polls: Vec<_> = others.map(|id| self.poll_health(*id, &health)).collect();
        let (successor, check) = tokio::select! {
            biased;
            _ = join_all(health_polls) => unreachable!("there are other voters, and they are followed for ever"),
            chosen = self.wait_for_successor(voters, &health, timer) => chosen,
        };
        assert!(
            successor != self.local_id() && voters.contains(&successor),
            "the successor is another voter"
        );

        if check == CheckKind::Priority {
            tracing::info!(
                to = format!("{successor:x}"),
                "transferring leadership to a member with a higher priority"
            );
            self.0
                .history
                .lock()
                .record_priority_transfer(Instant::now());
            transfer::transfer_leader(
                &self.0.raft,
                successor,
                self.0.network.timeouts().leader_transfer(),
            )
            .await;
        } else {
            self.0.history.lock().record_forced_transfer(Instant::now());
            self.0
                .health
                .send_modify(|health| health.in_cooldown = true);
            // Unlike an ordinary transfer, this works even if the successor never receives this
            // leader's last entries.
            transfer::force_transfer(&self.0.raft, &self.0.network, successor).await;
        }
    }

    /// Returns a voter that should lead, and the kind of check that has found it.
    async fn wait_for_successor(
        &self,
        voters: &[u64],
        health: &Mutex<BTreeMap<u64, VoterHealth>>,
        timer: CoalescingTimer,
    ) -> (u64, CheckKind) {
        let term_started_at = Instant::now();
        let tick = self.0.network.timeouts().tick();
        let mut next_tick = term_started_at;

        let take_sample = || self.sample_cluster(voters, &health.lock(), term_started_at.elapsed());
        let priority_transfers = self
            .0
            .history
            .lock()
            .recent_priority_transfers(term_started_at);
        let mut watchdog = Watchdog::new(self.local_id(), tick, priority_transfers);
        let mut running_check = Box::pin(Fuse::terminated());
        // A result is kept for a while, because the fault that it explains may be confirmed only
        // after the check has ended.
        let mut latest_check: Option<(Connectivity, CheckKind, Instant)> = None;

        loop {
            tokio::select! {
                biased;
                () = sleep_until(next_tick) => {
                    next_tick = timer.deadline(tick);
                    if let Some(check) = watchdog.tick(&take_sample()) {
                        tracing::debug!(?check, "checking the connectivity");
                        let request = self.probe_request(check, term_started_at);
                        let checking = self.check_connectivity(voters.to_vec(), request);
                        running_check.set(checking.map(move |connectivity| (connectivity, check)).fuse());
                    }
                    // Publish the voters that could take over now, and whether a recent fault may
                    // still cause a transfer, which delays the expiry of leases.
                    *self.0.ready_voters.lock() = watchdog.ready_voters();
                    self.0.expects_transfer.store(watchdog.expects_transfer(), Ordering::Relaxed);
                    latest_check.take_if(|(_, _, ended_at)| ended_at.elapsed() > tick * limits::FAULT_CONFIRMATION_TICKS);
                }
                (connectivity, check) = &mut running_check => {
                    tracing::debug!(result = ?connectivity, faulty = ?watchdog.confirmed_faults(), "the connectivity check has ended");
                    watchdog.finish_check(connectivity.is_fully_connected());
                    // Small probes also pass a link that is too slow for calls.
                    let has_unexplained_delay =
                        check == CheckKind::Large && connectivity.has_unexplained_delay();
                    if connectivity.is_contradictory() || has_unexplained_delay {
                        // The results disagree, which points to paused processes and not to a
                        // fault.
                        watchdog.record_false_alarm();
                    }
                    latest_check = Some((connectivity, check, Instant::now()));
                }
            }

            let Some((connectivity, check, _)) = &mut latest_check else {
                continue;
            };
            let cluster_sample = take_sample();
            let Some(successor) =
                choose_successor(connectivity, *check, &watchdog, &cluster_sample)
            else {
                continue;
            };

            if *check == CheckKind::Priority {
                return (successor, *check);
            }
            if watchdog.confirm_transfer() {
                log_transfer_cause(
                    successor,
                    cluster_sample.leader_health,
                    &watchdog.confirmed_faults(),
                );
                return (successor, *check);
            }
            // A second check has to agree. Discard this result, so that it cannot confirm itself.
            latest_check = None;
        }
    }

    /// The probe request for a check in the term that started at `term_started_at`. After an
    /// election that a fault has caused, some members have waited for seconds already, and the
    /// winner may have faulty links too. So a check at the beginning of such a term takes half the
    /// time.
    fn probe_request(&self, check: CheckKind, term_started_at: Instant) -> ProbeRequest {
        let timeouts = self.0.network.timeouts();
        let mut request = ProbeRequest::new(check, timeouts.tick());

        let follows_fault = self
            .0
            .history
            .lock()
            .was_leader_call_overdue_within(term_started_at, timeouts.call());
        let is_early_in_term =
            term_started_at.elapsed() < timeouts.effective_election_timeout() * 3 / 4;
        if follows_fault && is_early_in_term {
            request.limit /= 2;
        }
        request
    }

    fn sample_cluster(
        &self,
        voters: &[u64],
        health: &BTreeMap<u64, VoterHealth>,
        term_duration: Duration,
    ) -> ClusterSample {
        // The next heartbeat is sent one interval after the last one that was answered.
        let overdue_after =
            self.0.heartbeat_interval + self.0.network.timeouts().tick() * limits::OVERDUE_TICKS;
        let is_sending_snapshot = self.0.network.snapshot_transfers().is_sending();
        let local_health = self.health_as_leader();
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();

        let others = voters.iter().filter(|id| **id != metrics.id);
        let samples = others.map(|id| {
            // The time at which the last heartbeat that the voter has answered was sent.
            let last_acked = metrics
                .heartbeat
                .as_ref()
                .and_then(|by_voter| *by_voter.get(id)?);
            let matched = metrics
                .replication
                .as_ref()
                .and_then(|by_voter| *by_voter.get(id)?);
            let voter = VoterSample {
                health: health.get(id).copied(),
                is_heartbeat_overdue: last_acked.map_or(term_duration, |sent| sent.elapsed())
                    > overdue_after,
                replication: ReplicationSample {
                    matched: matched.map(|entry| entry.index),
                    leader_last_index: metrics.last_log_index,
                    // Only a voter that lacks purged entries needs a snapshot.
                    is_receiving_snapshot: is_sending_snapshot && matched < metrics.purged,
                },
            };
            (*id, voter)
        });

        ClusterSample {
            leader_health: local_health,
            voters: samples.collect(),
        }
    }
}

/// The voter that should take over after a connectivity check, if there is one.
///
/// A check for a priority picks the highest priority, and then the longest log. After a fault, ties
/// between the best candidates go to a voter that is not in cooldown, then to one whose priority is
/// not 0, then to the longest log.
fn choose_successor(
    connectivity: &mut Connectivity,
    check: CheckKind,
    watchdog: &Watchdog,
    cluster_sample: &ClusterSample,
) -> Option<u64> {
    test_only_bug!("useless-leader-stays" => return None);
    // Reports use the strict limits for candidates, by which even a brief fault counts as a stall.
    // Judge the leader by the more tolerant limits for a leader instead.
    connectivity.reports.get_mut(&connectivity.leader)?.health = cluster_sample.leader_health;
    let health = |id: &u64| connectivity.reports[id].health;
    let match_index = |id: &u64| {
        cluster_sample
            .voters
            .get(id)
            .map(|voter| voter.replication.matched)
    };

    if check == CheckKind::Priority {
        let preferred = watchdog.preferred_voters();
        let equally_good = connectivity.equally_good_leaders().into_iter();
        let preferred = equally_good.filter(|id| preferred.contains(id));
        return preferred.max_by_key(|id| (health(id).priority, match_index(id)));
    }

    let faulty = watchdog.confirmed_faults();
    let candidates = connectivity.better_leaders(&faulty).into_iter();
    // A voter in cooldown was the leader recently, so returning the leadership to it needs a
    // stronger reason.
    let candidates = candidates.filter(|id| match check {
        _ if !health(id).in_cooldown => true,
        // Large probes may fail only because the leader's own traffic fills a link. The previous
        // leader would have the same problem if it took over again.
        CheckKind::Large => false,
        // A slow check may have chosen this leader for the sake of a member with a slow link, and
        // would do so again if the previous leader took over. So return the leadership only if that
        // benefits members with quick links.
        CheckKind::Small | CheckKind::Slow | CheckKind::Priority => {
            connectivity.serves_more_healthy_voters(*id)
        }
    });

    // Followers replace a distant leader if they are near each other, so a slow check must not
    // choose a distant voter unless the current leader is distant too.
    let ordinary_probe_timeout =
        connectivity.probe_timeout * limits::PROBE_TIMEOUT_TICKS / limits::SLOW_PROBE_TIMEOUT_TICKS;
    let is_near_majority = |id: u64| connectivity.is_linked_to_majority(id, ordinary_probe_timeout);
    let candidates = candidates.filter(|id| {
        check != CheckKind::Slow || is_near_majority(*id) || !is_near_majority(connectivity.leader)
    });

    candidates.max_by_key(|id| {
        (
            !health(id).in_cooldown,
            health(id).priority > 0,
            match_index(id),
        )
    })
}

/// Logs why this leader transfers the leadership after a fault.
fn log_transfer_cause(successor: u64, local_health: VoterHealth, faulty: &BTreeSet<u64>) {
    let to = format!("{successor:x}");
    if local_health.is_stalled {
        tracing::warn!(
            to,
            "transferring leadership, because a disk of this member does not respond"
        );
    } else if local_health.declines_leadership {
        tracing::warn!(
            to,
            "transferring leadership, because the disk of this member is nearly full"
        );
    } else {
        let members: Vec<String> = faulty.iter().map(|id| format!("{id:x}")).collect();
        let members = members.join(",");
        tracing::warn!(
            to,
            members,
            "transferring leadership, because the links to these members fail"
        );
    }
}
