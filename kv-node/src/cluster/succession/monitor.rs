//! Keeps this node's standing up to date and, while it leads, carries out the decisions of [`super::watchdog`] and [`super::choice`].

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use futures::{
    FutureExt,
    future::{Fuse, join_all},
};
use kv_store::Store;
use kv_wal::Wal;
use openraft::{Instant as _, ServerState, async_runtime::watch::WatchReceiver};
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::{
    Succession,
    choice::Survey,
    standing::Standing,
    survey::Order,
    watchdog::{Kind, Look, OVERDUE_LOOKS, Voter, Watchdog},
};
use crate::{
    consensus::{
        raft::{
            handover,
            lag::{LOOKS, Stall, look_interval},
            leader::{Leader, LeaderContact, Leadership},
            roles::Roles,
        },
        read_index::ReadIndex,
    },
    data_dir::quota::Space,
    telemetry::instruments::Instruments,
};

/// After how many checks without progress a leader gives up. While only its log waits, the others commit without it, until its queue is full.
const LOG_LOOKS_MAX: u32 = 3 * LOOKS;
const FULL_LOG_LOOKS_MAX: u32 = LOOKS;
const APPLY_LOOKS_MAX: u32 = 2 * LOOKS;
/// For how many election timeouts a node rests after its first handover for a fault. It doubles for each one that follows soon.
const REST_ELECTIONS: u32 = 30;
const REST_ELECTIONS_MAX: u32 = 16 * REST_ELECTIONS;

/// The parts of a node that show whether it does its work.
pub(crate) struct Monitor {
    pub(crate) wal: Wal,
    pub(crate) store: Store,
    pub(crate) instruments: Instruments,
    pub(crate) space: Space,
    pub(crate) heard: LeaderContact,
    pub(crate) leadership: Leadership,
    pub(crate) read_index: ReadIndex,
}

/// What only this node needs to know about itself.
#[derive(Default)]
struct Condition {
    is_unfit_to_lead: bool,
    /// When the last rest ends, and its length.
    rest: Option<(Instant, Duration)>,
    /// When it last handed over for a priority, and how often it has done so in a row.
    yields: Option<(Instant, u32)>,
}

impl Condition {
    fn begin_rest(&mut self, unit: Duration) {
        let longest = unit * REST_ELECTIONS_MAX;
        let recent = self.rest.filter(|(end, _)| end.elapsed() < longest);
        let length = recent.map_or(unit * REST_ELECTIONS, |(_, length)| longest.min(2 * length));
        self.rest = Some((Instant::now() + length, length));
    }

    fn recent_yields(&self, unit: Duration) -> u32 {
        let recent = self
            .yields
            .filter(|(last, _)| last.elapsed() < unit * REST_ELECTIONS_MAX);
        recent.map_or(0, |(_, count)| count)
    }

    fn note_yield(&mut self, unit: Duration) {
        self.yields = Some((Instant::now(), self.recent_yields(unit).saturating_add(1)));
    }
}

/// A term in which this node leads other voters, and who votes.
#[derive(Clone, PartialEq)]
struct Tenure {
    term: u64,
    voters: Vec<u64>,
}

impl Succession {
    /// Runs until it is dropped.
    pub(crate) async fn run(self, monitor: Monitor) {
        let condition = Mutex::default();
        tokio::join!(
            self.keep_standing(&monitor, &condition),
            Box::pin(self.check_leader(&monitor)),
            Box::pin(self.check_own_link(&monitor.leadership)),
            self.watch_tenures(&monitor, &condition)
        );
    }

    async fn keep_standing(&self, monitor: &Monitor, condition: &Mutex<Condition>) {
        let interval = look_interval(monitor.leadership.election());
        let (mut log, mut store) = (Stall::default(), Stall::default());
        let mut leader = Leader::Unknown;
        loop {
            sleep(interval).await;
            let stats = monitor.wal.stats();
            let log_looks = log.look(stats.batches, stats.queued_bytes > 0);
            // Here, because a timer of its own would wake an idle node as often again.
            monitor.instruments.disks().look(
                (stats.batches, stats.queued_bytes > 0),
                kv_store::internals::written(&monitor.store),
                interval,
            );
            let committed = self.0.network.extent().borrow().committed;
            let applied = monitor.read_index.applied_index();
            let store_looks = store.look(applied, applied < committed);
            let log_looks_max = if monitor.space.log_is_behind() {
                FULL_LOG_LOOKS_MAX
            } else {
                LOG_LOOKS_MAX
            };
            condition.lock().is_unfit_to_lead = log_looks >= log_looks_max || store_looks >= APPLY_LOOKS_MAX;
            let misses_leader = monitor.misses_leader(&mut leader, interval * OVERDUE_LOOKS);
            let is_resting = condition.lock().rest.is_some_and(|(end, _)| Instant::now() < end);
            self.0.standing.send_if_modified(|known| {
                let standing = Standing {
                    is_stalled: log_looks.max(store_looks) >= OVERDUE_LOOKS,
                    misses_leader,
                    is_resting,
                    ..*known
                };
                std::mem::replace(known, standing) != standing
            });
        }
    }

    /// A leader whose links are very long needs seconds for a survey and a handover. So a follower that misses it probes, too.
    async fn check_leader(&self, monitor: &Monitor) {
        planted!("useless-leader-stays" => return);
        let unit = self.0.network.deadlines().unit();
        let order = Order::of(Kind::Small, unit);
        let mut standing = self.0.standing.subscribe();
        while standing.wait_for(|own| own.misses_leader).await.is_ok() {
            let led = self.0.raft.server_metrics().borrow_watched().vote.leader_id;
            let report = self.clone().report(order.clone()).await;
            let voters = self.0.raft.voter_ids().count();
            if report.standing.misses_leader && report.speaks_against(led.voted_for, voters, order.limit) {
                tracing::debug!("this member does not reach its leader");
                // Until after the next probe.
                monitor.heard.distrust(led.term, 3 * order.limit, order.limit / 2);
            } else {
                sleep(unit).await;
            }
        }
    }

    /// If a link drops large packets, the leader answers reads and pings while writes time out.
    async fn check_own_link(&self, leadership: &Leadership) {
        let loses_requests = &leadership.isolation().loses_requests;
        let interval = look_interval(leadership.election());
        let mut standing = self.0.standing.subscribe();
        while standing.wait_for(|own| own.misses_leader).await.is_ok() {
            if let Leader::There(leader, _) = leadership.current() {
                let probing = async {
                    while !self.can_forward(leader).await {
                        if !loses_requests.swap(true, Ordering::Relaxed) {
                            tracing::warn!(
                                "the requests of this node do not reach the leader: turning its clients away"
                            );
                        }
                    }
                };
                let lost = async {
                    while matches!(leadership.current(), Leader::There(id, _) if id == leader) {
                        sleep(interval).await;
                    }
                };
                tokio::select! {
                    biased;
                    () = probing => {}
                    () = lost => {}
                }
                loses_requests.store(false, Ordering::Relaxed);
            }
            sleep(interval * OVERDUE_LOOKS).await;
        }
    }

    async fn watch_tenures(&self, monitor: &Monitor, condition: &Mutex<Condition>) {
        let mut roles = Roles::of(&self.0.raft);
        loop {
            let tenure = tenure(&roles);
            let leading = async {
                if let Some(tenure) = &tenure {
                    Box::pin(self.lead(tenure, monitor, condition)).await;
                }
                // openraft never goes back on a handover.
                std::future::pending().await
            };
            let ended = async {
                while self::tenure(&roles) == tenure {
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
            self.0.may_hand_over.store(false, Ordering::Relaxed);
            if ended.is_none() {
                return;
            }
        }
    }

    /// Returns after a handover.
    async fn lead(&self, tenure: &Tenure, monitor: &Monitor, condition: &Mutex<Condition>) {
        let standings = Mutex::default();
        let others = tenure.voters.iter().filter(|id| **id != self.own_id());
        let following: Vec<_> = others.map(|id| self.follow_standing(*id, &standings)).collect();
        let chosen = self.await_successor(tenure, monitor, condition, &standings);
        let (to, kind) = tokio::select! {
            biased;
            _ = join_all(following) => unreachable!("there are other voters, and they are followed for ever"),
            chosen = chosen => chosen,
        };
        if kind == Kind::Priority {
            tracing::info!(
                to = format!("{to:x}"),
                "transferring leadership to a member with a higher priority"
            );
            condition.lock().note_yield(self.0.network.deadlines().unit());
            handover::transfer_leader(&self.0.raft, to, self.0.network.deadlines().handover()).await;
        } else {
            condition.lock().begin_rest(self.0.network.deadlines().unit());
            self.0.standing.send_modify(|standing| standing.is_resting = true);
            *self.0.gave_way_at.lock() = Some(Instant::now());
            handover::give_way(&self.0.raft, &self.0.network, to).await;
        }
    }

    async fn await_successor(
        &self,
        tenure: &Tenure,
        monitor: &Monitor,
        condition: &Mutex<Condition>,
        standings: &Mutex<BTreeMap<u64, Standing>>,
    ) -> (u64, Kind) {
        let began = Instant::now();
        let mut looks = interval(look_interval(monitor.leadership.election()));
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let overdue = looks.period() * OVERDUE_LOOKS;
        let look = || {
            let own = Standing {
                is_stalled: condition.lock().is_unfit_to_lead,
                ..self.standing()
            };
            self.look(tenure, own, &standings.lock(), began.elapsed(), overdue)
        };
        let yields = condition.lock().recent_yields(self.0.network.deadlines().unit());
        let mut watchdog = Watchdog::new(self.own_id(), yields);
        let mut surveying = Box::pin(Fuse::terminated());
        // The trouble that a survey explains may be confirmed only after its end.
        let mut latest: Option<(Survey, Kind, Instant)> = None;
        loop {
            tokio::select! {
                biased;
                _ = looks.tick() => {
                    if let Some(kind) = watchdog.look(&look()) {
                        tracing::debug!(?kind, "surveying the links");
                        surveying.set(self.survey(tenure.voters.clone(), kind).map(move |survey| (survey, kind)).fuse());
                    }
                    *self.0.ready.lock() = watchdog.ready();
                    self.0.may_hand_over.store(watchdog.may_hand_over(), Ordering::Relaxed);
                    latest.take_if(|(_, _, ended)| ended.elapsed() > overdue);
                }
                (survey, kind) = &mut surveying => {
                    tracing::debug!(?survey, troubled = ?watchdog.troubled(), "the survey has ended");
                    latest = Some((survey, kind, Instant::now()));
                    watchdog.surveyed();
                }
            }
            if let Some((survey, kind, _)) = &mut latest
                && let Some(successor) = choose(survey, *kind, &watchdog, &look())
            {
                return (successor, *kind);
            }
        }
    }

    fn look(
        &self,
        tenure: &Tenure,
        own: Standing,
        standings: &BTreeMap<u64, Standing>,
        led_for: Duration,
        overdue: Duration,
    ) -> Look {
        let is_sending = self.0.network.transfers().is_sending();
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let voter = |id: &u64| {
            let answered = metrics.heartbeat.as_ref().and_then(|all| *all.get(id)?);
            let matched = metrics.replication.as_ref().and_then(|all| *all.get(id)?);
            let voter = Voter {
                standing: standings.get(id).copied(),
                is_late: answered.map_or(led_for, |sent| sent.elapsed()) > overdue,
                matched: matched.map_or(0, |entry| entry.index),
                gets_snapshot: is_sending && matched < metrics.purged,
            };
            (*id, voter)
        };
        let others = tenure.voters.iter().filter(|id| **id != metrics.id);
        Look {
            own,
            last_index: metrics.last_log_index.unwrap_or(0),
            voters: others.map(voter).collect(),
        }
    }
}

impl Monitor {
    /// Whether a call to the leader has waited for longer than `overdue`. `known` is the leader at the last check.
    fn misses_leader(&self, known: &mut Leader, overdue: Duration) -> bool {
        let isolation = self.leadership.isolation();
        let before = std::mem::replace(known, self.leadership.current());
        if !matches!((&before, &*known), (Leader::There(one, _), Leader::There(other, _)) if one == other) {
            isolation.forget_calls();
            return false;
        }
        if isolation.unanswered_for() > overdue / 2 {
            self.read_index.ping();
        }
        isolation.longest_wait() > overdue || isolation.loses_requests.load(Ordering::Relaxed)
    }
}

fn tenure(roles: &Roles) -> Option<Tenure> {
    let metrics = roles.borrow_watched();
    let mut voters: Vec<u64> = metrics.membership_config.membership().voter_ids().collect();
    voters.sort_unstable();
    voters.dedup();
    let leads = metrics.state == ServerState::Leader && voters.len() > 1 && voters.contains(&metrics.id);
    leads.then_some(Tenure {
        term: metrics.vote.leader_id.term,
        voters,
    })
}

fn choose(survey: &mut Survey, kind: Kind, watchdog: &Watchdog, now: &Look) -> Option<u64> {
    planted!("useless-leader-stays" => return None);
    // A moment's stall counts against a candidate, but not against the leader.
    survey.reports.get_mut(&survey.leader)?.standing = now.own;
    let standing = |id: &u64| survey.reports[id].standing;
    let matched = |id: &u64| now.voters.get(id).map(|voter| voter.matched);
    if kind == Kind::Priority {
        let preferred = watchdog.preferred();
        let equal = survey.equal_leaders().into_iter();
        let preferred = equal.filter(|id| preferred.contains(id));
        return preferred.max_by_key(|id| (standing(id).priority, matched(id)));
    }
    let troubled = watchdog.troubled();
    let may_lead = |id: &u64| match kind {
        _ if !standing(id).is_resting => true,
        // A link may seem thin because the leader's own traffic fills it, which would be the same for the one before.
        Kind::Large => false,
        // A patient survey may have preferred this leader for a member with a slow link, which would begin again.
        Kind::Small | Kind::Patient | Kind::Priority => survey.is_needed(*id),
    };
    let better = survey.better_leaders(&troubled).into_iter().filter(may_lead);
    let successor =
        better.max_by_key(|id| (!standing(id).is_resting, standing(id).priority > 0, matched(id)))?;
    let to = format!("{successor:x}");
    if now.own.is_stalled {
        tracing::warn!(
            to,
            "transferring leadership, because a disk of this member does not respond"
        );
    } else {
        let members: Vec<String> = troubled.iter().map(|id| format!("{id:x}")).collect();
        let members = members.join(",");
        tracing::warn!(
            to,
            members,
            "transferring leadership, because the links to these members fail"
        );
    }
    Some(successor)
}
