//! Figures of the last hour: for forecasts, and for the charts of a console that has just been
//! opened. No I/O and no clock.

use std::{collections::VecDeque, time::Duration};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{overview::units::millis, runtime::resources::Resources};

const SAMPLE_RETENTION: Duration = Duration::from_secs(60 * 60);
/// The period that one data point in the charts covers.
pub(in crate::overview) const BUCKET_DURATION: Duration = Duration::from_secs(30);
/// Growth counts only if it has continued during this most recent period.
const RECENT_GROWTH_WINDOW: Duration = Duration::from_secs(60);
/// Throttling is measured over at least this time.
const THROTTLING_WINDOW: Duration = Duration::from_secs(4);
/// Rejected connections are counted over at least this time.
const REJECTION_WINDOW: Duration = Duration::from_secs(8);

#[derive(Debug, Clone, Copy)]
pub(in crate::overview) struct TrendSample {
    pub at: Instant,
    /// `writes` and `reads` are cumulative counts of client requests.
    pub writes: u64,
    pub reads: u64,
    /// Bytes that count towards the quota.
    pub used_bytes: u64,
    pub free_bytes: Option<u64>,
    pub compacted_revision: i64,
    pub rejected_connections: u64,
    pub resources: Resources,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::overview) struct GrowthRates {
    /// The time span of the samples on which the rates are based.
    pub observed_ms: u64,
    /// Growth of the bytes that count towards the quota.
    pub store_bytes_per_s: f64,
    /// Growth of disk usage, from any program.
    pub disk_bytes_per_s: f64,
}

/// Writes and reads per second in each [`BUCKET_DURATION`], the latest first; `None` where nothing
/// was measured.
pub(in crate::overview) type RequestRates = Vec<Option<(f64, f64)>>;

/// The samples of the last hour, oldest first.
#[derive(Default)]
pub(in crate::overview) struct Trend(VecDeque<TrendSample>);

impl Trend {
    pub(in crate::overview) fn record(&mut self, now: TrendSample) {
        self.0.push_back(now);
        // Keep one sample that is at least `SAMPLE_RETENTION` old, for `is_uncompacted`.
        while self
            .0
            .get(1)
            .is_some_and(|second| now.at - second.at >= SAMPLE_RETENTION)
        {
            self.0.pop_front();
        }
    }

    /// The newest sample that is at least `min_age` older than `now`.
    fn sample_before(&self, now: &TrendSample, min_age: Duration) -> Option<&TrendSample> {
        self.0
            .iter()
            .rev()
            .find(|sample| now.at - sample.at >= min_age)
    }

    /// The lower of the growth rates over all samples and of late, so that only sustained growth
    /// counts. The rates are 0 until `RECENT_GROWTH_WINDOW` has passed.
    pub(in crate::overview) fn growth(&self, now: &TrendSample) -> GrowthRates {
        let (Some(oldest), Some(recent)) = (
            self.0.front(),
            self.sample_before(now, RECENT_GROWTH_WINDOW),
        ) else {
            return GrowthRates::default();
        };

        let store_rate = store_growth(oldest, now).min(store_growth(recent, now));
        let disk_rate = disk_growth(oldest, now).min(self.steady_disk_growth(now));
        GrowthRates {
            observed_ms: millis(now.at - oldest.at),
            store_bytes_per_s: store_rate.max(0.0),
            disk_bytes_per_s: disk_rate.max(0.0),
        }
    }

    /// The bytes per second of disk usage that has grown without interruption until now, averaged
    /// over all samples. Other programs write in bursts, which would switch a forecast on and off.
    ///
    /// The samples are divided into windows of `RECENT_GROWTH_WINDOW`. A run of the latest windows
    /// counts with the rate of its slowest one, and the run with the most growth is chosen.
    fn steady_disk_growth(&self, now: &TrendSample) -> f64 {
        let mut end = now;
        let mut window_count = 0.0_f64;
        let mut slowest_rate = f64::INFINITY;
        let mut largest_growth = 0.0_f64;
        while let Some(start) = self.sample_before(end, RECENT_GROWTH_WINDOW) {
            window_count += 1.0;
            slowest_rate = slowest_rate.min(disk_growth(start, end));
            largest_growth = largest_growth.max(slowest_rate * window_count);
            end = start;
        }

        largest_growth / window_count.max(1.0)
    }

    /// The percentage of recent cgroup CPU periods in which the process was throttled.
    pub(in crate::overview) fn throttled_percent(&self, now: &TrendSample) -> u64 {
        self.sample_before(now, THROTTLING_WINDOW)
            .and_then(|earlier| {
                let throttled = now
                    .resources
                    .throttled_periods
                    .checked_sub(earlier.resources.throttled_periods)?;
                let periods = now
                    .resources
                    .cpu_periods
                    .checked_sub(earlier.resources.cpu_periods)?;
                (100 * throttled).checked_div(periods)
            })
            .unwrap_or(0)
    }

    pub(in crate::overview) fn rejected_connections(&self, now: &TrendSample) -> u64 {
        let earlier = self
            .sample_before(now, REJECTION_WINDOW)
            .map_or(0, |earlier| earlier.rejected_connections);
        now.rejected_connections.saturating_sub(earlier)
    }

    /// Whether the history has never been compacted, or not within the last hour.
    pub(in crate::overview) fn is_uncompacted(&self, now: &TrendSample) -> bool {
        now.compacted_revision <= 0
            || self
                .sample_before(now, SAMPLE_RETENTION)
                .is_some_and(|earlier| earlier.compacted_revision == now.compacted_revision)
    }

    pub(in crate::overview) fn rates(&self, now: &TrendSample) -> RequestRates {
        let bucket_count = (SAMPLE_RETENTION.as_secs() / BUCKET_DURATION.as_secs()) as usize;
        // The measured seconds, the writes and the reads in each bucket.
        let mut sums: Vec<(f64, u64, u64)> = vec![(0.0, 0, 0); bucket_count];
        // Each interval between two consecutive samples counts towards the bucket in which it ends.
        for (start, end) in self.0.iter().zip(self.0.iter().skip(1).chain([now])) {
            let bucket = ((now.at - end.at).as_secs() / BUCKET_DURATION.as_secs()) as usize;
            if let Some((seconds, writes, reads)) = sums.get_mut(bucket) {
                *seconds += (end.at - start.at).as_secs_f64();
                *writes += end.writes.saturating_sub(start.writes);
                *reads += end.reads.saturating_sub(start.reads);
            }
        }

        sums.into_iter()
            .map(|(seconds, writes, reads)| {
                (seconds > 0.0).then(|| (writes as f64 / seconds, reads as f64 / seconds))
            })
            .collect()
    }
}

/// The growth of the store between two samples, in bytes per second.
fn store_growth(start: &TrendSample, end: &TrendSample) -> f64 {
    (end.used_bytes as f64 - start.used_bytes as f64) / (end.at - start.at).as_secs_f64()
}

/// How fast the free space has shrunk between two samples, in bytes per second; 0 if it is unknown.
fn disk_growth(start: &TrendSample, end: &TrendSample) -> f64 {
    let (Some(before), Some(after)) = (start.free_bytes, end.free_bytes) else {
        return 0.0;
    };
    (before as f64 - after as f64) / (end.at - start.at).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A trend with a sample every 5 s, and the sample at its end. `counter_at` maps the elapsed
    /// seconds to the value of the counters. Free space shrinks twice as fast as they grow.
    fn build_trend(seconds: u64, counter_at: impl Fn(u64) -> u64) -> (Trend, TrendSample) {
        let start = Instant::now();
        let sample = |second| TrendSample {
            at: start + Duration::from_secs(second),
            writes: counter_at(second),
            reads: 0,
            used_bytes: counter_at(second),
            free_bytes: Some((1 << 30) - 2 * counter_at(second)),
            compacted_revision: 7,
            rejected_connections: 0,
            resources: Resources {
                cpu_periods: 10 * second,
                throttled_periods: counter_at(second),
                ..Resources::default()
            },
        };

        let mut trend = Trend::default();
        for second in (0..seconds).step_by(5) {
            trend.record(sample(second));
        }
        (trend, sample(seconds))
    }

    #[test]
    fn growth_is_reported_only_if_sustained() {
        let growth = |seconds, counter_at: fn(u64) -> u64| {
            let (trend, now) = build_trend(seconds, counter_at);
            let growth = trend.growth(&now);
            (growth.store_bytes_per_s, growth.disk_bytes_per_s)
        };

        assert_eq!(growth(600, |second| 3 * second), (3.0, 6.0));
        assert_eq!(growth(30, |second| 3 * second), (0.0, 0.0), "too short");
        assert_eq!(
            growth(600, |second| second.min(500)),
            (0.0, 0.0),
            "an import"
        );
        assert!(
            growth(9000, |second| 100 * (second % 3600)).0 < 1.0,
            "hourly compactions"
        );
    }

    #[test]
    fn disk_growth_counts_only_what_is_uninterrupted() {
        let disk_growth = |seconds, counter_at: fn(u64) -> u64| {
            let (trend, now) = build_trend(seconds, counter_at);
            trend.growth(&now).disk_bytes_per_s
        };

        // Slow growth, and a burst in the last minute of every five.
        let with_bursts: fn(u64) -> u64 =
            |second| second + 600 * (second / 300) + 10 * (second % 300).saturating_sub(240);
        for seconds in (3300..=3600).step_by(60) {
            assert_eq!(disk_growth(seconds, with_bursts), 2.0, "after {seconds} s");
        }

        assert_eq!(
            disk_growth(3600, |second| 6 * second.saturating_sub(3000)),
            2.0,
            "growth that began ten minutes ago"
        );
    }

    #[test]
    fn trend_keeps_one_hour_of_samples() {
        let (short, now) = build_trend(90, |second| 3 * second);
        // 90 s of samples fill only the first three buckets.
        assert_eq!(short.rates(&now)[2..4], [Some((3.0, 0.0)), None]);
        assert_eq!(
            (short.throttled_percent(&now), short.is_uncompacted(&now)),
            (30, false)
        );

        let (long, now) = build_trend(9000, |second| 3 * second);
        assert_eq!(long.rates(&now), [Some((3.0, 0.0)); 120]);
        // An hour has 720 intervals of 5 s, and the trend also keeps a sample from before it.
        assert!(long.is_uncompacted(&now) && long.0.len() <= 722);
    }
}
