//! Measurements for the console and `quorate top`: how long requests take, when log entries reach
//! each stage, which keys are written most, who sends most requests, and what has happened.
//!
//! Measuring costs time in every request, so it is enabled only while results are requested. Only
//! the timeline, the ages of revisions, rejections, the number of requests and the reports of
//! balancers are always kept.

mod ages;
mod backups;
mod balancers;
mod clients;
mod keys;
mod meter;
mod rejections;
mod stages;
mod timeline;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::runtime::wall_clock::UnixClock;

pub(crate) use ages::RevisionAges;
pub(crate) use backups::{LatestBackup, ScheduledBackups};
pub(crate) use balancers::BalancerReports;
pub(crate) use clients::BusyClients;
pub(crate) use keys::BusyKeys;
pub(crate) use meter::{BucketCounts, LatencyHistogram, quantile_us};
pub(crate) use rejections::{Limit, Rejections};
pub(crate) use stages::{Stage, StageAges, StageTracker};
pub(crate) use timeline::{Timeline, TimelineEventKind, outage_since};

/// Measuring ends after this long without a request for results.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The instruments of a node. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Instruments(Arc<InstrumentsInner>);

#[derive(Default)]
struct InstrumentsInner {
    is_enabled: AtomicBool,
    last_requested_at: Mutex<Option<Instant>>,
    writes: LatencyHistogram,
    reads: LatencyHistogram,
    stages: StageTracker,
    keys: BusyKeys,
    clients: BusyClients,
    rejections: Rejections,
    timeline: Timeline,
    ages: RevisionAges,
    balancers: BalancerReports,
    last_vote: Mutex<Option<LastVote>>,
    backup_failure: Mutex<Option<String>>,
    scheduled_backups: Mutex<Option<ScheduledBackups>>,
}

/// How this node answered the latest request for its vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct LastVote {
    /// The term of the election.
    pub(crate) term: u64,
    /// The candidate.
    pub(crate) candidate: u64,
    /// Whether the candidate got the vote.
    pub(crate) granted: bool,
}

impl Instruments {
    /// Instruments whose timeline uses this clock.
    pub(crate) fn new(clock: UnixClock) -> Instruments {
        Instruments(Arc::new(InstrumentsInner {
            timeline: Timeline::new(clock),
            ..InstrumentsInner::default()
        }))
    }

    /// Whether results were requested recently, so that measuring is enabled.
    pub(crate) fn is_enabled(&self) -> bool {
        self.0.is_enabled.load(Ordering::Relaxed)
    }

    /// Enables measuring for at least `IDLE_TIMEOUT`.
    pub(crate) fn enable_temporarily(&self) {
        *self.0.last_requested_at.lock() = Some(Instant::now());
        self.0.is_enabled.store(true, Ordering::Relaxed);
    }

    /// Stops measuring after `IDLE_TIMEOUT` without a request for results. Must be called at
    /// intervals.
    pub(crate) fn disable_if_idle(&self) {
        let last_requested_at = *self.0.last_requested_at.lock();
        if self.is_enabled() && last_requested_at.is_none_or(|at| at.elapsed() > IDLE_TIMEOUT) {
            self.0.is_enabled.store(false, Ordering::Relaxed);
            self.0.clients.reset();
        }
    }

    /// The start of a request, if requests are being measured.
    pub(crate) fn start_timer(&self) -> Option<Instant> {
        self.is_enabled().then(Instant::now)
    }

    /// The latest reports of balancers.
    pub(crate) fn balancers(&self) -> &BalancerReports {
        &self.0.balancers
    }

    /// Durations of the writes that clients sent to this node.
    pub(crate) fn writes(&self) -> &LatencyHistogram {
        &self.0.writes
    }

    /// Durations of the reads that clients sent to this node.
    pub(crate) fn reads(&self) -> &LatencyHistogram {
        &self.0.reads
    }

    /// Records that log entries up to `index` have reached a stage.
    pub(crate) fn record_stage(&self, stage: Stage, index: u64) {
        if self.is_enabled() {
            self.0.stages.record(stage, index);
        }
    }

    /// When log entries reached each stage.
    pub(crate) fn stages(&self) -> &StageTracker {
        &self.0.stages
    }

    /// The keys that are written most.
    pub(crate) fn busy_keys(&self) -> &BusyKeys {
        &self.0.keys
    }

    /// The clients that send most requests to this node.
    pub(crate) fn busy_clients(&self) -> &BusyClients {
        &self.0.clients
    }

    /// What the shared limits of this node have rejected.
    pub(crate) fn rejections(&self) -> &Rejections {
        &self.0.rejections
    }

    /// The recent cluster events.
    pub(crate) fn timeline(&self) -> &Timeline {
        &self.0.timeline
    }

    /// How old revisions are.
    pub(crate) fn revision_ages(&self) -> &RevisionAges {
        &self.0.ages
    }

    /// Records the answer to a candidate. A granted vote is not overwritten by the rejections of
    /// other candidates in the same or an earlier term.
    pub(crate) fn record_vote(&self, vote: LastVote) {
        let mut latest = self.0.last_vote.lock();
        let has_granted_in_same_or_later_term =
            latest.is_some_and(|latest| latest.granted && latest.term >= vote.term);
        if vote.granted || !has_granted_in_same_or_later_term {
            *latest = Some(vote);
        }
    }

    /// The latest vote since this node was started.
    pub(crate) fn last_vote(&self) -> Option<LastVote> {
        *self.0.last_vote.lock()
    }

    /// Records why the last attempt to save a scheduled backup has failed, or `None` if it has not.
    pub(crate) fn set_backup_failure(&self, reason: Option<String>) {
        *self.0.backup_failure.lock() = reason;
    }

    /// Why this node cannot save scheduled backups.
    pub(crate) fn backup_failure(&self) -> Option<String> {
        self.0.backup_failure.lock().clone()
    }

    /// Records the backup schedule and the latest backup.
    pub(crate) fn set_scheduled_backups(&self, backups: ScheduledBackups) {
        *self.0.scheduled_backups.lock() = Some(backups);
    }

    /// `None` if this node has no backup schedule.
    pub(crate) fn scheduled_backups(&self) -> Option<ScheduledBackups> {
        self.0.scheduled_backups.lock().clone()
    }
}
