//! Decides how fast a bulk transfer may be: as fast as it can without slowing clients down. No I/O
//! and no clock.
//!
//! One write in a hundred may be slow, which keeps the 99th percentile below the latency that
//! counts as slow ([`super::write_stats`]). After a period with more slow writes, the rate falls.
//! It is then held until the share of slow writes is back to the permitted one, because raising the
//! rate to find its limit is what makes writes slow.

use std::time::Duration;

const MIB: f64 = (1 << 20) as f64;
/// The rate with which a transfer starts while clients write, in bytes per second like all rates
/// here.
const INITIAL_RATE: f64 = 20.0 * MIB;
/// The lowest rate, so that every transfer ends. That is 30 GB an hour, and several times as much
/// before compression.
const RATE_MIN: f64 = 8.0 * MIB;
/// More than any disk or network delivers.
const UNLIMITED_RATE: f64 = 1e12;
/// A transfer may always be this many times as fast as clients write. Otherwise, its receiver might
/// never catch up.
const CATCH_UP_FACTOR: f64 = 2.0;
/// A transfer is clearly above its lowest permitted rate if it exceeds this multiple of it.
const ABOVE_FLOOR_FACTOR: f64 = 1.25;
/// The share of writes that may be slow.
const SLOW_SHARE_MAX: f64 = 0.01;
/// Factors for the rate after a period. It grows by a factor too, because machines differ by orders
/// of magnitude.
const INCREASE_FACTOR: f64 = 1.1;
const DECREASE_FACTOR: f64 = 0.7;
/// The longest time for which slow writes keep the rate from rising. They may have had another
/// cause.
const HOLD_SECONDS_MAX: f64 = 10.0;

/// What happened during a period.
#[derive(Debug, Clone, Copy)]
pub(super) struct PeriodStats {
    /// Not zero.
    pub(super) length: Duration,
    /// Bytes of the transfer.
    pub(super) sent_bytes: u64,
    /// Whether clients have written recently. It can be true in a period without writes.
    pub(super) has_clients: bool,
    pub(super) writes: u64,
    pub(super) slow_writes: u64,
    pub(super) written_bytes: u64,
}

impl PeriodStats {
    fn per_second(&self, bytes: u64) -> f64 {
        bytes as f64 / self.length.as_secs_f64()
    }

    /// The lowest permitted rate, which applies even if it slows clients down.
    fn rate_floor(&self) -> f64 {
        RATE_MIN.max(CATCH_UP_FACTOR * self.per_second(self.written_bytes))
    }

    /// Whether the transfer was clearly above the floor. If not, lowering its rate would
    /// hardly help the clients.
    pub(super) fn is_above_rate_floor(&self) -> bool {
        self.per_second(self.sent_bytes) > ABOVE_FLOOR_FACTOR * self.rate_floor()
    }
}

/// The permitted rate of one transfer.
#[derive(Debug, Clone, Copy)]
pub(super) struct TransferRate {
    bytes_per_second: f64,
    /// For how long the rate must not rise: the time without further slow writes after which their
    /// share is the permitted one again.
    hold_seconds: f64,
}

impl TransferRate {
    pub(super) fn new(has_clients: bool) -> TransferRate {
        TransferRate {
            bytes_per_second: if has_clients {
                INITIAL_RATE
            } else {
                UNLIMITED_RATE
            },
            hold_seconds: 0.0,
        }
    }

    pub(super) fn bytes_per_second(self) -> f64 {
        self.bytes_per_second
    }

    /// The rate for the period that follows `period`.
    pub(super) fn adjust(self, period: &PeriodStats) -> TransferRate {
        if !period.has_clients {
            return TransferRate::new(period.has_clients);
        }

        let slow_share = period.slow_writes as f64 / period.writes.max(1) as f64;
        // -1 without slow writes, 0 at the permitted share, and 1 at twice that share. So a period
        // with twice the permitted share is made up for by an equally long one without slow writes.
        let excess = slow_share / SLOW_SHARE_MAX - 1.0;
        let hold_seconds =
            (self.hold_seconds + excess * period.length.as_secs_f64()).clamp(0.0, HOLD_SECONDS_MAX);

        let actual_rate = period.per_second(period.sent_bytes);
        let target_rate = if excess > 0.0 && period.is_above_rate_floor() {
            self.bytes_per_second.min(actual_rate) * DECREASE_FACTOR
        } else if hold_seconds > 0.0 {
            self.bytes_per_second
        } else {
            self.bytes_per_second * INCREASE_FACTOR
        };

        // The effect of a rate that the transfer has not reached is unknown, so the permitted rate
        // must not run far ahead of the actual one.
        let ceiling = INITIAL_RATE.max(2.0 * actual_rate);
        TransferRate {
            bytes_per_second: target_rate.min(ceiling).max(period.rate_floor()),
            hold_seconds,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    const PERIOD_LENGTH: Duration = Duration::from_millis(250);
    const WRITES_PER_PERIOD: u64 = 1000;
    const WARM_UP_PERIODS: u64 = 240;
    const MEASURED_PERIODS: u64 = 960;

    /// Runs a transfer for five minutes on a machine that can send at most `rate_max`, and where
    /// `slow_writes_at` gives the slow writes per period at a rate. Returns the mean rate and the
    /// share of slow writes after the first minute.
    fn simulate_transfer(
        mut rate: TransferRate,
        rate_max: f64,
        slow_writes_at: impl Fn(f64) -> u64,
    ) -> (f64, f64) {
        let mut rate_sum = 0.0;
        let mut slow_writes = 0;
        for number in 0..WARM_UP_PERIODS + MEASURED_PERIODS {
            let actual_rate = rate.bytes_per_second().min(rate_max);
            if number >= WARM_UP_PERIODS {
                rate_sum += actual_rate;
                slow_writes += slow_writes_at(actual_rate);
            }
            rate = rate.adjust(&PeriodStats {
                length: PERIOD_LENGTH,
                sent_bytes: (actual_rate * PERIOD_LENGTH.as_secs_f64()) as u64,
                has_clients: true,
                writes: WRITES_PER_PERIOD,
                slow_writes: slow_writes_at(actual_rate),
                written_bytes: 100 * WRITES_PER_PERIOD,
            });
        }

        let mean_rate = rate_sum / MEASURED_PERIODS as f64;
        let slow_share = slow_writes as f64 / (MEASURED_PERIODS * WRITES_PER_PERIOD) as f64;
        (mean_rate, slow_share)
    }

    fn period() -> impl Strategy<Value = PeriodStats> {
        let bytes = || prop_oneof![0..1_u64 << 22, 0..1_u64 << 30];
        let slow_percent = prop_oneof![Just(0), 0..=100_u64];
        let clients = (
            prop::bool::weighted(0.9),
            0..5000_u64,
            slow_percent,
            bytes(),
        );

        (250..5000_u64, bytes(), clients).prop_map(
            |(ms, sent_bytes, (has_clients, writes, slow_percent, written_bytes))| PeriodStats {
                length: Duration::from_millis(ms),
                sent_bytes,
                has_clients,
                writes,
                slow_writes: writes * slow_percent / 100,
                written_bytes,
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn rate_never_falls_below_the_floor(periods in prop::collection::vec(period(), 1..50)) {
            let has_clients = true;
            let mut rate = TransferRate::new(has_clients);
            for period in periods {
                rate = rate.adjust(&period);
                let permitted = rate.bytes_per_second();
                prop_assert!(permitted >= RATE_MIN && permitted >= 2.0 * period.per_second(period.written_bytes));
                prop_assert_eq!(permitted >= UNLIMITED_RATE, !period.has_clients);
            }
        }

        #[test]
        fn rate_settles_below_the_limit_that_slows_writes(
            has_clients: bool,
            limit in 15.0 * MIB..2000.0 * MIB,
            // Slow writes per period, below and above `limit`. 10 are permitted.
            usual_slow_writes in 0..5_u64,
            overloaded_slow_writes in 11..400_u64,
        ) {
            let slow_writes_at = |rate| {
                if rate > limit { overloaded_slow_writes } else { usual_slow_writes }
            };
            let (mean, slow_share) =
                simulate_transfer(TransferRate::new(has_clients), 4000.0 * MIB, slow_writes_at);
            prop_assert!(mean > 0.65 * limit, "{mean}");
            // With very many slow writes, `HOLD_SECONDS_MAX` ends the hold before they are made up
            // for, so their share ends up higher.
            let slow_share_max = if overloaded_slow_writes < 200 { 0.011 } else { 0.015 };
            prop_assert!(slow_share < slow_share_max, "{slow_share}");
        }

        #[test]
        fn harmless_transfer_runs_at_full_speed(
            rate_max in MIB..4000.0 * MIB,
            usual_slow_writes in 0..10_u64,
        ) {
            let has_clients = true;
            let (mean, _) =
                simulate_transfer(TransferRate::new(has_clients), rate_max, |_| usual_slow_writes);
            prop_assert!(mean > 0.999 * rate_max, "{mean}");
        }
    }
}
