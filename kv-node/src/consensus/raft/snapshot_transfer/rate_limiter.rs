//! Throttles a bulk transfer to the rate that [`super::rate`] permits, with a token bucket.
//!
//! The rate falls when client writes become slow compared with their usual latency, the *baseline*.
//! The baseline is measured only while transfers run near their minimum rate, the *floor*, so that
//! it excludes the delay that they cause.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{
    rate::{PeriodStats, TransferRate},
    write_stats::{WriteStats, WriteTotals},
};

/// How often the rate is adjusted.
const ADJUST_INTERVAL: Duration = Duration::from_millis(250);
/// Burst size of the token bucket, as a duration at the permitted rate. It exceeds the usual timer
/// delay.
const BURST: Duration = Duration::from_millis(20);

/// The rate limiter of one stream.
pub(crate) struct RateLimiter {
    write_stats: WriteStats,
    /// `None` until the first bytes pass.
    bucket: Option<TokenBucket>,
}

/// A token bucket, and what has happened since its rate was set.
struct TokenBucket {
    rate: TransferRate,
    /// Bytes that may be sent. It turns negative when `acquire` takes more than is available: the
    /// next call waits instead, so that a single large entry is not delayed.
    credit_bytes: f64,
    refilled_at: Instant,
    period_start: Instant,
    totals_at_period_start: WriteTotals,
    sent_bytes: u64,
}

impl RateLimiter {
    /// Creates a rate limiter that slows its stream down when `write_stats` reports slow writes.
    pub(crate) fn new(write_stats: WriteStats) -> RateLimiter {
        RateLimiter {
            write_stats,
            bucket: None,
        }
    }

    /// Waits until this many more bytes may be sent.
    pub(crate) async fn acquire(&mut self, bytes: usize) {
        let bucket = self
            .bucket
            .get_or_insert_with(|| TokenBucket::new(&self.write_stats));
        loop {
            bucket.refill(&self.write_stats);
            if bucket.credit_bytes >= 0.0 {
                break;
            }
            let wait =
                Duration::from_secs_f64(-bucket.credit_bytes / bucket.rate.bytes_per_second());
            // Timers count in milliseconds, and the rate may change meanwhile.
            sleep(wait.clamp(Duration::from_millis(1), ADJUST_INTERVAL)).await;
        }

        bucket.credit_bytes -= bytes as f64;
        bucket.sent_bytes += bytes as u64;
    }
}

impl TokenBucket {
    fn new(write_stats: &WriteStats) -> TokenBucket {
        write_stats.update_slow_threshold();
        let now = Instant::now();
        let rate = TransferRate::new(write_stats.has_recent_writes());
        TokenBucket {
            rate,
            credit_bytes: burst_bytes(rate),
            refilled_at: now,
            period_start: now,
            totals_at_period_start: write_stats.totals(),
            sent_bytes: 0,
        }
    }

    /// Adds the credit for the time since the last call, and adjusts the rate if a period is over.
    fn refill(&mut self, write_stats: &WriteStats) {
        let now = Instant::now();
        let elapsed = now - std::mem::replace(&mut self.refilled_at, now);
        self.credit_bytes += elapsed.as_secs_f64() * self.rate.bytes_per_second();
        if now - self.period_start >= ADJUST_INTERVAL {
            self.end_period(now, write_stats);
        }
        self.credit_bytes = self.credit_bytes.min(burst_bytes(self.rate));
    }

    fn end_period(&mut self, now: Instant, write_stats: &WriteStats) {
        let totals = write_stats.totals();
        let before = std::mem::replace(&mut self.totals_at_period_start, totals);
        let period = PeriodStats {
            length: now - std::mem::replace(&mut self.period_start, now),
            sent_bytes: std::mem::take(&mut self.sent_bytes),
            has_clients: write_stats.has_recent_writes(),
            writes: totals.writes - before.writes,
            slow_writes: totals.slow_writes - before.slow_writes,
            written_bytes: totals.bytes - before.bytes,
        };

        self.rate = self.rate.adjust(&period);
        if period.is_above_rate_floor() {
            // Keep the writes of the next period out of the baseline. The pause lasts several
            // intervals, because that period ends late if the receiver stops reading.
            write_stats.pause_baseline_until(now + 4 * ADJUST_INTERVAL);
        } else {
            write_stats.update_slow_threshold();
        }
    }
}

fn burst_bytes(rate: TransferRate) -> f64 {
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
    const PIECES_PER_MIB: u64 = 4;
    const SMALL_WRITE_BYTES: usize = 100;
    /// The unit of write latencies, and the time between two pieces at full speed: 250 MiB/s.
    const STEP: Duration = Duration::from_millis(1);

    /// A transfer that competes with a simulated client.
    struct Fixture {
        limiter: RateLimiter,
        /// The pieces sent since the client last computed its latency.
        pieces: Arc<AtomicU64>,
    }

    impl Fixture {
        /// Starts a client that writes `bytes` every 10 ms, and lets it establish a baseline.
        /// `latency` maps the MiB transferred in the last 100 ms to the milliseconds per write.
        async fn with_client(
            bytes: usize,
            latency: impl Fn(u64) -> u32 + Send + 'static,
        ) -> Fixture {
            let write_stats = WriteStats::default();
            let pieces = Arc::new(AtomicU64::new(0));
            let limiter = RateLimiter::new(write_stats.clone());
            let sent = pieces.clone();

            sleep(Duration::from_secs(1)).await;
            tokio::spawn(async move {
                loop {
                    let recent_mib = sent.swap(0, Ordering::Relaxed) / PIECES_PER_MIB;
                    let write_latency = STEP * latency(recent_mib);
                    for _ in 0..10 {
                        sleep(10 * STEP).await;
                        write_stats.record_write(Instant::now() - write_latency, bytes);
                    }
                }
            });

            sleep(Duration::from_secs(5)).await;
            Fixture { limiter, pieces }
        }

        /// Sends for this many seconds. Returns MiB per second.
        async fn send_for(&mut self, seconds: u64) -> u64 {
            let started_at = Instant::now();
            let mut pieces = 0;
            while started_at.elapsed().as_secs() < seconds {
                self.limiter.acquire(PIECE_BYTES).await;
                self.pieces.fetch_add(1, Ordering::Relaxed);
                pieces += 1;
                sleep(STEP).await;
            }
            pieces / PIECES_PER_MIB / seconds
        }
    }

    #[tokio::test(start_paused = true)]
    async fn transfer_is_not_throttled_without_clients() {
        let mut limiter = RateLimiter::new(WriteStats::default());
        for _ in 0..1000 {
            let started_at = Instant::now();
            limiter.acquire(64 << 20).await;
            assert_eq!(started_at.elapsed(), Duration::ZERO);
            sleep(STEP).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn latency_caused_by_a_transfer_does_not_raise_the_baseline() {
        // A write takes 4 ms, plus 1 ms for each 20 MiB/s of the transfer. From 80 MiB/s, it takes
        // about twice the baseline, which counts as slow.
        let mut fixture = Fixture::with_client(SMALL_WRITE_BYTES, |mib| 4 + mib as u32 / 2).await;
        fixture.send_for(60).await;
        let rate = fixture.send_for(30).await;
        assert!((40..80).contains(&rate), "{rate}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_speeds_up_again_if_it_is_not_the_cause_of_slow_writes() {
        // Writes become slow one second into the transfer, whatever its rate.
        let slow_from = Instant::now() + Duration::from_secs(7);
        let latency = move |_| if Instant::now() < slow_from { 4 } else { 40 };
        let mut fixture = Fixture::with_client(SMALL_WRITE_BYTES, latency).await;

        let throttled_rate = fixture.send_for(10).await;
        assert!(throttled_rate < 20, "{throttled_rate}");

        fixture.send_for(20).await;
        let rate = fixture.send_for(5).await;
        assert!(rate > 200, "{rate}");
    }

    #[tokio::test(start_paused = true)]
    async fn transfer_stays_faster_than_client_writes() {
        // The clients write 50 MiB/s.
        let mut fixture = Fixture::with_client(512 << 10, |mib| 1 + 20 * mib as u32).await;
        let rate = fixture.send_for(10).await;
        assert!(rate > 90, "{rate}");
    }
}
