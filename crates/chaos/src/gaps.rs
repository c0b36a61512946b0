//! Measures gaps between acknowledged writes. A report shows the longest gap of each fault. The
//! demo's console shows the latest pause, which is a gap of at least `PAUSE_MIN`.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use quorate_checkers::history::{Op, Record, Reply, Request};
use serde::Serialize;

/// The shortest gap that counts as a pause. The demo's lock holders write about every 100 ms, and
/// replacing a killed leader takes about 200 ms.
const PAUSE_MIN: Duration = Duration::from_millis(150);
/// The minimum length at which a pause is reported before it has ended. It is above `PAUSE_MIN`, so
/// that the console does not flicker on a busy machine.
const ONGOING_PAUSE_MIN: Duration = Duration::from_millis(300);
/// How long a reported pause is not replaced by a shorter one, so that the console has time to
/// show it.
const PAUSE_RETENTION: Duration = Duration::from_millis(1500);

/// A time without an acknowledged write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct WriteGap {
    /// The last acknowledgement before the gap, in nanoseconds since the run began.
    pub(crate) from_ns: u64,
    /// The first acknowledgement after the gap, in nanoseconds since the run began.
    pub(crate) to_ns: u64,
}

impl WriteGap {
    /// The length in milliseconds.
    pub(crate) fn duration_ms(self) -> f64 {
        (self.to_ns - self.from_ns) as f64 / 1e6
    }
}

/// A time without an acknowledged write that was longer than usual.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Pause {
    /// The length of the gap in milliseconds, so far if it has not ended.
    pub ms: u64,
    /// When it ended, in Unix milliseconds; `None` while it lasts.
    pub ended_at_unix_ms: Option<u64>,
}

/// Detects write pauses while the load runs. Clones share their state, so a pause can begin in one
/// round of the demo's workload and end in the next.
#[derive(Clone, Default)]
pub(crate) struct PauseDetector(Arc<Mutex<PauseState>>);

#[derive(Default)]
struct PauseState {
    last_write: Option<Instant>,
    /// The pause that is reported while none is ongoing.
    last_pause: Option<Pause>,
    reported_at: Option<Instant>,
    /// The longest pause that has ended after `last_pause`, and has not been reported yet.
    waiting_pause: Option<Pause>,
}

impl PauseState {
    /// The time since the latest write, if it is at least `min`.
    fn time_without_write(&self, now: Instant, min: Duration) -> Option<Duration> {
        // Concurrent clients may report their writes out of order, so `now` can be earlier than the
        // latest write.
        let elapsed = now.saturating_duration_since(self.last_write?);
        (elapsed >= min).then_some(elapsed)
    }

    /// Reports the waiting pause, unless a longer one is still retained.
    fn report_waiting_pause(&mut self, now: Instant) {
        let Some(waiting) = self.waiting_pause else {
            return;
        };
        let is_retained = self
            .reported_at
            .is_some_and(|reported_at| now < reported_at + PAUSE_RETENTION);
        if is_retained && self.last_pause.is_some_and(|pause| pause.ms > waiting.ms) {
            return;
        }

        self.last_pause = self.waiting_pause.take();
        self.reported_at = Some(now);
    }
}

impl PauseDetector {
    /// Takes note of an operation that ended at `ended`, if it is an acknowledged write.
    pub(crate) fn observe(&self, record: &Record, ended: Instant) {
        if is_acknowledged_write(record) {
            self.record_write(ended);
        }
    }

    /// Records a write that was acknowledged at this time.
    pub(crate) fn record_write(&self, now: Instant) {
        let mut state = self.0.lock();
        if let Some(elapsed) = state.time_without_write(now, PAUSE_MIN)
            && state
                .waiting_pause
                .is_none_or(|waiting| waiting.ms <= whole_ms(elapsed))
        {
            let ended_at = SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default();
            state.waiting_pause = Some(Pause {
                ms: whole_ms(elapsed),
                ended_at_unix_ms: Some(whole_ms(ended_at)),
            });
        }

        state.report_waiting_pause(now);
        state.last_write = state.last_write.max(Some(now));
    }

    /// The pause that is ongoing at `now`, or else the latest one that has ended.
    pub(crate) fn latest_pause(&self, now: Instant) -> Option<Pause> {
        let state = self.0.lock();
        let ongoing = state
            .time_without_write(now, ONGOING_PAUSE_MIN)
            .map(|elapsed| Pause {
                ms: whole_ms(elapsed),
                ended_at_unix_ms: None,
            });
        ongoing.or(state.last_pause)
    }
}

fn whole_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Whether a record is an acknowledged write.
fn is_acknowledged_write(record: &Record) -> bool {
    let Some(response) = record.answer() else {
        return false;
    };

    match (&record.request, &response.reply) {
        (Request::Put { .. } | Request::SetAdd { .. }, _) => true,
        (_, Reply::Delete { deleted }) => *deleted > 0,
        (_, Reply::CompareAndSet { succeeded }) => *succeeded,
        (Request::Txn(txn), Reply::Txn(reply)) => {
            let branch = if reply.succeeded {
                &txn.then
            } else {
                &txn.otherwise
            };
            branch.iter().any(|op| matches!(op, Op::Put { .. }))
        }
        _ => false,
    }
}

/// All acknowledged writes.
pub(crate) fn acknowledged_writes(history: &[Record]) -> impl Iterator<Item = &Record> {
    history
        .iter()
        .filter(|record| is_acknowledged_write(record))
}

/// The times at which writes were acknowledged, in order.
pub(crate) fn acknowledgement_times(history: &[Record]) -> Vec<u64> {
    let mut times: Vec<u64> = acknowledged_writes(history)
        .map(|record| record.end_ns)
        .collect();
    times.sort_unstable();
    times
}

/// The longest gap for each fault, between its start and the start of the next one.
/// Acknowledgements after the end of the load are ignored, because clients are not expected to
/// write then.
pub(crate) fn longest_per_fault(
    fault_starts_ns: &[u64],
    ack_times_ns: &[u64],
    load_ended_ns: u64,
) -> Vec<Option<WriteGap>> {
    let period_ends_ns = fault_starts_ns
        .iter()
        .skip(1)
        .copied()
        .chain([load_ended_ns]);
    fault_starts_ns
        .iter()
        .zip(period_ends_ns)
        .map(|(from_ns, to_ns)| longest_in_period(ack_times_ns, *from_ns, to_ns))
        .collect()
}

/// The longest gap that ends in a period; `None` if no write was acknowledged in it. `ack_times_ns`
/// must be sorted.
pub(crate) fn longest_in_period(
    ack_times_ns: &[u64],
    from_ns: u64,
    to_ns: u64,
) -> Option<WriteGap> {
    // The first gap begins with the last acknowledgement before the period.
    let first_index = ack_times_ns
        .partition_point(|time| *time <= from_ns)
        .saturating_sub(1);

    ack_times_ns[first_index..]
        .windows(2)
        .take_while(|pair| pair[1] <= to_ns)
        .map(|pair| WriteGap {
            from_ns: pair[0],
            to_ns: pair[1],
        })
        .max_by_key(|gap| gap.to_ns - gap.from_ns)
}

/// The median and the maximum.
pub(crate) fn median_and_max(values: &[f64]) -> Option<(f64, f64)> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let largest = *sorted.last()?;
    Some((sorted[(sorted.len() - 1) / 2], largest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_counts_from_the_last_write_before_the_fault() {
        let ack_times_ns = [10, 20, 30, 90, 100, 300];
        let gap = |from, to| {
            longest_in_period(&ack_times_ns, from, to).map(|gap| (gap.from_ns, gap.to_ns))
        };

        assert_eq!(gap(35, 100), Some((30, 90)));
        assert_eq!(
            gap(95, 299),
            Some((90, 100)),
            "a gap that ends later belongs to the next fault"
        );
        assert_eq!(gap(10, 20), Some((10, 20)));
        assert_eq!(
            gap(300, 400),
            None,
            "nothing was acknowledged after the start"
        );
        assert_eq!(gap(0, 5), None);
    }

    #[test]
    fn writes_after_the_load_ended_are_ignored() {
        let ack_times_ns = [10, 20, 30, 90, 100, 9_000];
        let load_ended_ns = 120;
        let gap_lengths = |fault_starts_ns: &[u64]| {
            let gaps = longest_per_fault(fault_starts_ns, &ack_times_ns, load_ended_ns);
            gaps.iter()
                .map(|gap| gap.map(|gap| gap.to_ns - gap.from_ns))
                .collect::<Vec<_>>()
        };

        assert_eq!(gap_lengths(&[15, 35, 95]), [Some(10), Some(60), Some(10)]);
        assert_eq!(gap_lengths(&[110]), [None]);
        assert_eq!(gap_lengths(&[]), []);
    }

    #[test]
    fn long_gap_is_reported_as_a_pause_until_the_next_write() {
        let pauses = PauseDetector::default();
        let started = Instant::now();
        let at = |at_ms| started + Duration::from_millis(at_ms);
        let write_and_get_pause_ms = |at_ms| {
            pauses.record_write(at(at_ms));
            pauses.latest_pause(at(at_ms)).map(|pause| pause.ms)
        };

        assert_eq!(
            pauses.latest_pause(at(900)),
            None,
            "nothing was written yet"
        );
        assert_eq!(write_and_get_pause_ms(1_100), None, "the first write");
        assert_eq!(write_and_get_pause_ms(1_200), None);
        assert_eq!(write_and_get_pause_ms(1_700), Some(500));
        assert_eq!(
            write_and_get_pause_ms(1_600),
            Some(500),
            "an earlier write that is noted later"
        );
        assert_eq!(
            write_and_get_pause_ms(1_800),
            Some(500),
            "the latest pause stays"
        );

        let ongoing = pauses.latest_pause(at(13_800)).unwrap();
        assert_eq!((ongoing.ms, ongoing.ended_at_unix_ms), (12_000, None));
        assert_eq!(write_and_get_pause_ms(14_800), Some(13_000));
        assert!(
            pauses
                .latest_pause(at(14_900))
                .unwrap()
                .ended_at_unix_ms
                .is_some()
        );
    }

    #[test]
    fn a_quick_election_is_a_pause_and_a_shorter_gap_does_not_hide_it() {
        let pauses = PauseDetector::default();
        let started = Instant::now();
        for (at_ms, expected) in [(0, None), (210, Some(210)), (370, Some(210))] {
            let now = started + Duration::from_millis(at_ms);
            pauses.record_write(now);
            assert_eq!(pauses.latest_pause(now).map(|pause| pause.ms), expected);
        }
    }

    #[test]
    fn a_pause_soon_after_a_longer_one_is_reported_later() {
        let pauses = PauseDetector::default();
        let started = Instant::now();
        let write_and_get_pause_ms = |at_ms| {
            let now = started + Duration::from_millis(at_ms);
            pauses.record_write(now);
            pauses.latest_pause(now).map(|pause| pause.ms)
        };

        // Pauses of 3,000, 400 and 200 ms follow each other, and then the writes are regular.
        assert_eq!(write_and_get_pause_ms(0), None);
        for at_ms in [3_000, 3_400]
            .into_iter()
            .chain((3_600..4_500).step_by(100))
        {
            assert_eq!(write_and_get_pause_ms(at_ms), Some(3_000), "{at_ms}");
        }
        for at_ms in (4_500..7_000).step_by(100) {
            assert_eq!(write_and_get_pause_ms(at_ms), Some(400), "{at_ms}");
        }
    }

    #[test]
    fn median_of_an_even_count_is_the_lower_value() {
        assert_eq!(median_and_max(&[]), None);
        assert_eq!(median_and_max(&[3.0, 1.0, 4.0, 2.0]), Some((2.0, 4.0)));
    }
}
