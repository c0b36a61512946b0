//! How old revisions are. etcd's API only has revisions, but people ask how long ago somebody
//! requested a lock.

use kv_proto::cluster::Age;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The age of a revision is known to within 1/`PRECISION` of itself, so old samples can be thinned
/// out. A few hundred remain, however long a node runs.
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
            let (before, earlier_revision) = samples[middle - 1];
            let (after, later_revision) = samples[middle + 1];
            let is_precise_enough = (after - before) * PRECISION <= now - after;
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
        // Something is written every seven seconds, and nothing for an hour.
        let revision =
            |second: u64| 1 + (second.min(5_000) + second.saturating_sub(8_600)).cast_signed() / 7;
        for second in 0..SECONDS {
            ages.record(start + Duration::from_secs(second), revision(second));
        }

        let recorded = ages.ages_at(start + Duration::from_secs(SECONDS));
        assert!(recorded.len() < 500, "{}", recorded.len());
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
            assert!(
                at_most - at_least <= 2_000 + at_least / 8,
                "{at_least} {at_most}"
            );
        }
    }
}
