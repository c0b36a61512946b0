//! Decides whether a backend receives requests: a state machine driven by the results of health
//! checks and requests. Time is an argument, so tests do not have to wait.
//!
//! - **Health checks** move a backend between `Up` and `Down` after `rise` successes or `fall`
//!   failures in a row. The very first result decides at once.
//! - **Requests** eject a backend by opening its circuit breaker: at once if no connection could be
//!   made, otherwise after `eject_after` failures in a row. After a while the circuit is half open,
//!   and a single request finds out whether the backend has recovered.
//!
//! A backend that becomes `Up` again, or answers a request, is no longer ejected.

use std::time::{Duration, Instant};

use kv_client::{Breaker, BreakerRules, Circuit};

/// The longest that one request keeps others from finding out whether a backend has recovered.
const TRIAL_MAX: Duration = Duration::from_secs(1);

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
    checked: Option<bool>,
    draining: bool,
    foreign: bool,
    /// Check results in a row that contradict `checked`.
    contrary: u32,
    breaker: Breaker,
    /// The last failed request.
    failure: Option<FailureKind>,
    shown: State,
    since: Instant,
}

impl Health {
    /// Health of a backend that was discovered at `now`.
    #[must_use]
    pub(crate) fn new(thresholds: Thresholds, now: Instant) -> Self {
        Health {
            thresholds,
            checked: None,
            draining: false,
            foreign: false,
            contrary: 0,
            breaker: Breaker::new(BreakerRules {
                failures_max: thresholds.eject_after,
                pause_min: thresholds.eject_base,
                pause_max: thresholds.eject_max,
                trial_max: TRIAL_MAX,
            }),
            failure: None,
            shown: State::Unchecked,
            since: now,
        }
    }

    /// The state at `now`, and when it began.
    pub(crate) fn state(&mut self, now: Instant) -> (State, Instant) {
        if self.shown == State::Ejected && self.breaker.circuit(now) == Circuit::HalfOpen {
            self.show(self.breaker.admits_from().unwrap_or(now));
        }
        (self.shown, self.since)
    }

    /// The circuit at `now`. Requests open it whatever the checks say.
    #[must_use]
    pub(crate) fn circuit(&self, now: Instant) -> Circuit {
        self.breaker.circuit(now)
    }

    /// When an ejected or half open backend may get its next request.
    #[must_use]
    pub(crate) fn admits_from(&self) -> Option<Instant> {
        self.breaker.admits_from()
    }

    /// Whether it may get a request at `now`. In a half open circuit, this is the trial.
    pub(crate) fn admits(&mut self, now: Instant) -> bool {
        self.breaker.admits(now)
    }

    /// Records the result of a health check. Returns whether it changed the state.
    pub(crate) fn checked(&mut self, good: bool, now: Instant) -> bool {
        let needed = if good {
            self.thresholds.rise
        } else {
            self.thresholds.fall
        };
        match self.checked {
            Some(current) if current == good => self.contrary = 0,
            Some(_) if self.contrary + 1 < needed => self.contrary += 1,
            before => {
                self.contrary = 0;
                self.checked = Some(good);
                if good && before.is_some() {
                    self.breaker.succeeded();
                }
            }
        }
        // A check proves that connections work again, but says nothing about failed requests.
        if good && self.failure == Some(FailureKind::Connect) {
            self.breaker.succeeded();
        }
        self.show(now)
    }

    /// Records that a request has ended, with or without an outcome.
    pub(crate) fn ended(&mut self) {
        self.breaker.trial_ended();
    }

    /// Records that a request was answered. Returns whether this changed the state.
    pub(crate) fn succeeded(&mut self, now: Instant) -> bool {
        self.breaker.succeeded();
        self.show(now)
    }

    /// Records a failed request. Returns whether it changed the state.
    pub(crate) fn failed(&mut self, failure: FailureKind, now: Instant) -> bool {
        self.failure = Some(failure);
        match failure {
            FailureKind::Connect => self.breaker.open(now),
            FailureKind::Request => self.breaker.failed(now),
        }
        self.show(now)
    }

    /// Whether it fails its health checks, even if it is shown as draining.
    #[must_use]
    pub(crate) fn fails_checks(&self) -> bool {
        self.checked == Some(false)
    }

    /// Whether it can be tried if no backend is usable. Health checks can be wrong, and failed
    /// requests may concern only some pages, so such backends are tried. A service that accepts no
    /// connections is left alone, so that its clients fail at once. Storage nodes are tried in any
    /// case: the only one that works may have had a bad moment.
    #[must_use]
    pub(crate) fn is_last_resort(&self, is_service: bool) -> bool {
        match self.shown {
            State::Draining | State::WrongCluster => false,
            State::Ejected | State::HalfOpen => {
                !is_service || self.failure == Some(FailureKind::Request)
            }
            State::Unchecked | State::Down | State::Up => true,
        }
    }

    /// Sets whether it is draining. Returns whether this changed the state.
    pub(crate) fn set_draining(&mut self, draining: bool, now: Instant) -> bool {
        self.draining = draining;
        self.show(now)
    }

    /// Sets whether it belongs to another cluster. Returns whether this changed the state.
    pub(crate) fn set_foreign(&mut self, foreign: bool, now: Instant) -> bool {
        if self.foreign == foreign {
            return false;
        }
        self.foreign = foreign;
        self.show(now)
    }

    fn show(&mut self, now: Instant) -> bool {
        let state = match self.checked {
            _ if self.draining => State::Draining,
            _ if self.foreign => State::WrongCluster,
            Some(false) => State::Down,
            None => State::Unchecked,
            Some(true) => match self.breaker.circuit(now) {
                Circuit::Closed => State::Up,
                Circuit::Open => State::Ejected,
                Circuit::HalfOpen => State::HalfOpen,
            },
        };
        let changed = state != self.shown;
        if changed {
            self.shown = state;
            self.since = now;
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(start: Instant, ms: u64) -> Instant {
        start + Duration::from_millis(ms)
    }

    fn up(start: Instant) -> Health {
        let mut health = Health::new(Thresholds::default(), start);
        health.checked(true, start);
        health
    }

    #[test]
    fn first_check_decides_and_later_ones_need_a_row() {
        let t = Instant::now();
        let mut health = Health::new(Thresholds::default(), t);
        assert_eq!(health.state(t).0, State::Unchecked);
        assert!(health.checked(true, t));
        assert_eq!(health.state(t).0, State::Up);
        assert!(!health.checked(false, after(t, 500)));
        assert!(!health.checked(true, after(t, 1000)));
        assert!(!health.checked(false, after(t, 1500)));
        assert!(health.checked(false, after(t, 2000)));
        assert_eq!(health.state(after(t, 2000)), (State::Down, after(t, 2000)));
        assert!(!health.checked(true, after(t, 2500)));
        assert!(health.checked(true, after(t, 3000)));
        assert_eq!(health.state(after(t, 3000)).0, State::Up);
    }

    #[test]
    fn after_an_ejection_one_request_decides() {
        let t = Instant::now();
        for (recovered, state) in [(true, State::Up), (false, State::Ejected)] {
            let mut health = up(t);
            health.failed(FailureKind::Connect, t);
            assert_eq!(health.state(t).0, State::Ejected);
            assert!(!health.admits(after(t, 999)));
            assert_eq!(
                health.state(after(t, 1500)),
                (State::HalfOpen, after(t, 1000))
            );
            assert!(health.admits(after(t, 1500)));
            assert!(!health.admits(after(t, 1500)), "one at a time");
            if recovered {
                health.succeeded(after(t, 1600))
            } else {
                health.failed(FailureKind::Request, after(t, 1600))
            };
            assert_eq!(health.state(after(t, 1600)).0, state);
        }
    }

    #[test]
    fn a_successful_check_proves_that_connections_work() {
        let t = Instant::now();
        for (failure, state) in [
            (FailureKind::Connect, State::Up),
            (FailureKind::Request, State::Ejected),
        ] {
            let mut health = up(t);
            for _ in 0..5 {
                health.failed(failure, t);
            }
            health.checked(true, after(t, 500));
            assert_eq!(health.state(after(t, 500)).0, state, "{failure:?}");
        }
    }

    #[test]
    fn failures_must_be_in_a_row() {
        let t = Instant::now();
        let mut health = up(t);
        for _ in 0..4 {
            assert!(!health.failed(FailureKind::Request, t));
        }
        health.succeeded(t);
        for _ in 0..4 {
            assert!(!health.failed(FailureKind::Request, t));
        }
        assert!(health.failed(FailureKind::Request, t));
        assert_eq!(health.state(t).0, State::Ejected);
    }

    #[test]
    fn an_answer_or_a_rise_ends_an_ejection() {
        let t = Instant::now();
        let mut health = up(t);
        health.failed(FailureKind::Connect, t);
        assert!(health.succeeded(t));
        assert_eq!(health.state(t).0, State::Up);

        health.failed(FailureKind::Connect, t);
        health.checked(false, t);
        health.checked(false, t);
        assert_eq!(health.state(t).0, State::Down);
        health.checked(true, t);
        assert!(health.checked(true, t));
        assert_eq!(health.state(t).0, State::Up);
    }

    #[test]
    fn another_cluster_outweighs_successful_checks() {
        let t = Instant::now();
        let mut health = Health::new(Thresholds::default(), t);
        assert!(health.set_foreign(true, t));
        assert!(!health.checked(true, t));
        assert_eq!(health.state(t).0, State::WrongCluster);
        assert!(!health.set_foreign(true, t));
        assert!(health.set_foreign(false, t));
        assert_eq!(health.state(t).0, State::Up);
    }

    #[test]
    fn draining_outweighs_all_other_states() {
        let t = Instant::now();
        let mut health = up(t);
        assert!(health.set_draining(true, t));
        health.failed(FailureKind::Connect, t);
        assert_eq!(health.state(t).0, State::Draining);
        health.succeeded(t);
        assert!(health.set_draining(false, t));
        assert_eq!(health.state(t).0, State::Up);
    }
}
