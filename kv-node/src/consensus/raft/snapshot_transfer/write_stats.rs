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
const BASELINE_WRITES: usize = 8192;
/// A write is slow if it exceeds the 99th percentile of the baseline by this factor.
const SLOW_FACTOR: f32 = 1.8;
/// After this long without a write, the node counts as idle and transfers are not throttled.
const IDLE_AFTER: Duration = Duration::from_secs(2);

/// Latency statistics of the writes that this node has handled as the leader. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct WriteStats(Arc<Mutex<StatsState>>);

#[derive(Default)]
struct StatsState {
    totals: WriteTotals,
    last_write_at: Option<Instant>,
    /// The latencies, in seconds, of the last writes outside of baseline pauses.
    baseline: VecDeque<f32>,
    slow_threshold_s: f32,
    baseline_paused_until: Option<Instant>,
}

/// Counts since the start of the node.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WriteTotals {
    pub(super) writes: u64,
    pub(super) slow_writes: u64,
    pub(super) bytes: u64,
}

impl WriteStats {
    /// Records a write that has just ended.
    pub(crate) fn record_write(&self, started_at: Instant, bytes: usize) {
        let now = Instant::now();
        let latency_s = (now - started_at).as_secs_f32();

        let mut state = self.0.lock();
        state.totals.writes += 1;
        if latency_s > state.slow_threshold_s {
            state.totals.slow_writes += 1;
        }
        state.totals.bytes += bytes as u64;
        state.last_write_at = Some(now);

        if state.baseline_paused_until.is_none_or(|until| until < now) {
            if state.baseline.len() == BASELINE_WRITES {
                state.baseline.pop_front();
            }
            state.baseline.push_back(latency_s);
        }
    }

    pub(super) fn totals(&self) -> WriteTotals {
        self.0.lock().totals
    }

    /// Whether a client has written within `IDLE_AFTER`.
    pub(super) fn has_recent_writes(&self) -> bool {
        self.0
            .lock()
            .last_write_at
            .is_some_and(|last| last.elapsed() < IDLE_AFTER)
    }

    /// Excludes the writes before `until` from the baseline.
    pub(super) fn pause_baseline_until(&self, until: Instant) {
        let mut state = self.0.lock();
        state.baseline_paused_until = state.baseline_paused_until.max(Some(until));
    }

    /// Recomputes the threshold for slow writes. Without a baseline, all writes count as slow.
    pub(super) fn update_slow_threshold(&self) {
        let mut baseline = Vec::from(self.0.lock().baseline.clone());
        if baseline.is_empty() {
            return;
        }

        let p99_index = baseline.len() * 99 / 100;
        let (_, p99, _) = baseline.select_nth_unstable_by(p99_index, f32::total_cmp);
        self.0.lock().slow_threshold_s = *p99 * SLOW_FACTOR;
    }
}
