//! Detects a slow or stalled disk from how long its writes wait. Has no I/O and no clock.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{count_consecutive, limits};

/// What is wrong with a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DiskWaits {
    /// For how long the disk has written nothing although there is work, if that is long.
    pub(crate) stalled_ms: Option<u64>,
    /// How long the last slow write took, if most are slow.
    pub(crate) slow_ms: Option<u64>,
}

/// The writes to a disk at one tick.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WriteSample {
    /// A number that changes with each completed write.
    pub completed: u64,
    /// Whether more work is waiting.
    pub is_pending: bool,
}

/// The recent waits for one disk.
#[derive(Default)]
pub(super) struct DiskProgress {
    tick_interval: Duration,
    /// The shortest waits that count as slow, and as stalled.
    slow_threshold: Duration,
    stall_threshold: Duration,
    /// [`WriteSample::completed`] at the previous tick.
    completed: u64,
    /// The consecutive ticks at which work waited and nothing was written.
    stalled_ticks: u32,
    /// The total time of the long waits, minus one tick for each tick with a quick write. A wait is
    /// long if it reaches `slow_threshold`.
    excess_wait: Duration,
    /// The number of long waits since `excess_wait` was last zero.
    long_waits: u32,
    last_long_wait: Duration,
    since_long_wait: Duration,
}

impl DiskProgress {
    pub(super) fn new(
        tick_interval: Duration,
        slow_threshold: Duration,
        stall_threshold: Duration,
    ) -> DiskProgress {
        DiskProgress {
            tick_interval,
            slow_threshold,
            stall_threshold,
            ..DiskProgress::default()
        }
    }

    /// Records one tick. A wait is classified as long or quick at the tick at which it ends.
    pub(super) fn tick(&mut self, writes: WriteSample) {
        let has_written = writes.completed != self.completed;
        self.completed = writes.completed;
        let waited = self.tick_interval * self.stalled_ticks;
        self.since_long_wait += self.tick_interval;
        self.stalled_ticks =
            count_consecutive(self.stalled_ticks, writes.is_pending && !has_written);
        if self.stalled_ticks > 0 {
            return;
        }

        // A quick write shows that the disk has recovered. Idle time does not, so it takes longer
        // to clear the long waits.
        let reset_after = if has_written {
            limits::DISK_WAITS_RESET_AFTER
        } else {
            limits::IDLE_DISK_WAITS_RESET_AFTER
        };
        // Require two ticks, because even the quickest write can span one.
        if waited >= self.slow_threshold.max(2 * self.tick_interval) {
            self.excess_wait = limits::DISK_EXCESS_MAX.min(self.excess_wait + waited);
            self.long_waits = self.long_waits.saturating_add(1);
            self.last_long_wait = waited;
            self.since_long_wait = Duration::ZERO;
        } else if self.since_long_wait > reset_after {
            self.excess_wait = Duration::ZERO;
        } else if has_written {
            self.excess_wait = self.excess_wait.saturating_sub(self.tick_interval);
        }

        if self.excess_wait.is_zero() {
            self.long_waits = 0;
        }
    }

    /// For how many ticks work has waited, and nothing was written.
    pub(super) fn stalled_ticks(&self) -> u32 {
        self.stalled_ticks
    }

    pub(super) fn waits(&self) -> DiskWaits {
        let is_slow = self.long_waits >= limits::DISK_SLOW_WAITS
            && self.excess_wait >= limits::DISK_SLOW_EXCESS;
        let usual_wait = is_slow.then_some(self.last_long_wait);

        let current_wait = self.tick_interval * self.stalled_ticks;
        // A slow disk only counts as stalled if it takes twice as long as it usually does.
        let is_stalled =
            current_wait >= self.stall_threshold.max(2 * usual_wait.unwrap_or_default());

        DiskWaits {
            stalled_ms: is_stalled.then_some(current_wait.as_millis() as u64),
            slow_ms: usual_wait.map(|wait| wait.as_millis() as u64),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds one tick for each character to the log's disk: at `w` a write completes, at `-` a
    /// write waits, and at `.` the disk is idle. A tick is 100 ms.
    fn slow_and_stalled_ms_after(ticks: &str) -> (Option<u64>, Option<u64>) {
        let mut disk = DiskProgress::new(
            Duration::from_millis(100),
            limits::LOG_DISK_SLOW,
            limits::LOG_DISK_STALL,
        );

        let mut writes = WriteSample::default();
        for tick in ticks.chars() {
            if tick == 'w' {
                writes.completed += 1;
            }
            writes.is_pending = tick == '-';
            disk.tick(writes);
        }

        (disk.waits().slow_ms, disk.waits().stalled_ms)
    }

    #[test]
    fn a_disk_is_slow_while_most_of_its_writes_are() {
        let slow = "------------w".repeat(3);
        for (ticks, expected) in [
            ("-w".repeat(100), None),
            ("-".repeat(100) + "w", None),
            ("-----wwwwwwww".repeat(50), None),
            (slow.clone(), Some(1200)),
            ("---w.......".repeat(10), Some(300)),
            (slow.clone() + &"w".repeat(20), None),
            (slow.clone() + &".".repeat(100), Some(1200)),
            (slow.clone() + &".".repeat(100) + "w", None),
            (slow + &".".repeat(601), None),
        ] {
            assert_eq!(
                slow_and_stalled_ms_after(&ticks),
                (expected, None),
                "{ticks}"
            );
        }
    }

    #[test]
    fn a_disk_is_stalled_if_it_takes_much_longer_than_usual() {
        assert_eq!(slow_and_stalled_ms_after(&"-".repeat(29)), (None, None));
        assert_eq!(
            slow_and_stalled_ms_after(&"-".repeat(30)),
            (None, Some(3000))
        );

        let very_slow = ("-".repeat(40) + "w").repeat(3);
        assert_eq!(
            slow_and_stalled_ms_after(&(very_slow.clone() + &"-".repeat(39))),
            (Some(4000), None)
        );
        assert_eq!(
            slow_and_stalled_ms_after(&(very_slow + &"-".repeat(80))),
            (Some(4000), Some(8000))
        );
    }
}
