//! Counts the responses of a listener by status class, and measures how long clients wait for them.
//!
//! Unlike the counters of a pool, these include the responses that the balancer makes itself, such
//! as cached pages, files, redirects and errors.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;

use crate::telemetry::histogram::{BUCKET_BOUNDS_US, Histogram};
use crate::telemetry::history::WINDOW_SECONDS;

/// The names of the status classes, in the order of their counters.
pub(crate) const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];
/// The indexes of two classes in [`STATUS_CLASSES`].
pub(crate) const CLIENT_ERRORS: usize = 3;
pub(crate) const SERVER_ERRORS: usize = 4;

/// The cumulative counts of a histogram's buckets.
type BucketCounts = [u64; BUCKET_BOUNDS_US.len() + 1];

/// The responses of one listener.
#[derive(Debug, Default)]
pub(crate) struct ResponseStats {
    by_class: [AtomicU64; STATUS_CLASSES.len()],
    durations: Histogram,
    /// The histogram at the end of each of the last seconds, oldest first.
    samples: Mutex<VecDeque<BucketCounts>>,
}

/// Percentiles of the time to the head of a response. Each is the upper bound of a bucket, or
/// `None` if it is above the last bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
pub(crate) struct ResponseTimes {
    pub p50_us: Option<u64>,
    pub p90_us: Option<u64>,
    pub p99_us: Option<u64>,
}

impl ResponseStats {
    pub(crate) fn record(&self, status: StatusCode, duration: Duration) {
        // A backend can send any status from 100 to 999.
        let class = usize::from(status.as_u16() / 100 - 1).min(SERVER_ERRORS);
        self.by_class[class].fetch_add(1, Relaxed);
        self.durations.observe(duration);
    }

    /// Advances the window of [`ResponseStats::recent_times`]. Must be called once a second.
    pub(crate) fn sample(&self) {
        let (counts, _sum) = self.durations.cumulative_counts_and_sum();
        let mut samples = self.samples.lock();
        if samples.len() == WINDOW_SECONDS {
            samples.pop_front();
        }
        samples.push_back(counts);
    }

    /// The number of responses in each of the [`STATUS_CLASSES`] since the start.
    pub(crate) fn counts(&self) -> [u64; STATUS_CLASSES.len()] {
        self.by_class.each_ref().map(|count| count.load(Relaxed))
    }

    /// The response times of the last minute. `None` if there were no responses.
    pub(crate) fn recent_times(&self) -> Option<ResponseTimes> {
        let samples = self.samples.lock();
        let window_start = samples.front().filter(|_| samples.len() == WINDOW_SECONDS);
        let (mut counts, _sum) = self.durations.cumulative_counts_and_sum();
        for (count, earlier) in counts.iter_mut().zip(window_start.into_iter().flatten()) {
            *count = count.saturating_sub(*earlier);
        }

        let total = counts.last().copied().filter(|total| *total > 0)?;
        let percentile = |percent: u64| {
            let rank = (total * percent).div_ceil(100);
            let bucket = counts.iter().position(|count| *count >= rank)?;
            BUCKET_BOUNDS_US.get(bucket).copied()
        };
        Some(ResponseTimes {
            p50_us: percentile(50),
            p90_us: percentile(90),
            p99_us: percentile(99),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_cover_the_last_minute_and_counts_cover_all() {
        let stats = ResponseStats::default();
        for (status, ms, count) in [(200, 1, 80), (429, 20, 15), (999, 6000, 5)] {
            let status = StatusCode::from_u16(status).unwrap();
            (0..count).for_each(|_| stats.record(status, Duration::from_millis(ms)));
        }

        let expected = ResponseTimes {
            p50_us: Some(1_000),
            p90_us: Some(25_000),
            p99_us: None,
        };
        (1..WINDOW_SECONDS).for_each(|_| stats.sample());
        assert_eq!(stats.recent_times(), Some(expected));

        stats.sample();
        assert_eq!(stats.recent_times(), None);
        assert_eq!(stats.counts(), [0, 80, 0, 15, 5]);
    }
}
