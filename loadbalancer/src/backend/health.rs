//! Decides whether a backend receives requests: a state machine driven by the results of health
//! checks and requests. Time is an argument, so tests do not have to wait.
//!
//! - **Health checks** move a backend between `Up` and `Down` after `rise` successes or `fall`
//!   failures in a row. The very first result decides at once.
//! - **Requests** eject a backend by opening its circuit breaker: at once if no connection could be
//!   made, otherwise after `eject_after` failures in a row. After a while the circuit is half open,
//!   and a single trial request finds out whether the backend has recovered.
//!
//! A backend that becomes `Up` again, or answers a request, is no longer ejected. One whose port is
//! in doubt ([`crate::check::PortOwnerCheck`]) gets no requests in any state.

use std::time::{Duration, Instant};

use kv_client::{Breaker, BreakerRules, Circuit};

/// How long a trial request to a half open backend may take before another trial is admitted.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Thresholds for changing the state of a backend.
#[derive(Debug, Clone, Copy)]
pub struct Thresholds {
    /// Successful checks in a row after which a backend is up again.
    pub rise: u32,
    /// Failed checks in a row after which it is down.
    pub fall: u32,
    /// Failed requests in a row after which it is ejected.
    pub eject_after: u32,
    /// Length of the first ejection. Each further one is twice as long as the previous one.
    pub eject_base: Duration,
    /// The longest ejection.
    pub eject_max: Duration,
}

impl Default for Thresholds {
    fn default() -> Self {
        Thresholds {
            rise: 2,
            fall: 2,
            eject_after: 5,
            eject_base: Duration::from_secs(1),
            eject_max: Duration::from_secs(30),
        }
    }
}

/// State of a backend. It decides whether the backend gets requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// Not checked yet.
    Unchecked,
    /// Gets requests.
    Up,
    /// Fails its health checks.
    Down,
    /// Passes its health checks, but requests failed: gets no requests for a while.
    Ejected,
    /// The ejection is over: gets one request at a time until one succeeds.
    #[serde(rename = "half open")]
    HalfOpen,
    /// No longer listed: finishes its requests and gets no new ones.
    Draining,
    /// A node of a different cluster than the one served: gets no requests.
    #[serde(rename = "wrong cluster")]
    WrongCluster,
}

impl State {
    /// The name in pages, logs and metrics.
    #[must_use]
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            State::Unchecked => "unchecked",
            State::Up => "up",
            State::Down => "down",
            State::Ejected => "ejected",
            State::HalfOpen => "half open",
            State::Draining => "draining",
            State::WrongCluster => "wrong cluster",
        }
    }
}

/// How a request to a backend failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// No connection could be made.
    Connect,
    /// The connection broke, no response came in time, or a service responded with status 500
    /// or 502.
    Request,
}

/// Health of one backend.
#[derive(Debug)]
pub(crate) struct Health {
    thresholds: Thresholds,
    /// The verdict of the health checks. `None` before the first one.
    is_healthy: Option<bool>,
    draining: bool,
    is_wrong_cluster: bool,
    /// The last time at which another program may have taken its port. `None` without a doubt.
    port_doubted_at: Option<Instant>,
    /// Check results in a row that contradict `is_healthy`.
    contradicting_checks: u32,
    breaker: Breaker,
    /// How the last failed request failed. `None` if none has failed yet.
    last_failure: Option<FailureKind>,
    state: State,
    state_since: Instant,
}

impl Health {
    /// Health of a backend that was discovered at `now`.
    #[must_use]
    pub(crate) fn new(thresholds: Thresholds, now: Instant) -> Self {
        Health {
            thresholds,
            is_healthy: None,
            draining: false,
            is_wrong_cluster: false,
            port_doubted_at: None,
            contradicting_checks: 0,
            breaker: Breaker::new(BreakerRules {
                failures_max: thresholds.eject_after,
                pause_min: thresholds.eject_base,
                pause_max: thresholds.eject_max,
                trial_max: TRIAL_TIMEOUT,
            }),
            last_failure: None,
            state: State::Unchecked,
            state_since: now,
        }
    }

    /// The state at `now`, and when it began.
    pub(crate) fn state(&mut self, now: Instant) -> (State, Instant) {
        if self.state == State::Ejected && self.breaker.circuit(now) == Circuit::HalfOpen {
            // It has been half open since the ejection ended, which can be long before `now`.
            let ejection_end = self.breaker.admits_from().unwrap_or(now);
            self.update_state(ejection_end);
        }
        (self.state, self.state_since)
    }

    /// The circuit at `now`. Failed requests open it regardless of the health checks.
    #[must_use]
    pub(crate) fn circuit(&self, now: Instant) -> Circuit {
        self.breaker.circuit(now)
    }

    /// When an ejected or half open backend may get its next request. `None` if the circuit is
    /// closed.
    #[must_use]
    pub(crate) fn next_admission_at(&self) -> Option<Instant> {
        self.breaker.admits_from()
    }

    /// Whether it may get a request at `now`. In a half open circuit, this is the trial.
    pub(crate) fn try_pass_circuit(&mut self, now: Instant) -> bool {
        self.breaker.admits(now)
    }

    /// Records the result of a health check. Returns whether it changed the state.
    pub(crate) fn record_check(&mut self, passed: bool, now: Instant) -> bool {
        let threshold = if passed {
            self.thresholds.rise
        } else {
            self.thresholds.fall
        };
        match self.is_healthy {
            Some(current) if current == passed => self.contradicting_checks = 0,
            Some(_) if self.contradicting_checks + 1 < threshold => self.contradicting_checks += 1,
            // This is the first check, or the one that reaches the threshold.
            previous => {
                self.contradicting_checks = 0;
                self.is_healthy = Some(passed);
                // Going from `Down` to `Up` ends an ejection.
                if passed && previous.is_some() {
                    self.breaker.succeeded();
                }
            }
        }

        // A check proves that connections work again, but says nothing about failed requests.
        if passed && self.last_failure == Some(FailureKind::Connect) {
            self.breaker.succeeded();
        }
        self.update_state(now)
    }

    /// Records that a request has ended, with or without an outcome, so that a half open circuit
    /// can admit the next trial.
    pub(crate) fn record_request_end(&mut self) {
        self.breaker.trial_ended();
    }

    /// Records that a request was answered. Returns whether this changed the state.
    pub(crate) fn record_success(&mut self, now: Instant) -> bool {
        self.breaker.succeeded();
        self.update_state(now)
    }

    /// Records a failed request. Returns whether it changed the state.
    pub(crate) fn record_failure(&mut self, failure: FailureKind, now: Instant) -> bool {
        self.last_failure = Some(failure);
        match failure {
            FailureKind::Connect => self.breaker.open(now),
            FailureKind::Request => self.breaker.failed(now),
        }
        self.update_state(now)
    }

    /// Whether it fails its health checks, even if it is shown as draining.
    #[must_use]
    pub(crate) fn fails_checks(&self) -> bool {
        self.is_healthy == Some(false)
    }

    /// Whether the backend may be tried if none is usable. Most may, because health checks can be
    /// wrong, and failed requests may concern only some pages.
    ///
    /// The exception is a service that was ejected for refusing connections: its clients should
    /// fail at once. A storage node is tried even then, because it may be the only one that works.
    #[must_use]
    pub(crate) fn is_last_resort(&self, is_service: bool) -> bool {
        match self.state {
            _ if self.port_doubted_at.is_some() => false,
            State::Draining | State::WrongCluster => false,
            State::Ejected | State::HalfOpen => {
                !is_service || self.last_failure == Some(FailureKind::Request)
            }
            State::Unchecked | State::Down | State::Up => true,
        }
    }

    /// Sets whether it is draining. Returns whether this changed the state.
    pub(crate) fn set_draining(&mut self, draining: bool, now: Instant) -> bool {
        self.draining = draining;
        self.update_state(now)
    }

    /// Sets whether it belongs to another cluster. Returns whether this changed the state.
    pub(crate) fn set_wrong_cluster(&mut self, is_wrong_cluster: bool, now: Instant) -> bool {
        if self.is_wrong_cluster == is_wrong_cluster {
            return false;
        }
        self.is_wrong_cluster = is_wrong_cluster;
        self.update_state(now)
    }

    #[must_use]
    pub(crate) fn port_doubted_at(&self) -> Option<Instant> {
        self.port_doubted_at
    }

    /// Puts its port in doubt as of `time`. Returns whether this changed the state.
    pub(crate) fn doubt_port(&mut self, time: Instant, now: Instant) -> bool {
        self.port_doubted_at = self.port_doubted_at.max(Some(time));
        self.update_state(now)
    }

    /// Ends the doubts up to `time`. Returns whether this changed the state.
    pub(crate) fn confirm_port(&mut self, time: Instant, now: Instant) -> bool {
        self.port_doubted_at
            .take_if(|doubted_at| *doubted_at <= time);
        self.update_state(now)
    }

    /// Recomputes the state. Returns whether it has changed.
    fn update_state(&mut self, now: Instant) -> bool {
        let state = match self.is_healthy {
            _ if self.draining => State::Draining,
            _ if self.is_wrong_cluster => State::WrongCluster,
            Some(false) => State::Down,
            None => State::Unchecked,
            Some(true) => match self.breaker.circuit(now) {
                Circuit::Closed if self.port_doubted_at.is_some() => State::Down,
                Circuit::Closed => State::Up,
                Circuit::Open => State::Ejected,
                Circuit::HalfOpen => State::HalfOpen,
            },
        };

        let changed = state != self.state;
        if changed {
            self.state = state;
            self.state_since = now;
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSED: bool = true;
    const FAILED: bool = false;

    fn after_ms(start: Instant, ms: u64) -> Instant {
        start + Duration::from_millis(ms)
    }

    fn state_at(health: &mut Health, now: Instant) -> State {
        let (state, _since) = health.state(now);
        state
    }

    fn healthy_since(start: Instant) -> Health {
        let mut health = Health::new(Thresholds::default(), start);
        health.record_check(PASSED, start);
        health
    }

    #[test]
    fn first_check_sets_the_state_and_changes_need_consecutive_results() {
        let start = Instant::now();
        let mut health = Health::new(Thresholds::default(), start);
        assert_eq!(state_at(&mut health, start), State::Unchecked);
        assert!(health.record_check(PASSED, start));
        assert_eq!(state_at(&mut health, start), State::Up);

        assert!(!health.record_check(FAILED, after_ms(start, 500)));
        assert!(!health.record_check(PASSED, after_ms(start, 1000)));
        assert!(!health.record_check(FAILED, after_ms(start, 1500)));
        assert!(health.record_check(FAILED, after_ms(start, 2000)));
        assert_eq!(
            health.state(after_ms(start, 2000)),
            (State::Down, after_ms(start, 2000))
        );

        assert!(!health.record_check(PASSED, after_ms(start, 2500)));
        assert!(health.record_check(PASSED, after_ms(start, 3000)));
        assert_eq!(state_at(&mut health, after_ms(start, 3000)), State::Up);
    }

    #[test]
    fn trial_request_ends_or_renews_an_ejection() {
        let start = Instant::now();
        for (recovered, state) in [(true, State::Up), (false, State::Ejected)] {
            let mut health = healthy_since(start);
            health.record_failure(FailureKind::Connect, start);
            assert_eq!(state_at(&mut health, start), State::Ejected);
            assert!(!health.try_pass_circuit(after_ms(start, 999)));

            assert_eq!(
                health.state(after_ms(start, 1500)),
                (State::HalfOpen, after_ms(start, 1000))
            );
            assert!(health.try_pass_circuit(after_ms(start, 1500)));
            assert!(
                !health.try_pass_circuit(after_ms(start, 1500)),
                "one at a time"
            );

            if recovered {
                health.record_success(after_ms(start, 1600))
            } else {
                health.record_failure(FailureKind::Request, after_ms(start, 1600))
            };
            assert_eq!(state_at(&mut health, after_ms(start, 1600)), state);
        }
    }

    #[test]
    fn successful_check_ends_only_ejections_for_connect_failures() {
        let start = Instant::now();
        for (failure, state) in [
            (FailureKind::Connect, State::Up),
            (FailureKind::Request, State::Ejected),
        ] {
            let mut health = healthy_since(start);
            // By default, five failures in a row eject a backend.
            for _ in 0..5 {
                health.record_failure(failure, start);
            }

            health.record_check(PASSED, after_ms(start, 500));
            assert_eq!(
                state_at(&mut health, after_ms(start, 500)),
                state,
                "{failure:?}"
            );
        }
    }

    #[test]
    fn only_consecutive_failures_eject() {
        let start = Instant::now();
        let mut health = healthy_since(start);
        for _ in 0..4 {
            assert!(!health.record_failure(FailureKind::Request, start));
        }

        health.record_success(start);
        for _ in 0..4 {
            assert!(!health.record_failure(FailureKind::Request, start));
        }

        assert!(health.record_failure(FailureKind::Request, start));
        assert_eq!(state_at(&mut health, start), State::Ejected);
    }

    #[test]
    fn successful_request_or_recovered_checks_end_an_ejection() {
        let start = Instant::now();
        let mut health = healthy_since(start);
        health.record_failure(FailureKind::Connect, start);
        assert!(health.record_success(start));
        assert_eq!(state_at(&mut health, start), State::Up);

        health.record_failure(FailureKind::Connect, start);
        health.record_check(FAILED, start);
        health.record_check(FAILED, start);
        assert_eq!(state_at(&mut health, start), State::Down);
        health.record_check(PASSED, start);
        assert!(health.record_check(PASSED, start));
        assert_eq!(state_at(&mut health, start), State::Up);
    }

    #[test]
    fn another_cluster_outweighs_successful_checks() {
        let start = Instant::now();
        let mut health = Health::new(Thresholds::default(), start);
        assert!(health.set_wrong_cluster(true, start));
        assert!(!health.record_check(PASSED, start));
        assert_eq!(state_at(&mut health, start), State::WrongCluster);

        assert!(!health.set_wrong_cluster(true, start));
        assert!(health.set_wrong_cluster(false, start));
        assert_eq!(state_at(&mut health, start), State::Up);
    }

    #[test]
    fn draining_outweighs_all_other_states() {
        let start = Instant::now();
        let mut health = healthy_since(start);
        assert!(health.set_draining(true, start));
        health.record_failure(FailureKind::Connect, start);
        assert_eq!(state_at(&mut health, start), State::Draining);

        health.record_success(start);
        assert!(health.set_draining(false, start));
        assert_eq!(state_at(&mut health, start), State::Up);
    }
}
