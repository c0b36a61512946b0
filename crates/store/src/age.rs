//! Finds a revision that is certainly older than a period, although a clock may have been wrong.
//!
//! The age of a revision is the sum of the intervals between the recorded times after it, up to
//! now. Steps of a clock backwards are visible, and add nothing. A step forwards looks like a pause
//! in the writes, so the longest interval does not count either.

/// The period is walked in about this many steps. More would make the result a little more recent.
const STEPS_PER_PERIOD: u64 = 64;

/// A revision and its time, in milliseconds since 1970.
type RevisionTime = (i64, u64);

/// Walks back from `now_ms` until the intervals add up to `period_ms`. `last_until` returns the
/// last revision whose time is no later than its argument. `None` if the history is not old enough.
pub(crate) fn revision_older_than<E>(
    period_ms: u64,
    now_ms: u64,
    mut last_until: impl FnMut(u64) -> Result<Option<RevisionTime>, E>,
) -> Result<Option<i64>, E> {
    let step_ms = period_ms.div_ceil(STEPS_PER_PERIOD).max(1);
    let mut position_ms = now_ms;
    let mut longest_interval_ms = 0;

    while let Some(until_ms) = position_ms.checked_sub(step_ms)
        && let Some((revision, time_ms)) = last_until(until_ms)?
    {
        assert!(time_ms <= until_ms, "the walk goes back in time");
        longest_interval_ms = longest_interval_ms.max(position_ms - time_ms);
        position_ms = time_ms;
        if now_ms - position_ms - longest_interval_ms >= period_ms {
            return Ok(Some(revision));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use proptest::prelude::*;

    use super::*;

    const PERIOD_MS: u64 = 6400;

    /// Revision n has the n-th of these times.
    fn find(times_ms: &[u64], now_ms: u64) -> Option<usize> {
        let found = revision_older_than(PERIOD_MS, now_ms, |until_ms| {
            let index = times_ms.iter().rposition(|time_ms| *time_ms <= until_ms);
            Ok::<_, Infallible>(index.map(|index| (i64::try_from(index).unwrap(), times_ms[index])))
        });
        found
            .unwrap()
            .map(|revision| usize::try_from(revision).unwrap())
    }

    #[test]
    fn steady_writes_are_kept_little_longer_than_the_period() {
        let times_ms: Vec<u64> = (0..2000).map(|index| index * 10).collect();

        let revision = find(&times_ms, 20_000).unwrap();

        assert_eq!(20_000 - times_ms[revision], PERIOD_MS + PERIOD_MS / 64);
    }

    proptest! {
        #[test]
        fn a_step_forwards_makes_no_revision_seem_old_enough(
            pauses_ms in prop::collection::vec(0..1000_u64, 1..40),
            step_position: prop::sample::Index,
            step_ms in 0..100_000_u64,
        ) {
            // The last time is the reader's.
            let true_ms: Vec<u64> = pauses_ms.iter().scan(0, |sum, pause| { *sum += pause; Some(*sum) }).collect();
            let mut recorded_ms = true_ms.clone();
            for time_ms in &mut recorded_ms[step_position.index(true_ms.len())..] {
                *time_ms += step_ms;
            }
            let now_ms = recorded_ms.pop().unwrap();

            if let Some(revision) = find(&recorded_ms, now_ms) {
                prop_assert!(true_ms[true_ms.len() - 1] - true_ms[revision] >= PERIOD_MS);
            }
        }
    }
}
