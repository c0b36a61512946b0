//! Counts requests by their duration, in buckets that grow by about 40 %.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::Instant;

/// Two buckets for every doubling, from 1 µs up to more than an hour.
const BUCKETS: usize = 64;

/// The number of requests in each bucket, without the empty ones at the end.
pub(crate) type BucketCounts = Vec<u64>;

/// A histogram of durations.
pub(crate) struct LatencyHistogram {
    buckets: [AtomicU64; BUCKETS],
    total: AtomicU64,
}

impl Default for LatencyHistogram {
    fn default() -> LatencyHistogram {
        LatencyHistogram {
            buckets: [const { AtomicU64::new(0) }; BUCKETS],
            total: AtomicU64::new(0),
        }
    }
}

impl LatencyHistogram {
    /// Adds a request that ends now, with its duration if its start was measured.
    pub(crate) fn record(&self, started: Option<Instant>) {
        self.total.fetch_add(1, Ordering::Relaxed);
        if let Some(started) = started {
            let us = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX);
            self.buckets[bucket_index(us)].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The number of requests, including those that were not measured.
    pub(crate) fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    /// All counts so far.
    pub(crate) fn bucket_counts(&self) -> BucketCounts {
        let mut counts: BucketCounts = self
            .buckets
            .iter()
            .map(|count| count.load(Ordering::Relaxed))
            .collect();
        let used_len = counts
            .iter()
            .rposition(|count| *count > 0)
            .map_or(0, |last| last + 1);
        counts.truncate(used_len);
        counts
    }
}

/// The bucket of a duration. The range from each power of two to the next has two buckets, which
/// meet at 1.5 times its start.
fn bucket_index(us: u64) -> usize {
    let us = us.max(1);
    let exponent = us.ilog2();
    let upper_half_start_us = (3_u64 << exponent) / 2;
    let is_upper_half = us >= upper_half_start_us;
    ((exponent * 2) as usize + usize::from(is_upper_half)).min(BUCKETS - 1)
}

/// The middle of a bucket, in microseconds.
fn bucket_midpoint_us(bucket: usize) -> u64 {
    // An even bucket covers 1 to 1.5 times a power of two, and an odd one 1.5 to 2 times.
    let power_of_two = 1_u64 << (bucket / 2);
    if bucket.is_multiple_of(2) {
        power_of_two * 5 / 4
    } else {
        power_of_two * 7 / 4
    }
}

/// The duration that the fraction `q` of the requests did not exceed, in microseconds. `None`
/// without requests.
pub(crate) fn quantile_us(counts: &[u64], q: f64) -> Option<u64> {
    let total: u64 = counts.iter().sum();
    let rank = ((total as f64 * q).ceil() as u64).max(1);

    let mut cumulative = 0;
    let bucket = counts.iter().position(|count| {
        cumulative += count;
        cumulative >= rank
    });
    bucket.map(bucket_midpoint_us)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_quantile_is_in_the_right_bucket(mut durations_us in prop::collection::vec(2..10_000_000_u64, 1..200), q in 0.01..1.0_f64) {
            let mut counts = vec![0; BUCKETS];
            durations_us.iter().for_each(|us| counts[bucket_index(*us)] += 1);
            durations_us.sort_unstable();

            let exact = durations_us[((durations_us.len() as f64 * q).ceil() as usize).max(1) - 1] as f64;
            let estimate = quantile_us(&counts, q).unwrap() as f64;
            prop_assert!((estimate / exact - 1.0).abs() <= 0.5, "{estimate} instead of {exact}");
        }
    }

    #[test]
    fn empty_histogram_has_no_quantile() {
        assert_eq!(quantile_us(&[], 0.5), None);
        assert_eq!(quantile_us(&[0, 0], 0.5), None);
        assert!(LatencyHistogram::default().bucket_counts().is_empty());
    }
}
