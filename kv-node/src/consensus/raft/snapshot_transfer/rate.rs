//! Decides how fast a bulk transfer may be: as fast as it can without slowing clients down. No I/O
//! and no clock.
//!
//! One write in a hundred may be slow, which keeps the 99th percentile below the latency that
//! counts as slow ([`super::writes`]). After a period with more, the rate falls. It rises again
//! only once enough time has passed to make up for them, because probing for the limit is what
//! makes writes slow.

use std::time::Duration;

const MIB: f64 = (1 << 20) as f64;
/// The rate with which a transfer starts while clients write, in bytes per second like all rates
/// here.
const INITIAL: f64 = 20.0 * MIB;
/// The lowest rate, so that every transfer ends. That is 30 GB an hour, and several times as much
/// before compression.
const LOWEST: f64 = 8.0 * MIB;
/// More than any disk or network delivers.
const UNLIMITED: f64 = 1e12;
/// A transfer may always be this many times as fast as clients write. Otherwise, its receiver might
/// never catch up.
const OUTRUN: f64 = 2.0;
/// The share of writes that may be slow.
const SLOW_SHARE: f64 = 0.01;
/// Factors for the rate after a period. It grows by a factor too, because machines differ by orders
/// of magnitude.
const INCREASE: f64 = 1.1;
const DECREASE: f64 = 0.7;
/// The longest time for which slow writes keep the rate from rising. They may have had another
/// cause.
const HOLD_MAX_S: f64 = 10.0;

/// What happened during a period.
#[derive(Debug, Clone, Copy)]
pub(super) struct Period {
    /// Not zero.
    pub(super) length: Duration,
    /// Bytes of the transfer.
    pub(super) sent_bytes: u64,
    /// Whether clients have written lately, if not in this period.
    pub(super) has_clients: bool,
    pub(super) writes: u64,
    pub(super) slow_writes: u64,
    pub(super) written_bytes: u64,
}

impl Period {
    fn per_second(&self, bytes: u64) -> f64 {
        bytes as f64 / self.length.as_secs_f64()
    }

    /// The rate that is granted whatever it does to clients.
    fn floor(&self) -> f64 {
        LOWEST.max(OUTRUN * self.per_second(self.written_bytes))
    }

    /// Whether the transfer was clearly above the floor. If not, it has nothing to give up for the
    /// clients.
    pub(super) fn could_be_slower(&self) -> bool {
        self.per_second(self.sent_bytes) > 1.25 * self.floor()
    }
}

/// The permitted rate of one transfer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rate {
    bytes_per_second: f64,
    /// How long it takes, without further slow writes, until their share is the permitted one
    /// again.
    hold_s: f64,
}

impl Rate {
    pub(super) fn new(has_clients: bool) -> Rate {
        Rate {
            bytes_per_second: if has_clients { INITIAL } else { UNLIMITED },
            hold_s: 0.0,
        }
    }

    pub(super) fn bytes_per_second(self) -> f64 {
        self.bytes_per_second
    }

    /// The rate for the period that follows `period`.
    pub(super) fn after(self, period: &Period) -> Rate {
        if !period.has_clients {
            return Rate::new(false);
        }
        let excess = period.slow_writes as f64 / period.writes.max(1) as f64 / SLOW_SHARE - 1.0;
        let hold_s = (self.hold_s + excess * period.length.as_secs_f64()).clamp(0.0, HOLD_MAX_S);
        let sent = period.per_second(period.sent_bytes);
        let wanted = if excess > 0.0 && period.could_be_slower() {
            self.bytes_per_second.min(sent) * DECREASE
        } else if hold_s > 0.0 {
            self.bytes_per_second
        } else {
            self.bytes_per_second * INCREASE
        };
        // Nothing is known about a rate that the transfer has not reached.
        let ceiling = INITIAL.max(2.0 * sent);
        Rate {
            bytes_per_second: wanted.min(ceiling).max(period.floor()),
            hold_s,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    const LENGTH: Duration = Duration::from_millis(250);
    const WRITES: u64 = 1000;

    /// Runs a transfer for five minutes on a machine where `slow` of the writes are slow at a rate.
    /// Returns the mean rate and the share of slow writes after the first minute.
    fn settled(mut rate: Rate, fastest: f64, slow: impl Fn(f64) -> u64) -> (f64, f64) {
        let mut rates = 0.0;
        let mut slow_writes = 0;
        for number in 0..1200 {
            let sent = rate.bytes_per_second().min(fastest);
            if number >= 240 {
                rates += sent;
                slow_writes += slow(sent);
            }
            rate = rate.after(&Period {
                length: LENGTH,
                sent_bytes: (sent * LENGTH.as_secs_f64()) as u64,
                has_clients: true,
                writes: WRITES,
                slow_writes: slow(sent),
                written_bytes: 100 * WRITES,
            });
        }
        (rates / 960.0, slow_writes as f64 / (960 * WRITES) as f64)
    }

    fn period() -> impl Strategy<Value = Period> {
        let bytes = || prop_oneof![0..1_u64 << 22, 0..1_u64 << 30];
        let slow_percent = prop_oneof![Just(0), 0..=100_u64];
        let clients = (
            prop::bool::weighted(0.9),
            0..5000_u64,
            slow_percent,
            bytes(),
        );
        (250..5000_u64, bytes(), clients).prop_map(
            |(ms, sent_bytes, (has_clients, writes, slow_percent, written_bytes))| Period {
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
        fn a_transfer_always_ends_and_outruns_the_clients(periods in prop::collection::vec(period(), 1..50)) {
            let mut rate = Rate::new(true);
            for period in periods {
                rate = rate.after(&period);
                let permitted = rate.bytes_per_second();
                prop_assert!(permitted >= LOWEST && permitted >= 2.0 * period.per_second(period.written_bytes));
                prop_assert_eq!(permitted >= UNLIMITED, !period.has_clients);
            }
        }

        #[test]
        fn the_rate_settles_below_the_one_that_hurts(
            has_clients: bool, limit in 15.0 * MIB..2000.0 * MIB, usual in 0..5_u64, hurt in 11..400_u64,
        ) {
            let slow = |sent| if sent > limit { hurt } else { usual };
            let (mean, slow_share) = settled(Rate::new(has_clients), 4000.0 * MIB, slow);
            prop_assert!(mean > 0.65 * limit, "{mean}");
            // Stalls of nearly half a period are only made up for in part.
            prop_assert!(slow_share < if hurt < 200 { 0.011 } else { 0.015 }, "{slow_share}");
        }

        #[test]
        fn a_transfer_that_hurts_nobody_runs_at_full_speed(fastest in MIB..4000.0 * MIB, usual in 0..10_u64) {
            let (mean, _) = settled(Rate::new(true), fastest, |_| usual);
            prop_assert!(mean > 0.999 * fastest, "{mean}");
        }
    }
}
