//! Limits the rate at which data is sent to a node that is catching up, so that clients get most of the disk,
//! network and CPU time.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Maximum rate. 1 GiB takes 51 s.
pub(crate) const BYTES_PER_SECOND: f64 = (20 << 20) as f64;
/// How much can be sent at once after a pause, as the time that it takes at the maximum rate. So ordinary writes
/// by clients are not delayed.
const BURST: Duration = Duration::from_millis(100);
/// If a transfer has been slowed down for this long without a pause, clients write faster than the limit allows, and
/// it would never catch up. The limit then doubles each time.
const DOUBLED_AFTER: Duration = Duration::from_secs(60);

/// The rate limiter of one stream.
#[derive(Default)]
pub(crate) struct Pace {
    /// When everything sent so far would have been sent at the maximum rate.
    due: Option<Instant>,
    /// Since when the stream has been slowed down without a pause.
    held_back_since: Option<Instant>,
}

impl Pace {
    /// Waits until this many more bytes may be sent.
    pub(crate) async fn pass(&mut self, bytes: usize) {
        let now = Instant::now();
        let due = self.due.filter(|due| *due > now).unwrap_or_else(|| {
            self.held_back_since = None;
            now
        });
        let due = due + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second(now));
        self.due = Some(due);
        if due > now + BURST {
            self.held_back_since.get_or_insert(now);
            sleep_until(due - BURST).await;
        }
    }

    fn bytes_per_second(&self, now: Instant) -> f64 {
        let held_back = self.held_back_since.map_or(Duration::ZERO, |since| now - since);
        let doubled = held_back.as_secs() / DOUBLED_AFTER.as_secs();
        BYTES_PER_SECOND * 2_f64.powf(doubled as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE_BYTES: usize = 256 << 10;

    /// Sends `mib` MiB and returns how many seconds it took.
    async fn seconds_for(pace: &mut Pace, mib: usize) -> f64 {
        let began = Instant::now();
        for _ in 0..mib * 4 {
            pace.pass(PIECE_BYTES).await;
        }
        began.elapsed().as_secs_f64()
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_transfer_is_limited_and_the_limit_doubles_every_minute() {
        let mut pace = Pace::default();
        let first = seconds_for(&mut pace, 1200).await;
        assert!((59.0..60.5).contains(&first), "{first}");
        let second = seconds_for(&mut pace, 2400).await;
        assert!((59.0..61.0).contains(&second), "{second}");
        // After a pause it starts over.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let anew = seconds_for(&mut pace, 200).await;
        assert!((9.8..10.1).contains(&anew), "{anew}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_below_the_limit_never_waits() {
        let mut pace = Pace::default();
        for _ in 0..1000 {
            let began = Instant::now();
            pace.pass(1 << 20).await;
            assert_eq!(began.elapsed(), Duration::ZERO);
            tokio::time::sleep(Duration::from_millis(60)).await;
        }
    }
}
