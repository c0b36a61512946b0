//! Figures of the last hour: for forecasts, and for the charts of a console that has just been
//! opened. No I/O and no clock.

use std::{collections::VecDeque, time::Duration};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{overview::units::millis, runtime::resources::Resources};

const KEPT: Duration = Duration::from_secs(60 * 60);
/// The period that one data point in the charts covers.
pub(in crate::overview) const BUCKET: Duration = Duration::from_secs(30);
/// Growth counts only if it has continued during this most recent period.
const RECENT_GROWTH_WINDOW: Duration = Duration::from_secs(60);
/// Throttling is measured over at least this time.
const THROTTLING_WINDOW: Duration = Duration::from_secs(4);
/// Rejected connections are counted over at least this time.
const REJECTION_WINDOW: Duration = Duration::from_secs(8);

#[derive(Debug, Clone, Copy)]
pub(in crate::overview) struct Sample {
    pub at: Instant,
    /// The requests of clients so far.
    pub writes: u64,
    pub reads: u64,
    /// Bytes that count towards the quota.
    pub used_bytes: u64,
    pub free_bytes: Option<u64>,
    pub compacted: i64,
    pub rejected_connections: u64,
    pub resources: Resources,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::overview) struct Growth {
    pub observed_ms: u64,
    /// Growth of the bytes that count towards the quota.
    pub store_bytes_per_s: f64,
    /// Growth of disk usage, from any program.
    pub disk_bytes_per_s: f64,
}

/// Writes and reads per second in each [`BUCKET`], the latest first; `None` where nothing was
/// measured.
pub(in crate::overview) type Rates = Vec<Option<(f64, f64)>>;

/// The samples of the last hour, oldest first.
#[derive(Default)]
pub(in crate::overview) struct Trend(VecDeque<Sample>);

impl Trend {
    pub(in crate::overview) fn record(&mut self, now: Sample) {
        self.0.push_back(now);
        while self
            .0
            .get(1)
            .is_some_and(|second| now.at - second.at >= KEPT)
        {
            self.0.pop_front();
        }
    }

    fn before(&self, now: &Sample, time: Duration) -> Option<&Sample> {
        self.0
            .iter()
            .rev()
            .find(|sample| now.at - sample.at >= time)
    }

    pub(in crate::overview) fn growth(&self, now: &Sample) -> Growth {
        let (Some(oldest), Some(recent)) = (self.0.front(), self.before(now, RECENT_GROWTH_WINDOW))
        else {
            return Growth::default();
        };
        let per_s = |bytes: fn(&Sample) -> Option<f64>| {
            let since = |then: &Sample| {
                Some((bytes(now)? - bytes(then)?) / (now.at - then.at).as_secs_f64())
            };
            let both = since(oldest).zip(since(recent));
            both.map_or(0.0, |(overall, lately)| overall.min(lately).max(0.0))
        };
        Growth {
            observed_ms: millis(now.at - oldest.at),
            store_bytes_per_s: per_s(|sample| Some(sample.used_bytes as f64)),
            disk_bytes_per_s: per_s(|sample| Some(-(sample.free_bytes? as f64))),
        }
    }

    pub(in crate::overview) fn throttled_percent(&self, now: &Sample) -> u64 {
        let percent = |then: &Sample| {
            let throttled = now
                .resources
                .throttled_periods
                .checked_sub(then.resources.throttled_periods)?;
            let periods = now
                .resources
                .cpu_periods
                .checked_sub(then.resources.cpu_periods)?;
            (100 * throttled).checked_div(periods)
        };
        self.before(now, THROTTLING_WINDOW)
            .and_then(percent)
            .unwrap_or(0)
    }

    pub(in crate::overview) fn rejected_connections(&self, now: &Sample) -> u64 {
        let earlier = self
            .before(now, REJECTION_WINDOW)
            .map_or(0, |then| then.rejected_connections);
        now.rejected_connections.saturating_sub(earlier)
    }

    /// Whether nobody has compacted the history, ever or in the last hour.
    pub(in crate::overview) fn is_uncompacted(&self, now: &Sample) -> bool {
        now.compacted <= 0
            || self
                .before(now, KEPT)
                .is_some_and(|then| then.compacted == now.compacted)
    }

    pub(in crate::overview) fn rates(&self, now: &Sample) -> Rates {
        let mut sums = vec![(0.0, 0, 0); (KEPT.as_secs() / BUCKET.as_secs()) as usize];
        for (first, last) in self.0.iter().zip(self.0.iter().skip(1).chain([now])) {
            let bucket = ((now.at - last.at).as_secs() / BUCKET.as_secs()) as usize;
            if let Some((seconds, writes, reads)) = sums.get_mut(bucket) {
                *seconds += (last.at - first.at).as_secs_f64();
                *writes += last.writes.saturating_sub(first.writes);
                *reads += last.reads.saturating_sub(first.reads);
            }
        }
        let rate = |(seconds, writes, reads): (f64, u64, u64)| {
            (seconds > 0.0).then(|| (writes as f64 / seconds, reads as f64 / seconds))
        };
        sums.into_iter().map(rate).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A trend with a sample every 5 s, and the sample at its end. `count` gives each of its
    /// figures at a second.
    fn trend(seconds: u64, count: impl Fn(u64) -> u64) -> (Trend, Sample) {
        let start = Instant::now();
        let sample = |second| Sample {
            at: start + Duration::from_secs(second),
            writes: count(second),
            reads: 0,
            used_bytes: count(second),
            free_bytes: Some((1 << 30) - 2 * count(second)),
            compacted: 7,
            rejected_connections: 0,
            resources: Resources {
                cpu_periods: 10 * second,
                throttled_periods: count(second),
                ..Resources::default()
            },
        };
        let mut trend = Trend::default();
        (0..seconds)
            .step_by(5)
            .for_each(|second| trend.record(sample(second)));
        (trend, sample(seconds))
    }

    #[test]
    fn only_growth_that_continues_counts() {
        let growth = |seconds, count: fn(u64) -> u64| {
            let (trend, now) = trend(seconds, count);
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
    fn the_last_hour_is_kept() {
        let (short, now) = trend(90, |second| 3 * second);
        assert_eq!(short.rates(&now)[2..4], [Some((3.0, 0.0)), None]);
        assert_eq!(
            (short.throttled_percent(&now), short.is_uncompacted(&now)),
            (30, false)
        );
        let (long, now) = trend(9000, |second| 3 * second);
        assert_eq!(long.rates(&now), [Some((3.0, 0.0)); 120]);
        assert!(long.is_uncompacted(&now) && long.0.len() <= 722);
    }
}
