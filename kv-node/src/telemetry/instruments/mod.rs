//! Measurements for the console and `quorate top`: how long requests take, when log entries reach
//! each stage, which keys are written most, who sends most requests, and what has happened.
//!
//! Measuring costs time in every request, so it is off unless somebody watches. Only the timeline,
//! the ages of revisions and the number of requests are always kept.

mod ages;
mod clients;
mod keys;
mod meter;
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

pub(crate) use ages::Ages;
pub(crate) use clients::BusyClients;
pub(crate) use keys::BusyKeys;
pub(crate) use meter::{Durations, Meter, quantile_us};
pub(crate) use stages::{Ago, Stage, Stages};
pub(crate) use timeline::{Kind, Timeline, outage_since};

/// Measuring ends after this long without a request for results.
const WATCHED_FOR: Duration = Duration::from_secs(5);

/// The instruments of a node. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Instruments(Arc<InstrumentsInner>);

#[derive(Default)]
struct InstrumentsInner {
    is_on: AtomicBool,
    asked_at: Mutex<Option<Instant>>,
    writes: Meter,
    reads: Meter,
    stages: Stages,
    keys: BusyKeys,
    clients: BusyClients,
    timeline: Timeline,
    ages: Ages,
    ballot: Mutex<Option<LastVote>>,
    backup_failure: Mutex<Option<String>>,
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

    /// Whether anybody is watching. If not, nothing is measured.
    pub(crate) fn are_on(&self) -> bool {
        self.0.is_on.load(Ordering::Relaxed)
    }

    /// Measures for some seconds from now on.
    pub(crate) fn watch(&self) {
        *self.0.asked_at.lock() = Some(Instant::now());
        self.0.is_on.store(true, Ordering::Relaxed);
    }

    /// Stops measuring after some seconds without a request for results. Must be called at
    /// intervals.
    pub(crate) fn stop_if_unused(&self) {
        let asked_at = *self.0.asked_at.lock();
        if self.are_on() && asked_at.is_none_or(|at| at.elapsed() > WATCHED_FOR) {
            self.0.is_on.store(false, Ordering::Relaxed);
            self.0.clients.reset();
        }
    }

    /// The start of a request, if requests are being measured.
    pub(crate) fn start(&self) -> Option<Instant> {
        self.are_on().then(Instant::now)
    }

    /// Durations of the writes that clients sent to this node.
    pub(crate) fn writes(&self) -> &Meter {
        &self.0.writes
    }

    /// Durations of the reads that clients sent to this node.
    pub(crate) fn reads(&self) -> &Meter {
        &self.0.reads
    }

    /// Records that log entries up to `index` have reached a stage.
    pub(crate) fn reached(&self, stage: Stage, index: u64) {
        if self.are_on() {
            self.0.stages.reached(stage, index);
        }
    }

    /// When log entries reached each stage.
    pub(crate) fn stages(&self) -> &Stages {
        &self.0.stages
    }

    /// The keys that are written most.
    pub(crate) fn keys(&self) -> &BusyKeys {
        &self.0.keys
    }

    /// The clients that send most requests to this node.
    pub(crate) fn clients(&self) -> &BusyClients {
        &self.0.clients
    }

    /// The recent cluster events.
    pub(crate) fn timeline(&self) -> &Timeline {
        &self.0.timeline
    }

    /// How old revisions are.
    pub(crate) fn ages(&self) -> &Ages {
        &self.0.ages
    }

    /// Records the answer to a candidate. A vote remains, although this node then rejects the other
    /// candidates of the term.
    pub(crate) fn voted(&self, ballot: LastVote) {
        let mut latest = self.0.ballot.lock();
        if ballot.granted
            || latest.is_none_or(|latest| !latest.granted || latest.term < ballot.term)
        {
            *latest = Some(ballot);
        }
    }

    /// The latest vote since this node was started.
    pub(crate) fn ballot(&self) -> Option<LastVote> {
        *self.0.ballot.lock()
    }

    /// Records why the last attempt to save a scheduled backup has failed, or `None` if it has not.
    pub(crate) fn set_backup_failure(&self, why: Option<String>) {
        *self.0.backup_failure.lock() = why;
    }

    /// Why this node cannot save scheduled backups.
    pub(crate) fn backup_failure(&self) -> Option<String> {
        self.0.backup_failure.lock().clone()
    }
}
