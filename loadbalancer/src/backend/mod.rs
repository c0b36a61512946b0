//! One backend: its address, health, counters and connections.
//!
//! Every request checks whether the backend is usable and below its limit, so these values are
//! atomics. The health itself is behind a mutex, which requests lock only after a failure and on
//! the first success that follows.
//!
//! A backend is ejected while its circuit breaker is open after failed requests. It is frozen if it
//! is down and its health checks time out. The grace period of a frozen node is `DEFAULT_HOLD`, the
//! minute for which a call without a deadline may be kept waiting.

pub(crate) mod health;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use kv_client::Circuit;
use kv_proto::internals::hold::DEFAULT_HOLD;
use parking_lot::Mutex;
use tokio::sync::{Notify, futures::OwnedNotified};

use crate::backend::health::{FailureKind, Health, State, Thresholds};
use crate::telemetry::history::RateHistory;
use crate::upstream::{Dialer, Http1Pool, Http2Pool, Limits};

/// Kind of a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// A storage node: gRPC and HTTP.
    Node,
    /// A web app: HTTP only.
    Web,
}

impl Kind {
    /// The name in pages, logs and metrics.
    #[must_use]
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Kind::Node => "node",
            Kind::Web => "web",
        }
    }
}

/// Counters of a backend since its discovery.
#[derive(Debug, Default)]
pub(crate) struct BackendCounters {
    /// Attempts to send it a request.
    pub requests: AtomicU64,
    /// Failed attempts: no connection, a broken connection, no response in time, or status 500
    /// or 502.
    pub errors: AtomicU64,
    /// Failed attempts that were retried on another backend.
    pub retries: AtomicU64,
    /// Times it was ejected.
    pub ejections: AtomicU64,
    /// Health checks.
    pub checks: AtomicU64,
    /// Failed health checks.
    pub checks_failed: AtomicU64,
}

/// The last health check, for the stats page.
#[derive(Debug, Clone)]
pub(crate) struct LastCheck {
    /// Whether it succeeded.
    pub passed: bool,
    /// The response or the error.
    pub summary: String,
    /// How long it took.
    pub latency: Duration,
    /// When it ended.
    pub finished_at: Instant,
    /// Whether an HTTP response arrived, with any status.
    pub has_response: bool,
    /// Whether the response declared that slow requests never delay health checks.
    pub answers_checks_while_busy: bool,
    /// The random ID that a node's leader has drawn for its Raft term, see
    /// [`crate::cluster::terms`].
    pub term_id: Option<u64>,
    /// Whether a node has declared that it is the leader.
    pub is_leader: bool,
    /// Whether the connection was refused, so that nothing listens on the port.
    pub was_refused: bool,
    /// The service that the response names as its own.
    pub service: Option<String>,
}

impl LastCheck {
    pub(crate) fn started_at(&self) -> Instant {
        self.finished_at - self.latency
    }
}

/// The evidence that a backend is broken. If no backend is usable, the least suspect ones get the
/// requests. This avoids a frozen instance even while the checks of all instances fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Suspicion {
    /// No evidence against the backend, except possibly the status of its health checks.
    None,
    /// The last health check timed out.
    Unresponsive,
    /// Requests to the backend fail.
    Failing,
}

/// `usable_at_ms` of a backend that is up.
const USABLE_NOW: u64 = 0;
/// `usable_at_ms` of a backend that is unusable for an indefinite time.
const NEVER: u64 = u64::MAX;
/// The result of a health update that has no change of state to report.
const STATE_UNCHANGED: bool = false;

/// One backend.
#[derive(Debug)]
pub(crate) struct Backend {
    /// The backend's address. The balancer identifies a backend by this and by the member id that
    /// it reports.
    pub addr: SocketAddr,
    /// Node or web app.
    pub kind: Kind,
    /// Counters.
    pub counters: BackendCounters,
    /// Requests per second over the last minute.
    pub history: Mutex<RateHistory>,
    /// HTTP/2 connections, for gRPC.
    pub http2: Http2Pool,
    /// HTTP/2 connections that give an unresponsive node a grace period, for the calls that would
    /// fail if they were interrupted.
    pub http2_with_grace: Http2Pool,
    /// HTTP/1.1 connections, for everything else.
    pub http1: Arc<Http1Pool>,
    /// Maximum number of requests in flight.
    pub in_flight_max: usize,
    in_flight: AtomicUsize,
    health: Mutex<Health>,
    last_check: Mutex<Option<LastCheck>>,
    /// When it becomes usable, in milliseconds after `discovered_at`.
    usable_at_ms: AtomicU64,
    /// Whether there is a failure or ejection that a success should clear.
    has_recent_failure: AtomicBool,
    /// Whether its last check timed out.
    is_unresponsive: AtomicBool,
    /// Whether a [`crate::check::PortOwnerCheck`] runs for it, which can end a doubt.
    port_can_be_doubted: AtomicBool,
    /// What the last successful check declared, see [`Backend::answers_checks_while_busy`].
    answers_checks_while_busy: AtomicBool,
    /// Notified at each check that times out while it is down.
    frozen_notify: Arc<Notify>,
    /// Notified at each such check once it has been frozen for [`DEFAULT_HOLD`].
    frozen_beyond_grace_notify: Arc<Notify>,
    /// `None` while it is not frozen.
    frozen_since: Mutex<Option<tokio::time::Instant>>,
    name: Mutex<Option<String>>,
    announcement_key: Mutex<Option<bytes::Bytes>>,
    /// 0 until a node has reported it.
    member_id: AtomicU64,
    /// 0 until a node has reported it.
    cluster_id: AtomicU64,
    /// The ids in the member list that it reported when it was last healthy.
    pub members: Mutex<Vec<u64>>,
    discovered_at: Instant,
    /// How to connect to it.
    pub dial: Dialer,
}

impl Backend {
    /// A newly discovered backend.
    #[must_use]
    pub(crate) fn new(
        dial: Dialer,
        kind: Kind,
        thresholds: Thresholds,
        limits: &Limits,
    ) -> Arc<Self> {
        let now = Instant::now();
        Arc::new(Backend {
            addr: dial.addr,
            kind,
            counters: BackendCounters::default(),
            history: Mutex::new(RateHistory::default()),
            http2: Http2Pool::new(dial.clone(), limits),
            http2_with_grace: Http2Pool::new(dial.clone(), limits).with_silence_grace(),
            http1: Arc::new(Http1Pool::new(dial.clone(), limits)),
            in_flight: AtomicUsize::new(0),
            in_flight_max: limits.in_flight_max,
            health: Mutex::new(Health::new(thresholds, now)),
            last_check: Mutex::new(None),
            usable_at_ms: AtomicU64::new(NEVER),
            has_recent_failure: AtomicBool::new(false),
            is_unresponsive: AtomicBool::new(false),
            port_can_be_doubted: AtomicBool::new(false),
            answers_checks_while_busy: AtomicBool::new(false),
            frozen_notify: Arc::default(),
            frozen_beyond_grace_notify: Arc::default(),
            frozen_since: Mutex::new(None),
            name: Mutex::new(None),
            announcement_key: Mutex::new(None),
            member_id: AtomicU64::new(0),
            cluster_id: AtomicU64::new(0),
            members: Mutex::default(),
            discovered_at: now,
            dial,
        })
    }

    /// Whether it can receive requests now.
    #[must_use]
    pub(crate) fn is_usable(&self) -> bool {
        match self.usable_at_ms.load(Relaxed) {
            USABLE_NOW => true,
            NEVER => false,
            usable_at_ms => self.discovered_at.elapsed().as_millis() >= u128::from(usable_at_ms),
        }
    }

    /// Whether it is up, and takes any number of requests up to its limit. This is false in every
    /// other state, not only during an ejection.
    fn is_circuit_closed(&self) -> bool {
        self.usable_at_ms.load(Relaxed) == USABLE_NOW
    }

    /// Whether a usable backend takes a request now. In a half open circuit, only one request at a
    /// time is let through.
    #[must_use]
    pub(crate) fn try_pass_circuit(&self) -> bool {
        if self.is_circuit_closed() {
            return true;
        }

        let mut is_admitted = false;
        self.update_health(|health, now| {
            is_admitted = health.try_pass_circuit(now);
            STATE_UNCHANGED
        });
        is_admitted
    }

    /// Whether it gets no requests even if no other backend is up, because it is draining or
    /// belongs to another cluster.
    #[must_use]
    pub(crate) fn is_excluded(&self) -> bool {
        let (state, _since) = self.state();
        matches!(state, State::Draining | State::WrongCluster)
    }

    /// Whether it can be tried if no backend is usable.
    #[must_use]
    pub(crate) fn is_last_resort(&self) -> bool {
        // Unlike a node, a service is not tried while it is ejected for refusing connections.
        let is_service = self.kind == Kind::Web;
        self.health.lock().is_last_resort(is_service)
    }

    /// The evidence against using it as a last resort.
    #[must_use]
    pub(crate) fn suspicion(&self) -> Suspicion {
        match self.health.lock().circuit(Instant::now()) {
            Circuit::Open => Suspicion::Failing,
            // One request at a time finds out whether it has recovered.
            Circuit::HalfOpen if self.in_flight() > 0 => Suspicion::Failing,
            _ if self.is_unresponsive.load(Relaxed) => Suspicion::Unresponsive,
            _ => Suspicion::None,
        }
    }

    /// Records whether its last check timed out.
    pub(crate) fn set_unresponsive(&self, is_unresponsive: bool) {
        self.is_unresponsive.store(is_unresponsive, Relaxed);
    }

    /// Whether it answers health checks during slow requests. Only then do missed checks show that
    /// it is frozen. A server with one worker may just be busy, and retrying its slow request
    /// elsewhere would block another server too.
    pub(crate) fn answers_checks_while_busy(&self) -> bool {
        self.kind == Kind::Node || self.answers_checks_while_busy.load(Relaxed)
    }

    /// Resolves once it is down and does not answer checks at all.
    pub(crate) fn wait_until_frozen(&self) -> OwnedNotified {
        Arc::clone(&self.frozen_notify).notified_owned()
    }

    /// Resolves once it has been frozen for [`DEFAULT_HOLD`].
    pub(crate) fn wait_until_frozen_beyond_grace(&self) -> OwnedNotified {
        Arc::clone(&self.frozen_beyond_grace_notify).notified_owned()
    }

    fn notify_if_frozen(&self) {
        let is_frozen = self.is_unresponsive.load(Relaxed) && self.health.lock().fails_checks();
        let mut frozen_since = self.frozen_since.lock();
        if !is_frozen {
            *frozen_since = None;
            return;
        }

        self.frozen_notify.notify_waiters();
        let since = frozen_since.get_or_insert_with(tokio::time::Instant::now);
        if since.elapsed() >= DEFAULT_HOLD {
            self.frozen_beyond_grace_notify.notify_waiters();
        }
    }

    /// The display name: that of the instance, or of the member.
    #[must_use]
    pub(crate) fn name(&self) -> Option<String> {
        self.name.lock().clone()
    }

    pub(crate) fn set_name(&self, name: Option<String>) {
        *self.name.lock() = name;
    }

    /// The key in the store with which a service announces it. `None` if it was found in another
    /// way.
    pub(crate) fn announcement_key(&self) -> Option<bytes::Bytes> {
        self.announcement_key.lock().clone()
    }

    pub(crate) fn set_announcement_key(&self, key: Option<bytes::Bytes>) {
        *self.announcement_key.lock() = key;
    }

    /// The backend's state, and when it entered that state.
    #[must_use]
    pub(crate) fn state(&self) -> (State, Instant) {
        self.health.lock().state(Instant::now())
    }

    /// Requests in flight.
    #[must_use]
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.load(Relaxed)
    }

    /// Reserves a slot for a request. `None` if the limit is reached.
    #[must_use]
    pub(crate) fn try_lease(self: &Arc<Self>) -> Option<BackendLease> {
        if self.in_flight.fetch_add(1, Relaxed) >= self.in_flight_max {
            self.in_flight.fetch_sub(1, Relaxed);
            return None;
        }

        self.counters.requests.fetch_add(1, Relaxed);
        Some(BackendLease {
            backend: Arc::clone(self),
        })
    }

    /// The member id that it reported, if any.
    #[must_use]
    pub(crate) fn member_id(&self) -> Option<u64> {
        Some(self.member_id.load(Relaxed)).filter(|id| *id != 0)
    }

    /// Stores the member id that it reports. Returns whether it has changed.
    pub(crate) fn set_member_id(&self, id: u64) -> bool {
        self.member_id.swap(id, Relaxed) != id
    }

    /// The cluster id that it reported, if any.
    #[must_use]
    pub(crate) fn cluster_id(&self) -> Option<u64> {
        Some(self.cluster_id.load(Relaxed)).filter(|id| *id != 0)
    }

    /// Stores the cluster id that it reports. Returns whether it has changed.
    pub(crate) fn set_cluster_id(&self, id: u64) -> bool {
        self.cluster_id.swap(id, Relaxed) != id
    }

    /// Sets whether it belongs to a different cluster than the one served. Returns whether this
    /// changed its state.
    pub(crate) fn set_wrong_cluster(&self, is_wrong_cluster: bool) -> bool {
        self.update_health(|health, now| health.set_wrong_cluster(is_wrong_cluster, now))
    }

    pub(crate) fn set_port_can_be_doubted(&self, can_be_doubted: bool) {
        self.port_can_be_doubted.store(can_be_doubted, Relaxed);
    }

    /// Records that another program may have had its port since `time`.
    pub(crate) fn doubt_port(&self, time: Instant) {
        if self.port_can_be_doubted.load(Relaxed) {
            self.update_health(|health, now| health.doubt_port(time, now));
        }
    }

    /// Records that its port was still its own at `time`.
    pub(crate) fn confirm_port(&self, time: Instant) {
        if self.update_health(|health, now| health.confirm_port(time, now)) {
            tracing::info!(backend = %self.addr, name = self.name(), "the port still belongs to its service");
        }
    }

    /// When its port was last doubted. `None` if it is not in doubt.
    #[must_use]
    pub(crate) fn port_doubted_at(&self) -> Option<Instant> {
        self.health.lock().port_doubted_at()
    }

    /// The last health check.
    #[must_use]
    pub(crate) fn last_check(&self) -> Option<LastCheck> {
        self.last_check.lock().clone()
    }

    /// Whether it was a working leader at its last health check.
    #[must_use]
    pub(crate) fn is_leader(&self) -> bool {
        let check = self.last_check.lock();
        check
            .as_ref()
            .is_some_and(|check| check.passed && check.is_leader)
    }

    /// Records a health check. Returns whether it changed the state.
    pub(crate) fn record_check(&self, mut check: LastCheck) -> bool {
        if check.passed && self.port_doubted_at().is_some() {
            check.summary += ", but another program may have taken over the port";
        }

        self.counters.checks.fetch_add(1, Relaxed);
        if check.passed {
            self.answers_checks_while_busy
                .store(check.answers_checks_while_busy, Relaxed);
        } else {
            self.counters.checks_failed.fetch_add(1, Relaxed);
        }

        let passed = check.passed;
        let summary = check.summary.clone();
        *self.last_check.lock() = Some(check);

        let changed = self.update_health(|health, now| health.record_check(passed, now));
        self.notify_if_frozen();
        if changed {
            let (state, _since) = self.state();
            let state = state.as_str();
            tracing::info!(backend = %self.addr, name = self.name(), kind = self.kind.as_str(), state, check = summary, "state changed");
        }
        changed
    }

    /// Records that it answered a request.
    pub(crate) fn record_success(&self) {
        if self.has_recent_failure.load(Relaxed) {
            self.has_recent_failure.store(false, Relaxed);
            self.update_health(Health::record_success);
        }
    }

    /// Counts a failed request in the statistics, without an effect on its health.
    pub(crate) fn count_error(&self) {
        self.counters.errors.fetch_add(1, Relaxed);
    }

    /// Records a failed request.
    pub(crate) fn record_failure(&self, failure: FailureKind, cause: &dyn std::fmt::Display) {
        self.count_error();
        let changed = self.update_health(|health, now| health.record_failure(failure, now));
        // Set the flag last: otherwise a response that arrives in between could clear it.
        self.has_recent_failure.store(true, Relaxed);

        if changed && matches!(self.state(), (State::Ejected, _)) {
            self.counters.ejections.fetch_add(1, Relaxed);
            tracing::warn!(backend = %self.addr, name = self.name(), kind = self.kind.as_str(), why = %cause, "ejected");
        }
    }

    /// Sets whether it is draining, which it is once discovery no longer finds its address. Returns
    /// whether this changed its state.
    pub(crate) fn set_draining(&self, draining: bool) -> bool {
        self.update_health(|health, now| health.set_draining(draining, now))
    }

    /// Applies an update to the health, and recomputes when the backend is usable. Returns the
    /// result of `update`: whether the state has changed.
    fn update_health(&self, update: impl FnOnce(&mut Health, Instant) -> bool) -> bool {
        let now = Instant::now();
        let mut health = self.health.lock();
        let changed = update(&mut health, now);

        let (state, _since) = health.state(now);
        let usable_at_ms = match state {
            _ if health.port_doubted_at().is_some() => NEVER,
            State::Up => USABLE_NOW,
            State::Ejected | State::HalfOpen => health.next_admission_at().map_or(NEVER, |until| {
                let ms = until
                    .saturating_duration_since(self.discovered_at)
                    .as_millis();
                // Rounded up, so that it is never used before the ejection ends.
                u64::try_from(ms).map_or(NEVER, |ms| ms.saturating_add(1))
            }),
            State::Unchecked | State::Down | State::Draining | State::WrongCluster => NEVER,
        };
        self.usable_at_ms.store(usable_at_ms, Relaxed);
        changed
    }
}

/// A slot for one request at a backend. It is released on drop, when the response has ended.
#[derive(Debug)]
pub(crate) struct BackendLease {
    backend: Arc<Backend>,
}

impl BackendLease {
    /// The backend.
    #[must_use]
    pub(crate) fn backend(&self) -> &Arc<Backend> {
        &self.backend
    }
}

impl Drop for BackendLease {
    fn drop(&mut self) {
        let previous_in_flight = self.backend.in_flight.fetch_sub(1, Relaxed);
        assert!(previous_in_flight > 0, "a lease was released twice");

        // If this was the trial request of a half open circuit, let the next one through.
        if !self.backend.is_circuit_closed() {
            self.backend.update_health(|health, _| {
                health.record_request_end();
                STATE_UNCHANGED
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn failed_check() -> LastCheck {
        LastCheck {
            passed: false,
            summary: String::new(),
            latency: Duration::ZERO,
            finished_at: Instant::now(),
            has_response: false,
            answers_checks_while_busy: false,
            term_id: None,
            is_leader: false,
            was_refused: false,
            service: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn grace_period_ends_after_a_minute_of_consecutive_check_timeouts() {
        let addr = SocketAddr::from(([127, 0, 0, 1], 1000));
        let node = Backend::new(
            addr.into(),
            Kind::Node,
            Thresholds::default(),
            &Limits::default(),
        );
        let start = tokio::time::Instant::now();

        for (at_s, is_unresponsive, ends_grace) in [
            (0, true, false),
            (59, true, false),
            (61, false, false),
            (70, true, false),
            (129, true, false),
            (131, true, true),
        ] {
            tokio::time::sleep_until(start + Duration::from_secs(at_s)).await;
            let frozen = node.wait_until_frozen();
            let grace_end = node.wait_until_frozen_beyond_grace();

            node.set_unresponsive(is_unresponsive);
            node.record_check(failed_check());

            assert_eq!(frozen.now_or_never().is_some(), is_unresponsive, "{at_s} s");
            assert_eq!(grace_end.now_or_never().is_some(), ends_grace, "{at_s} s");
        }
    }
}
