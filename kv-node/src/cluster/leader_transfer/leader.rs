//! The leader's side of leader transfer: runs the connectivity checks that [`super::watchdog`] asks
//! for, picks a successor with [`super::choice`], and makes the transfer.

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
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::{
    LeaderTransfer,
    choice::Connectivity,
    probes::ProbeRequest,
    voter_health::VoterHealth,
    watchdog::{Check, Sample, Voter, Watchdog},
};
use crate::consensus::{
    health::{follower::ReplicationSample, limits},
    raft::{roles::RoleWatcher, transfer},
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
        let leads = metrics.state == ServerState::Leader
            && voters.len() > 1
            && voters.contains(&metrics.id);
        leads.then_some(LeaderTerm {
            term: metrics.vote.leader_id.term,
            voters,
        })
    }
}

impl LeaderTransfer {
    /// Looks for a better leader whenever this node leads. Returns when Raft has stopped.
    pub(super) async fn supervise_terms(&self) {
        let mut roles = RoleWatcher::new(&self.0.raft);
        loop {
            let term = LeaderTerm::current(&roles);
            let leading = async {
                if let Some(term) = &term {
                    Box::pin(self.lead(&term.voters)).await;
                }
                // openraft never cancels a transfer, so there is nothing to do until the term ends.
                std::future::pending().await
            };
            let ended = async {
                while LeaderTerm::current(&roles) == term {
                    roles.changed().await.ok()?;
                }
                Some(())
            };
            let ended = tokio::select! {
                biased;
                ended = ended => ended,
                () = leading => None,
            };
            self.0.ready.lock().clear();
            self.0.expects_transfer.store(false, Ordering::Relaxed);
            if ended.is_none() {
                return;
            }
        }
    }

    /// Tracks the health of the other voters until one of them should lead, and transfers the
    /// leadership to it.
    async fn lead(&self, voters: &[u64]) {
        let health = Mutex::default();
        let others = voters.iter().filter(|id| **id != self.own_id());
        let following: Vec<_> = others.map(|id| self.follow_health(*id, &health)).collect();
        let (to, check) = tokio::select! {
            biased;
            _ = join_all(following) => unreachable!("there are other voters, and they are followed for ever"),
            chosen = self.await_successor(voters, &health) => chosen,
        };
        assert!(
            to != self.own_id() && voters.contains(&to),
            "the successor is another voter"
        );
        if check == Check::Priority {
            tracing::info!(
                to = format!("{to:x}"),
                "transferring leadership to a member with a higher priority"
            );
            self.0.history.lock().note_by_priority(Instant::now());
            transfer::transfer_leader(
                &self.0.raft,
                to,
                self.0.network.timeouts().leader_transfer(),
            )
            .await;
        } else {
            self.0.history.lock().note_forced(Instant::now());
            self.0
                .health
                .send_modify(|health| health.in_cooldown = true);
            transfer::force_transfer(&self.0.raft, &self.0.network, to).await;
        }
    }

    /// Returns a voter that should lead, and the kind of check that has found it.
    async fn await_successor(
        &self,
        voters: &[u64],
        health: &Mutex<BTreeMap<u64, VoterHealth>>,
    ) -> (u64, Check) {
        let began = Instant::now();
        let tick = self.0.network.timeouts().tick();
        let mut ticks = interval(tick);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let sample = || self.sample(voters, &health.lock(), began.elapsed());
        let transfers = self.0.history.lock().recent_by_priority(began);
        let mut watchdog = Watchdog::new(self.own_id(), tick, transfers);
        let mut checking = Box::pin(Fuse::terminated());
        // A result is kept for a while, because the fault that it explains may be confirmed only
        // after the check has ended.
        let mut latest: Option<(Connectivity, Check, Instant)> = None;
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => {
                    if let Some(check) = watchdog.tick(&sample()) {
                        tracing::debug!(?check, "checking the connectivity");
                        let result = self.check_connectivity(voters.to_vec(), self.probe_request(check, began));
                        checking.set(result.map(move |result| (result, check)).fuse());
                    }
                    *self.0.ready.lock() = watchdog.ready();
                    self.0.expects_transfer.store(watchdog.expects_transfer(), Ordering::Relaxed);
                    latest.take_if(|(_, _, ended)| ended.elapsed() > tick * limits::CONFIRMED);
                }
                (result, check) = &mut checking => {
                    tracing::debug!(?result, faulty = ?watchdog.confirmed_faults(), "the connectivity check has ended");
                    watchdog.check_ended(result.is_faultless());
                    if result.is_contradictory() {
                        watchdog.note_false_alarm();
                    }
                    latest = Some((result, check, Instant::now()));
                }
            }
            let Some((result, check, _)) = &mut latest else {
                continue;
            };
            let now = sample();
            let Some(successor) = choose(result, *check, &watchdog, &now) else {
                continue;
            };
            if *check == Check::Priority {
                return (successor, *check);
            }
            if watchdog.allows_transfer() {
                log_cause(successor, now.own, &watchdog.confirmed_faults());
                return (successor, *check);
            }
            latest = None;
        }
    }

    /// The probe request for a check in the term that started at `began`. After an election that a
    /// fault has caused, some members have waited for seconds already, and the winner may have
    /// faulty links too. So a check at the beginning of such a term takes half the time.
    fn probe_request(&self, check: Check, began: Instant) -> ProbeRequest {
        let deadlines = self.0.network.timeouts();
        let mut request = ProbeRequest::of(check, deadlines.tick());
        let follows_fault = self
            .0
            .history
            .lock()
            .has_missed_leader_within(began, deadlines.call());
        if follows_fault && began.elapsed() < deadlines.base() * 3 / 4 {
            request.limit /= 2;
        }
        request
    }

    fn sample(
        &self,
        voters: &[u64],
        health: &BTreeMap<u64, VoterHealth>,
        led_for: Duration,
    ) -> Sample {
        // The next heartbeat is sent one interval after the last one that was answered.
        let overdue = self.0.heartbeat + self.0.network.timeouts().tick() * limits::OVERDUE;
        let is_sending = self.0.network.snapshot_transfers().is_sending();
        let own = self.health_as_leader();
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let voter = |id: &u64| {
            let answered = metrics.heartbeat.as_ref().and_then(|all| *all.get(id)?);
            let matched = metrics.replication.as_ref().and_then(|all| *all.get(id)?);
            let voter = Voter {
                health: health.get(id).copied(),
                is_late: answered.map_or(led_for, |sent| sent.elapsed()) > overdue,
                replication: ReplicationSample {
                    matched: matched.map(|entry| entry.index),
                    leader_last: metrics.last_log_index,
                    is_receiving_snapshot: is_sending && matched < metrics.purged,
                },
            };
            (*id, voter)
        };
        let others = voters.iter().filter(|id| **id != metrics.id);
        Sample {
            own,
            voters: others.map(voter).collect(),
        }
    }
}

/// The voter that should take over after a connectivity check, if there is one.
///
/// A check for a priority picks the highest priority, and then the longest log. After a fault, ties
/// between the best candidates go to a voter that is not in cooldown, then to one whose priority is
/// not 0, then to the longest log.
fn choose(
    result: &mut Connectivity,
    check: Check,
    watchdog: &Watchdog,
    now: &Sample,
) -> Option<u64> {
    planted!("useless-leader-stays" => return None);
    result.reports.get_mut(&result.leader)?.health = now.own;
    let health = |id: &u64| result.reports[id].health;
    let matched = |id: &u64| now.voters.get(id).map(|voter| voter.replication.matched);
    if check == Check::Priority {
        let preferred = watchdog.preferred();
        let equal = result.equal_leaders().into_iter();
        let preferred = equal.filter(|id| preferred.contains(id));
        return preferred.max_by_key(|id| (health(id).priority, matched(id)));
    }
    let faulty = watchdog.confirmed_faults();
    let may_lead = |id: &u64| match check {
        _ if !health(id).in_cooldown => true,
        // The leader's own traffic may be what fills a link, which would be the same for the
        // previous leader.
        Check::Large => false,
        // A slow check may have chosen this leader for the sake of a member with a slow link. Going
        // back would repeat that.
        Check::Small | Check::Slow | Check::Priority => result.is_needed(*id),
    };
    // Followers replace a distant leader if they are near each other, so a slow check must not
    // choose one.
    let is_near =
        |id: u64| result.is_near_majority(id, result.limit * limits::PROBE / limits::SLOW_PROBE);
    let stays_near = |id: &u64| check != Check::Slow || is_near(*id) || !is_near(result.leader);
    let better = result.better_leaders(&faulty).into_iter();
    let better = better.filter(may_lead).filter(stays_near);
    better.max_by_key(|id| {
        (
            !health(id).in_cooldown,
            health(id).priority > 0,
            matched(id),
        )
    })
}

/// Logs why this leader transfers the leadership after a fault.
fn log_cause(successor: u64, own: VoterHealth, faulty: &BTreeSet<u64>) {
    let to = format!("{successor:x}");
    if own.is_stalled {
        tracing::warn!(
            to,
            "transferring leadership, because a disk of this member does not respond"
        );
    } else if own.declines {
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
