//! Measures the latency of client writes, so that bulk transfers can be throttled when they slow
//! clients down.
//!
//! A write is slow if it takes nearly twice the usual 99th percentile. This baseline is updated
//! only while no transfer runs above its minimum rate, so that it excludes the delay that transfers
//! cause. If writes stay slow at the minimum rate, they have another cause: they become the
//! baseline, and the transfer can speed up again.
//!
//! A write costs two readings of the clock and a short lock. Nothing runs in the background.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

/// Number of writes from which the baseline latency is computed.
const USUAL_WRITES: usize = 8192;
/// A write is slow from this multiple of the usual 99th percentile.
const SLOW_FACTOR: f32 = 1.8;
/// After this long without a write, the node counts as idle and transfers are not throttled.
const IDLE_AFTER: Duration = Duration::from_secs(2);

/// Latency statistics of the writes that this node has handled as the leader. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Writes(Arc<Mutex<Measured>>);

#[derive(Default)]
struct Measured {
    totals: Totals,
    last: Option<Instant>,
    /// The latencies of the last undisturbed writes, in seconds.
    usual: VecDeque<f32>,
    slow_above_s: f32,
    disturbed_until: Option<Instant>,
}

/// Counts since the start of the node.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Totals {
    pub(super) writes: u64,
    pub(super) slow_writes: u64,
    pub(super) bytes: u64,
}

impl Writes {
    /// Records a write that has just ended.
    pub(crate) fn note(&self, began: Instant, bytes: usize) {
        let now = Instant::now();
        let latency_s = (now - began).as_secs_f32();
        let mut measured = self.0.lock();
        measured.totals.writes += 1;
        measured.totals.slow_writes += u64::from(latency_s > measured.slow_above_s);
        measured.totals.bytes += bytes as u64;
        measured.last = Some(now);
        if measured.disturbed_until.is_none_or(|until| until < now) {
            if measured.usual.len() == USUAL_WRITES {
                measured.usual.pop_front();
            }
            measured.usual.push_back(latency_s);
        }
    }

    pub(super) fn totals(&self) -> Totals {
        self.0.lock().totals
    }

    pub(super) fn has_clients(&self) -> bool {
        self.0
            .lock()
            .last
            .is_some_and(|last| last.elapsed() < IDLE_AFTER)
    }

    /// Excludes the writes before `until` from the baseline.
    pub(super) fn disturb_until(&self, until: Instant) {
        let mut measured = self.0.lock();
        measured.disturbed_until = measured.disturbed_until.max(Some(until));
    }

    /// Recomputes the threshold for slow writes. Without a baseline, all writes count as slow.
    pub(super) fn calibrate(&self) {
        let mut usual = Vec::from(self.0.lock().usual.clone());
        if usual.is_empty() {
            return;
        }
        let rank = usual.len() * 99 / 100;
        let (_, p99, _) = usual.select_nth_unstable_by(rank, f32::total_cmp);
        self.0.lock().slow_above_s = *p99 * SLOW_FACTOR;
    }
}
