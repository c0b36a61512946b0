//! Estimates how old revisions are. etcd's API has revisions but no times, and operators want to
//! know, for example, how long ago a lock was requested.

use kv_proto::cluster::Age;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The age of a revision is known to within 1/`PRECISION` of that age, so old samples can be
/// thinned out. A few hundred remain, however long a node runs.
const PRECISION: u32 = 16;

/// The revisions that this node had at certain times, the oldest first.
#[derive(Default)]
pub(crate) struct RevisionAges(Mutex<Vec<(Instant, i64)>>);

impl RevisionAges {
    /// Records the current revision. Must be called at intervals.
    pub(crate) fn record(&self, now: Instant, revision: i64) {
        let mut samples = self.0.lock();
        samples.push((now, revision));

        // Drop each sample whose neighbours determine the age well enough without it.
        let mut middle = 1;
        while middle + 1 < samples.len() {
            let (earlier_time, earlier_revision) = samples[middle - 1];
            let (later_time, later_revision) = samples[middle + 1];
            let uncertainty = later_time - earlier_time;
            let age = now - later_time;
            let is_precise_enough = uncertainty * PRECISION <= age;
            if earlier_revision == later_revision || is_precise_enough {
                samples.remove(middle);
            } else {
                middle += 1;
            }
        }
    }

    /// The recorded revisions with their ages.
    pub(crate) fn ages_at(&self, now: Instant) -> Vec<Age> {
        let samples = self.0.lock();
        samples
            .iter()
            .map(|(at, revision)| Age {
                revision: *revision,
                age_ms: u64::try_from((now - *at).as_millis()).unwrap_or(u64::MAX),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn ages_stay_precise_with_few_samples() {
        const SECONDS: u64 = 20_000;
        let ages = RevisionAges::default();
        let start = Instant::now();
        // There is a write every seven seconds, except during an idle hour.
        const IDLE_START_S: u64 = 5_000;
        const IDLE_END_S: u64 = IDLE_START_S + 3_600;
        let revision = |second: u64| {
            let active_s = second.min(IDLE_START_S) + second.saturating_sub(IDLE_END_S);
            1 + active_s.cast_signed() / 7
        };
        for second in 0..SECONDS {
            ages.record(start + Duration::from_secs(second), revision(second));
        }

        let recorded = ages.ages_at(start + Duration::from_secs(SECONDS));
        assert!(recorded.len() < 500, "{}", recorded.len());
        // For each write, the samples on both sides of it bound its true age.
        for second in (1..SECONDS).filter(|second| revision(*second) > revision(second - 1)) {
            let age_ms = (SECONDS - second) * 1000;
            let at_least = recorded
                .iter()
                .find(|age| age.revision >= revision(second))
                .unwrap()
                .age_ms;
            let at_most = recorded
                .iter()
                .rfind(|age| age.revision < revision(second))
                .unwrap()
                .age_ms;

            assert!(
                at_least <= age_ms && age_ms < at_most,
                "{at_least} {age_ms} {at_most}"
            );
            // The bounds are close: within two sampling intervals plus twice the promised
            // 1/`PRECISION` of the age.
            assert!(
                at_most - at_least <= 2_000 + at_least / 8,
                "{at_least} {at_most}"
            );
        }
    }
}
