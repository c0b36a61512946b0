//! Divides a run into slices of equal length, and counts the operations and their latencies in
//! each.

use quorate_checkers::history::{Outcome, Record, Request};

/// Maximum number of slices.
const SLICES_MAX: u64 = 300;
/// Minimum length of a slice, which is longer than most operations take.
const SLICE_NS_MIN: u64 = 100_000_000;

/// The operations that ended in a slice.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct TimeSlice {
    /// Number of answered operations.
    pub(super) ok: u64,
    /// Number of failed operations.
    pub(super) failed: u64,
    /// Number of operations with an unknown outcome.
    pub(super) unknown: u64,
    /// Median latency of the answered operations, in milliseconds.
    pub(super) p50_ms: f64,
    /// Maximum latency of the answered operations, in milliseconds.
    pub(super) max_ms: f64,
}

/// A run in slices.
pub(super) struct Timeline {
    /// When the load ended.
    pub(super) end_ns: u64,
    /// The length of a slice.
    pub(super) slice_ns: u64,
    /// The slices.
    pub(super) slices: Vec<TimeSlice>,
}

impl Timeline {
    /// Divides a history into slices, up to the end of the load. Watches and lock requests are
    /// omitted, because they wait intentionally.
    pub(super) fn new(history: &[Record], load_ended_ns: u64) -> Timeline {
        let end_ns = load_ended_ns.max(1);
        // The slice length is derived from the count so that the slices cover the run evenly. A
        // shorter last slice would look like a drop in the load.
        let slice_count = (end_ns / SLICE_NS_MIN).clamp(1, SLICES_MAX);
        let slice_ns = end_ns.div_ceil(slice_count);
        let slice_count = usize::try_from(slice_count).unwrap_or(usize::MAX);

        let mut slices = vec![TimeSlice::default(); slice_count];
        let mut latencies = vec![Vec::new(); slice_count];
        for record in history {
            let is_blocking = matches!(
                record.request,
                Request::Watch { .. } | Request::LockAcquire { .. }
            );
            if is_blocking || record.end_ns >= end_ns {
                continue;
            }

            let index = usize::try_from(record.end_ns / slice_ns).unwrap_or(usize::MAX);
            let slice = &mut slices[index];
            match record.outcome {
                Outcome::Ok(_) => {
                    slice.ok += 1;
                    latencies[index].push((record.end_ns - record.start_ns) as f64 / 1e6);
                }
                Outcome::Failed(_) => slice.failed += 1,
                Outcome::Unknown(_) => slice.unknown += 1,
            }
        }

        for (slice, latencies) in slices.iter_mut().zip(&latencies) {
            if let Some((p50_ms, max_ms)) = crate::gaps::median_and_max(latencies) {
                slice.p50_ms = p50_ms;
                slice.max_ms = max_ms;
            }
        }

        Timeline {
            end_ns,
            slice_ns,
            slices,
        }
    }
}
