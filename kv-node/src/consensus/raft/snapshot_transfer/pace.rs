//! Throttles a bulk transfer to the rate that [`super::rate`] permits, with a token bucket.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{
    rate::{Period, Rate},
    writes::{Totals, Writes},
};

/// How often the rate is adjusted.
const PERIOD: Duration = Duration::from_millis(250);
/// Burst size of the token bucket, as a duration at the permitted rate. It exceeds the usual timer
/// delay.
const BURST: Duration = Duration::from_millis(20);

/// The rate limiter of one stream.
pub(crate) struct Pace {
    writes: Writes,
    /// `None` until the first bytes pass.
    bucket: Option<Bucket>,
}

/// A token bucket, and what has happened since its rate was set.
struct Bucket {
    rate: Rate,
    /// Bytes that may be sent. Negative after a piece that was larger: a piece is paid for
    /// afterwards, so that a single large entry is not delayed.
    credit: f64,
    filled: Instant,
    period_began: Instant,
    totals_before: Totals,
    sent_bytes: u64,
}

impl Pace {
    /// Creates a rate limiter that throttles its stream in favour of `writes`.
    pub(crate) fn new(writes: Writes) -> Pace {
        Pace {
            writes,
            bucket: None,
        }
    }

    /// Waits until this many more bytes may be sent.
    pub(crate) async fn pass(&mut self, bytes: usize) {
        let bucket = self.bucket.get_or_insert_with(|| Bucket::new(&self.writes));
        loop {
            bucket.fill(&self.writes);
            if bucket.credit >= 0.0 {
                break;
            }
            let due = Duration::from_secs_f64(-bucket.credit / bucket.rate.bytes_per_second());
            // Timers count in milliseconds, and the rate may change meanwhile.
            sleep(due.clamp(Duration::from_millis(1), PERIOD)).await;
        }
        bucket.credit -= bytes as f64;
        bucket.sent_bytes += bytes as u64;
    }
}

impl Bucket {
    fn new(writes: &Writes) -> Bucket {
        writes.calibrate();
        let now = Instant::now();
        let rate = Rate::new(writes.has_clients());
        Bucket {
            rate,
            credit: burst_bytes(rate),
            filled: now,
            period_began: now,
            totals_before: writes.totals(),
            sent_bytes: 0,
        }
    }

    fn fill(&mut self, writes: &Writes) {
        let now = Instant::now();
        let elapsed = now - std::mem::replace(&mut self.filled, now);
        self.credit += elapsed.as_secs_f64() * self.rate.bytes_per_second();
        if now - self.period_began >= PERIOD {
            self.end_period(now, writes);
        }
        self.credit = self.credit.min(burst_bytes(self.rate));
    }

    fn end_period(&mut self, now: Instant, writes: &Writes) {
        let totals = writes.totals();
        let before = std::mem::replace(&mut self.totals_before, totals);
        let period = Period {
            length: now - std::mem::replace(&mut self.period_began, now),
            sent_bytes: std::mem::take(&mut self.sent_bytes),
            has_clients: writes.has_clients(),
            writes: totals.writes - before.writes,
            slow_writes: totals.slow_writes - before.slow_writes,
            written_bytes: totals.bytes - before.bytes,
        };
        self.rate = self.rate.after(&period);
        if period.could_be_slower() {
            // The next period ends late if the receiver pauses.
            writes.disturb_until(now + 4 * PERIOD);
        } else {
            writes.calibrate();
        }
    }
}

fn burst_bytes(rate: Rate) -> f64 {
    rate.bytes_per_second() * BURST.as_secs_f64()
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    };

    use super::*;

    const PIECE_BYTES: usize = 256 << 10;
    /// Time between two writes, and between two pieces at full speed: 250 MiB/s.
    const STEP: Duration = Duration::from_millis(1);

    /// A transfer beside a client, whose writes take the milliseconds that `latency` returns for
    /// the MiB sent in the last 100 ms.
    struct Machine {
        pace: Pace,
        pieces: Arc<AtomicU64>,
    }

    impl Machine {
        async fn with_client(
            bytes: usize,
            latency: impl Fn(u64) -> u32 + Send + 'static,
        ) -> Machine {
            let writes = Writes::default();
            let pieces = Arc::new(AtomicU64::new(0));
            let pace = Pace::new(writes.clone());
            let sent = pieces.clone();
            sleep(Duration::from_secs(1)).await;
            tokio::spawn(async move {
                loop {
                    let took = STEP * latency(sent.swap(0, Ordering::Relaxed) / 4);
                    for _ in 0..10 {
                        sleep(10 * STEP).await;
                        writes.note(Instant::now() - took, bytes);
                    }
                }
            });
            sleep(Duration::from_secs(5)).await;
            Machine { pace, pieces }
        }

        /// Sends for this many seconds. Returns MiB per second.
        async fn send_for(&mut self, seconds: u64) -> u64 {
            let began = Instant::now();
            let mut pieces = 0;
            while began.elapsed().as_secs() < seconds {
                self.pace.pass(PIECE_BYTES).await;
                self.pieces.fetch_add(1, Ordering::Relaxed);
                pieces += 1;
                sleep(STEP).await;
            }
            pieces / 4 / seconds
        }
    }

    #[tokio::test(start_paused = true)]
    async fn without_clients_nothing_waits() {
        let mut pace = Pace::new(Writes::default());
        for _ in 0..1000 {
            let began = Instant::now();
            pace.pass(64 << 20).await;
            assert_eq!(began.elapsed(), Duration::ZERO);
            sleep(STEP).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_does_not_get_used_to_the_harm_that_it_does() {
        // Each 20 MiB/s add a millisecond to four, so writes are slow from 80 MiB/s.
        let mut machine = Machine::with_client(100, |mib| 4 + mib as u32 / 2).await;
        machine.send_for(60).await;
        let rate = machine.send_for(30).await;
        assert!((40..80).contains(&rate), "{rate}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_speeds_up_again_if_it_is_not_the_cause_of_slow_writes() {
        let slow_from = Instant::now() + Duration::from_secs(7);
        let latency = move |_| if Instant::now() < slow_from { 4 } else { 40 };
        let mut machine = Machine::with_client(100, latency).await;
        let held_back = machine.send_for(10).await;
        assert!(held_back < 20, "{held_back}");
        machine.send_for(20).await;
        let rate = machine.send_for(5).await;
        assert!(rate > 200, "{rate}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_outruns_clients_that_it_slows_down() {
        // The clients write 50 MiB/s.
        let mut machine = Machine::with_client(512 << 10, |mib| 1 + 20 * mib as u32).await;
        let rate = machine.send_for(10).await;
        assert!(rate > 90, "{rate}");
    }
}
