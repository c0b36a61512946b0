//! A circuit breaker: stops calls to a server that fails, and finds out when it has recovered.

use std::time::{Duration, Instant};

/// If a closed circuit opens more than this long after the end of its last pause, it starts again
/// with the shortest pause.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(30);

/// Decides whether a server may be called.
///
/// The circuit opens after several failures in a row. While it is open, callers fail at once
/// instead of waiting for a timeout, and the server is left alone. After a pause the circuit is
/// half open: a single call is let through as a trial. Its success closes the circuit, and its
/// failure starts a pause that is twice as long.
///
/// Time is an argument, so that tests do not have to wait.
///
/// ```
/// use quorate_client::{Breaker, BreakerRules, Circuit};
/// use std::time::{Duration, Instant};
///
/// let mut breaker = Breaker::new(BreakerRules::default());
/// let start = Instant::now();
/// for _ in 0..5 {
///     assert!(breaker.admits(start));
///     breaker.failed(start);
/// }
/// assert_eq!(breaker.circuit(start), Circuit::Open);
/// let later = start + Duration::from_secs(1);
/// assert!(breaker.admits(later), "a trial");
/// assert!(!breaker.admits(later), "one at a time");
/// breaker.succeeded();
/// assert_eq!(breaker.circuit(later), Circuit::Closed);
/// ```
#[derive(Clone, Debug)]
pub struct Breaker {
    rules: BreakerRules,
    consecutive_failures: u32,
    /// How often the circuit has opened without a long recovery in between.
    backoff_exponent: u32,
    /// End of the current or of the last pause.
    pause_until: Option<Instant>,
    is_closed: bool,
    /// Set while a trial call is running. After this time another trial may start, in case the
    /// outcome of the first is never reported.
    trial_deadline: Option<Instant>,
}

/// The thresholds and timeouts of a [`Breaker`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BreakerRules {
    /// Failures in a row that open the circuit.
    pub failures_max: u32,
    /// Length of the first pause. It doubles each time.
    pub pause_min: Duration,
    /// The longest pause.
    pub pause_max: Duration,
    /// The longest that a trial blocks another one.
    pub trial_max: Duration,
}

impl Default for BreakerRules {
    fn default() -> BreakerRules {
        BreakerRules {
            failures_max: 5,
            pause_min: Duration::from_secs(1),
            pause_max: Duration::from_secs(30),
            trial_max: Duration::from_secs(5),
        }
    }
}

/// The state of a [`Breaker`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Circuit {
    /// Calls are made.
    Closed,
    /// No calls are made.
    Open,
    /// One call at a time is made, to see whether the server has recovered.
    HalfOpen,
}

impl Breaker {
    /// A breaker with a closed circuit.
    pub fn new(rules: BreakerRules) -> Breaker {
        Breaker {
            rules,
            consecutive_failures: 0,
            backoff_exponent: 0,
            pause_until: None,
            is_closed: true,
            trial_deadline: None,
        }
    }

    /// The state at `now`.
    pub fn circuit(&self, now: Instant) -> Circuit {
        match self.pause_until {
            _ if self.is_closed => Circuit::Closed,
            Some(until) if now < until => Circuit::Open,
            _ => Circuit::HalfOpen,
        }
    }

    /// Whether the server may be called at `now`. Report the outcome: a half-open circuit waits for
    /// it.
    pub fn admits(&mut self, now: Instant) -> bool {
        match self.circuit(now) {
            Circuit::Closed => true,
            Circuit::Open => false,
            Circuit::HalfOpen if self.trial_deadline.is_some_and(|until| now < until) => false,
            Circuit::HalfOpen => {
                self.trial_deadline = Some(now + self.rules.trial_max);
                true
            }
        }
    }

    /// The earliest time at which [`Breaker::admits`] may return true, or `None` if the circuit
    /// is closed.
    pub fn admits_from(&self) -> Option<Instant> {
        if self.is_closed {
            None
        } else {
            self.trial_deadline.or(self.pause_until)
        }
    }

    /// Records that a call has ended. Only needed for calls without an outcome, such as
    /// cancelled ones: in a half-open circuit, the next trial can start.
    pub fn trial_ended(&mut self) {
        self.trial_deadline = None;
    }

    /// Records a successful call.
    pub fn succeeded(&mut self) {
        self.consecutive_failures = 0;
        self.is_closed = true;
        self.trial_deadline = None;
    }

    /// Records a failed call.
    pub fn failed(&mut self, now: Instant) {
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
        if self.consecutive_failures >= self.rules.failures_max
            || self.circuit(now) == Circuit::HalfOpen
        {
            self.open(now);
        }
    }

    /// Opens the circuit without waiting for more failures.
    pub fn open(&mut self, now: Instant) {
        // Failures of calls that began before the circuit opened must not extend the pause.
        if self.circuit(now) == Circuit::Open {
            return;
        }

        let is_last_pause_long_ago = self
            .pause_until
            .is_some_and(|until| now.saturating_duration_since(until) > BACKOFF_RESET_AFTER);
        if self.is_closed && is_last_pause_long_ago {
            self.backoff_exponent = 0;
        }

        let factor = 2u32.saturating_pow(self.backoff_exponent);
        let pause = self
            .rules
            .pause_min
            .saturating_mul(factor)
            .min(self.rules.pause_max);

        self.backoff_exponent = self.backoff_exponent.saturating_add(1);
        self.consecutive_failures = 0;
        self.pause_until = Some(now + pause);
        self.is_closed = false;
        self.trial_deadline = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plus_ms(start: Instant, ms: u64) -> Instant {
        start + Duration::from_millis(ms)
    }

    #[test]
    fn only_consecutive_failures_open_the_circuit() {
        let mut breaker = Breaker::new(BreakerRules::default());
        let start = Instant::now();

        for _ in 0..3 {
            for _ in 0..4 {
                breaker.failed(start);
            }
            assert!(breaker.admits(start));
            breaker.succeeded();
        }
    }

    #[test]
    fn pauses_double_until_the_server_has_recovered_for_a_while() {
        let mut breaker = Breaker::new(BreakerRules::default());
        let mut now = Instant::now();
        breaker.open(now);

        let mut pauses = Vec::new();
        for _ in 0..7 {
            let until = breaker.admits_from().unwrap();
            pauses.push((until - now).as_secs());
            assert!(!breaker.admits(plus_ms(now, 999)));
            now = until;
            assert!(breaker.admits(now));
            breaker.failed(now);
        }
        assert_eq!(pauses, [1, 2, 4, 8, 16, 30, 30]);

        breaker.succeeded();
        // One second more than the last pause and `BACKOFF_RESET_AFTER` together.
        now += Duration::from_secs(61);
        breaker.open(now);
        assert_eq!(breaker.admits_from(), Some(plus_ms(now, 1000)));
    }

    #[test]
    fn late_failures_do_not_lengthen_a_pause() {
        let mut breaker = Breaker::new(BreakerRules::default());
        let start = Instant::now();
        breaker.open(start);

        for ms in 0..20 {
            breaker.failed(plus_ms(start, ms));
        }

        assert_eq!(breaker.admits_from(), Some(plus_ms(start, 1000)));
    }

    #[test]
    fn a_trial_without_an_outcome_does_not_block_the_next_one_for_ever() {
        let mut breaker = Breaker::new(BreakerRules::default());
        let start = Instant::now();
        breaker.open(start);

        // The first trial starts after the pause of 1 s, and blocks the next one for 5 s.
        assert!(breaker.admits(plus_ms(start, 1000)));
        assert!(!breaker.admits(plus_ms(start, 5999)));
        assert!(breaker.admits(plus_ms(start, 6000)));

        breaker.trial_ended();
        assert!(breaker.admits(plus_ms(start, 6000)));
    }
}
