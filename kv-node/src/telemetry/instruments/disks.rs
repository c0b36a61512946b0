//! How long the log and the store wait for their disks. No I/O and no clock: time passes with each check, which leaves out the time in
//! which the process did not run.

use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// A disk is slow after this many long waits, if they add up to this much more time than that of quick writes.
const SLOW_WAITS: u32 = 3;
const SLOW_DEBT: Duration = Duration::from_secs(2);
/// So a busy disk that is quick again counts as that after a few seconds.
const DEBT_MAX: Duration = Duration::from_secs(5);
/// Long waits are forgotten at a quick write after this time, and otherwise after the second.
const FORGIVEN_AFTER: Duration = Duration::from_secs(5);
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);

/// From how long a wait on a disk counts as slow, and as stalled.
#[derive(Clone, Copy)]
struct Patience {
    slow: Duration,
    stalled: Duration,
}

const FOR_LOG: Patience = Patience {
    slow: Duration::from_millis(200),
    stalled: Duration::from_secs(3),
};
/// Its batches are larger, and no client waits for them.
const FOR_STORE: Patience = Patience {
    slow: Duration::from_secs(1),
    stalled: Duration::from_secs(6),
};

/// What is wrong with a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Waits {
    /// For how long it has written nothing although there is work, if that is long.
    pub(crate) stalled_ms: Option<u64>,
    /// How long the last slow write took, if most are slow.
    pub(crate) slow_ms: Option<u64>,
}

/// A number that changes with each write, and whether more work waits.
type Written = (u64, bool);

#[derive(Default)]
pub(crate) struct Disks(Mutex<[Pace; 2]>);

impl Disks {
    /// Must be called every `interval`.
    pub(crate) fn look(&self, log: Written, store: Written, interval: Duration) {
        let mut paces = self.0.lock();
        paces[0].look(log, interval, FOR_LOG);
        paces[1].look(store, interval, FOR_STORE);
    }

    /// Those of the log and of the store.
    pub(crate) fn waits(&self) -> (Waits, Waits) {
        let paces = self.0.lock();
        (paces[0].waits(FOR_LOG), paces[1].waits(FOR_STORE))
    }
}

#[derive(Default)]
struct Pace {
    done: u64,
    waiting: Duration,
    /// The time of long waits less that of quick writes, and the number of those waits.
    debt: Duration,
    long_waits: u32,
    last_long_wait: Duration,
    since_long_wait: Duration,
}

impl Pace {
    fn look(&mut self, (done, is_waiting): Written, interval: Duration, patience: Patience) {
        let has_moved = std::mem::replace(&mut self.done, done) != done;
        self.since_long_wait += interval;
        if is_waiting && !has_moved {
            self.waiting += interval;
            return;
        }
        let waited = std::mem::take(&mut self.waiting);
        let kept_for = if has_moved {
            FORGIVEN_AFTER
        } else {
            FORGOTTEN_AFTER
        };
        // One check can fall into the quickest write.
        if waited >= patience.slow.max(2 * interval) {
            self.debt = DEBT_MAX.min(self.debt + waited);
            self.long_waits = self.long_waits.saturating_add(1);
            self.last_long_wait = waited;
            self.since_long_wait = Duration::ZERO;
        } else if self.since_long_wait > kept_for {
            self.debt = Duration::ZERO;
        } else if has_moved {
            self.debt = self.debt.saturating_sub(interval);
        }
        if self.debt.is_zero() {
            self.long_waits = 0;
        }
    }

    fn waits(&self, patience: Patience) -> Waits {
        let is_slow = self.long_waits >= SLOW_WAITS && self.debt >= SLOW_DEBT;
        let usual = is_slow.then_some(self.last_long_wait);
        let is_stalled = self.waiting >= patience.stalled.max(2 * usual.unwrap_or_default());
        Waits {
            stalled_ms: is_stalled.then_some(self.waiting.as_millis() as u64),
            slow_ms: usual.map(|wait| wait.as_millis() as u64),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The state of a log after these checks: `w` is a write that ended, `-` one that waits, and `.` no work.
    fn after(checks: &str) -> (Option<u64>, Option<u64>) {
        let (disks, mut done) = (Disks::default(), 0);
        for check in checks.chars() {
            done += u64::from(check == 'w');
            disks.look((done, check == '-'), (0, false), Duration::from_millis(100));
        }
        let (log, _) = disks.waits();
        (log.slow_ms, log.stalled_ms)
    }

    #[test]
    fn a_disk_is_slow_while_most_of_its_writes_are() {
        let slow = "------------w".repeat(3);
        for (checks, expected) in [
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
            assert_eq!(after(&checks), (expected, None), "{checks}");
        }
    }

    #[test]
    fn a_disk_is_stalled_if_it_takes_much_longer_than_usual() {
        assert_eq!(after(&"-".repeat(29)), (None, None));
        assert_eq!(after(&"-".repeat(30)), (None, Some(3000)));
        let very_slow = ("-".repeat(40) + "w").repeat(3);
        assert_eq!(after(&(very_slow.clone() + &"-".repeat(39))), (Some(4000), None));
        assert_eq!(after(&(very_slow + &"-".repeat(80))), (Some(4000), Some(8000)));
    }
}
