//! A pool of backends, used round-robin.
//!
//! Discovery replaces the whole list ([`Pool::publish`]), and requests read it without a lock. Each
//! request takes a snapshot of the list ([`Pool::picker_for_request`]) and tries each backend at
//! most once. Requests are distributed evenly over the usable backends. If there are none, the
//! unhealthy ones are tried as well: at worst, the client gets the error that it would get anyway.
//!
//! [`RoundRobin`] decides which requests share a rotation.
//!
//! Each announced path has its own pool, so that a slow path does not use up the limit or open the
//! circuit of another.
//!
//! A backend is ejected for a while after failed requests. A `BackendLease` counts one request in
//! flight.

pub(crate) mod failing_paths;
pub(crate) mod retry_budget;
pub(crate) mod round_robin;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use arc_swap::ArcSwap;
use kv_client::Circuit;
use kv_serve::Clients;

use crate::backend::health::State;
use crate::backend::{Backend, BackendLease, Kind, Suspicion};
use crate::pool::failing_paths::FailingPaths;
use crate::pool::retry_budget::RetryBudget;
use crate::pool::round_robin::RoundRobin;
use crate::request::shares::{ClientShares, ShareGuard};
use crate::response::error::ProxyError;
use crate::telemetry::histogram::Histogram;

/// Maximum number of backends in a pool. Discovery ignores further ones and logs a warning.
pub(crate) const BACKENDS_MAX: usize = 64;

/// Why a request got no backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PickError {
    /// No backend is known, or all have been tried.
    Exhausted,
    /// The usable backends, or the pool as a whole, have reached the limit of requests in flight.
    Full,
}

/// Counters of a pool.
#[derive(Debug, Default)]
pub(crate) struct PoolCounters {
    /// Requests from clients.
    pub requests: AtomicU64,
    /// Requests that were answered from the cache.
    pub cached: AtomicU64,
    /// Requests that no backend accepted.
    pub undelivered: AtomicU64,
    /// Requests with an unknown outcome: after they were sent, the connection broke, or the
    /// response was invalid or timed out.
    pub broken: AtomicU64,
    /// Requests rejected because the backends had reached their limit.
    pub rejected: AtomicU64,
    /// Requests that were not retried because too many had failed.
    pub retries_denied: AtomicU64,
    /// Retries on another backend.
    pub retries: AtomicU64,
    /// Requests sent although no backend was up.
    pub all_down_picks: AtomicU64,
    /// Time from the request to the response headers.
    pub duration: Histogram,
}

impl PoolCounters {
    /// Counts a request that no backend answered. One that only reads has no effect, so its outcome
    /// is never unknown.
    pub(crate) fn count_error(&self, error: ProxyError, is_read_only: bool) {
        let counter = match error {
            ProxyError::Full | ProxyError::RateLimited => &self.rejected,
            _ if error.is_unanswered() && !is_read_only => &self.broken,
            _ => &self.undelivered,
        };
        counter.fetch_add(1, Relaxed);
    }
}

/// A pool of backends.
#[derive(Debug)]
pub(crate) struct Pool {
    /// Unique among the pools of this process.
    pub id: u64,
    /// Nodes or web apps.
    pub kind: Kind,
    pub totals: PoolCounters,
    /// Clients of the listener. Together they can have as many requests in flight as the backends
    /// accept. `None` for the pool of a service with a path.
    pub clients: Option<Clients>,
    /// Limits retries.
    pub retry_budget: RetryBudget,
    /// Keeps a failing page from ejecting healthy backends.
    pub failing_paths: FailingPaths,
    /// Maximum number of requests in flight to all backends together. It is `usize::MAX` for the
    /// pool of a listener, where `clients` enforces the limit.
    in_flight_max: usize,
    /// How the clients share that limit.
    shares: ClientShares,
    /// Maximum number of requests in flight for one client of a listener.
    requests_per_client: Option<usize>,
    /// Milliseconds that the service may take to respond; 0 for the default.
    response_timeout_ms: AtomicU64,
    /// Milliseconds that the service may pause in the body of a response; 0 for the default.
    idle_timeout_ms: AtomicU64,
    backends: ArcSwap<Vec<Arc<Backend>>>,
    round_robin: RoundRobin,
}

impl Pool {
    /// An empty pool for the clients of a listener.
    #[must_use]
    pub(crate) fn for_listener(kind: Kind, clients: Clients) -> Self {
        Pool::new(kind, Some(clients), usize::MAX)
    }

    /// Limits the requests that one client of the listener can have in flight.
    #[must_use]
    pub(crate) fn with_requests_per_client(mut self, limit: Option<usize>) -> Self {
        self.requests_per_client = limit;
        self
    }

    /// An empty pool for a service with a path, which shares its listener with others.
    #[must_use]
    pub(crate) fn for_service(in_flight_max: usize) -> Self {
        Pool::new(Kind::Web, None, in_flight_max)
    }

    fn new(kind: Kind, clients: Option<Clients>, in_flight_max: usize) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        Pool {
            id: NEXT_ID.fetch_add(1, Relaxed),
            kind,
            totals: PoolCounters::default(),
            clients,
            retry_budget: RetryBudget::default(),
            failing_paths: FailingPaths::default(),
            in_flight_max,
            shares: ClientShares::default(),
            requests_per_client: None,
            response_timeout_ms: AtomicU64::new(0),
            idle_timeout_ms: AtomicU64::new(0),
            backends: ArcSwap::default(),
            round_robin: RoundRobin::default(),
        }
    }

    /// How long the service may take to respond, if it has said so itself.
    #[must_use]
    pub(crate) fn response_timeout(&self) -> Option<Duration> {
        load_timeout(&self.response_timeout_ms)
    }

    /// How long the service may pause in the body of a response, if it has said so itself.
    #[must_use]
    pub(crate) fn idle_timeout(&self) -> Option<Duration> {
        load_timeout(&self.idle_timeout_ms)
    }

    /// Sets the service's own timeouts. `None` selects the balancer's default.
    pub(crate) fn set_timeouts(&self, response: Option<Duration>, idle: Option<Duration>) {
        store_timeout(&self.response_timeout_ms, response);
        store_timeout(&self.idle_timeout_ms, idle);
    }

    /// Replaces the list of backends.
    ///
    /// # Panics
    /// If there are more than [`BACKENDS_MAX`].
    pub(crate) fn publish(&self, backends: Vec<Arc<Backend>>) {
        assert!(
            backends.len() <= BACKENDS_MAX,
            "discovery limits the number of backends"
        );

        // Set the listener's limit of requests in flight to the capacity of the backends. If none
        // is usable, the unhealthy ones get the requests, so the previous limit stays.
        if let Some(clients) = &self.clients
            && backends.iter().any(|backend| backend.is_usable())
        {
            // Exclude the free capacity of unusable backends: a single client may use half of the
            // total, which could be all that is usable.
            let capacities = backends.iter().map(|backend| {
                if backend.is_usable() {
                    backend.in_flight_max
                } else {
                    // Requests in flight to an unusable backend, such as watches, still count.
                    backend.in_flight()
                }
            });
            let requests_max = capacities.sum();
            clients.allow_requests(requests_max);
        }

        self.backends.store(Arc::new(backends));
    }

    /// The current backends.
    #[must_use]
    pub(crate) fn backends(&self) -> Arc<Vec<Arc<Backend>>> {
        self.backends.load_full()
    }

    /// The circuit to the service as a whole. It is open if requests fail at once, because every
    /// backend is ejected and none is tried anyway. A pool without ejected backends, even an empty
    /// one, counts as closed.
    #[must_use]
    pub(crate) fn circuit(&self) -> Circuit {
        let backends = self.backends.load();
        let has_backend_in = |wanted: State| {
            backends.iter().any(|backend| {
                let (state, _since) = backend.state();
                state == wanted
            })
        };
        // `is_last_resort` holds for any backend, even a healthy one, that may be tried when none
        // is usable.
        if backends.iter().any(|backend| backend.is_last_resort()) {
            Circuit::Closed
        } else if has_backend_in(State::HalfOpen) {
            Circuit::HalfOpen
        } else if has_backend_in(State::Ejected) {
            Circuit::Open
        } else {
            Circuit::Closed
        }
    }

    /// Number of usable backends.
    #[must_use]
    pub(crate) fn usable_count(&self) -> usize {
        self.backends
            .load()
            .iter()
            .filter(|backend| backend.is_usable())
            .count()
    }

    /// Requests in flight to all backends.
    #[must_use]
    pub(crate) fn in_flight(&self) -> usize {
        self.backends
            .load()
            .iter()
            .map(|backend| backend.in_flight())
            .sum()
    }

    /// Counts a request against its client's share of the limit. `None` for the pool of a listener
    /// without a limit per client, because the listener limits its clients itself.
    ///
    /// # Errors
    /// [`ProxyError::Full`] if the client has used up its share.
    pub(crate) fn admit(&self, client: IpAddr) -> Result<Option<ShareGuard>, ProxyError> {
        let free = match (&self.clients, self.requests_per_client) {
            (Some(_), None) => return Ok(None),
            (Some(_), Some(limit)) => limit,
            (None, _) => self.in_flight_max.saturating_sub(self.in_flight()),
        };

        self.shares
            .try_acquire(client, free)
            .map(Some)
            .ok_or(ProxyError::Full)
    }

    /// Counts a new request, which adds to the retry budget, and starts to choose backends for it.
    #[must_use]
    pub(crate) fn picker_for_request(
        &self,
        request: &http::request::Parts,
        is_read_only: bool,
    ) -> BackendPicker<'_> {
        self.totals.requests.fetch_add(1, Relaxed);
        self.retry_budget.deposit();

        let usual_turn = self.round_robin.next_turn(self.kind, request, is_read_only);
        BackendPicker {
            pool: self,
            backends: self.backends.load_full(),
            position: self.failing_paths.next_turn(request, usual_turn),
            tried_mask: 0,
            on_trial_mask: 0,
        }
    }

    #[cfg(test)]
    pub(crate) fn picker(&self) -> BackendPicker<'_> {
        let is_read_only = true;
        self.picker_for_request(&http::Request::new(()).into_parts().0, is_read_only)
    }
}

fn load_timeout(timeout_ms: &AtomicU64) -> Option<Duration> {
    Some(Duration::from_millis(timeout_ms.load(Relaxed))).filter(|timeout| !timeout.is_zero())
}

fn store_timeout(timeout_ms: &AtomicU64, timeout: Option<Duration>) {
    let ms = timeout.map_or(0, |timeout| timeout.as_millis().max(1));
    timeout_ms.store(u64::try_from(ms).unwrap_or(u64::MAX), Relaxed);
}

/// Chooses backends for one request.
#[derive(Debug)]
pub(crate) struct BackendPicker<'a> {
    pool: &'a Pool,
    backends: Arc<Vec<Arc<Backend>>>,
    /// The request's position in the round-robin order.
    position: usize,
    /// Bit i is set if backend i has been chosen already or was full.
    tried_mask: u64,
    /// Bit i is set if backend i is half open, and another request is already testing it.
    on_trial_mask: u64,
}

impl BackendPicker<'_> {
    /// The next backend to try.
    ///
    /// # Errors
    /// [`PickError`] if there is none left.
    pub(crate) fn next_backend(&mut self) -> Result<BackendLease, PickError> {
        if self.pool.in_flight_max < usize::MAX && self.pool.in_flight() >= self.pool.in_flight_max
        {
            return Err(PickError::Full);
        }

        let mut has_full_backend = false;
        loop {
            let usable_mask =
                self.untried_mask(|backend| backend.is_usable()) & !self.on_trial_mask;
            let is_retry = self.tried_mask != 0;
            let mut candidates = if is_retry {
                self.prefer_responsive(usable_mask)
            } else {
                usable_mask
            };
            // If the usable backends are full, their load must not move to the unhealthy ones.
            if candidates == 0 && !has_full_backend {
                candidates = self.last_resort_mask();
                if candidates != 0 {
                    self.pool.totals.all_down_picks.fetch_add(1, Relaxed);
                }
            }

            let Some(index) = nth_set_bit_cyclic(candidates, self.position) else {
                return Err(if has_full_backend {
                    PickError::Full
                } else {
                    PickError::Exhausted
                });
            };
            // A half open backend takes one request at a time. A last resort is tried whatever the
            // state of its circuit.
            let is_last_resort = usable_mask == 0;
            if !is_last_resort && !self.backends[index].try_pass_circuit() {
                self.on_trial_mask |= 1 << index;
                continue;
            }

            self.tried_mask |= 1 << index;
            match self.backends[index].try_lease() {
                Some(lease) => return Ok(lease),
                None => has_full_backend = true,
            }
        }
    }

    /// Makes the first attempt go to a usable backend that satisfies `predicate`, if there is one.
    pub(crate) fn start_at(&mut self, predicate: impl Fn(&Backend) -> bool) {
        let mut usable = self.backends.iter().filter(|backend| backend.is_usable());
        if let Some(position) = usable.position(|backend| predicate(backend)) {
            self.position = position;
        }
    }

    /// Forgets which backends have been tried, and continues with the current list at the next
    /// position in the round-robin order.
    pub(crate) fn restart(&mut self) {
        self.backends = self.pool.backends.load_full();
        self.position = self.position.wrapping_add(1);
        self.tried_mask = 0;
        self.on_trial_mask = 0;
    }

    /// Whether a usable backend that answered its last check has not been tried yet.
    pub(crate) fn has_usable_backend(&self) -> bool {
        self.untried_mask(|backend| backend.is_usable() && backend.suspicion() == Suspicion::None)
            != 0
    }

    /// Removes the backends that have missed their last check from a mask, unless all have. They
    /// may be frozen, and a request that has left one frozen backend cannot leave another.
    fn prefer_responsive(&self, mask: u64) -> u64 {
        match mask & self.untried_mask(|backend| backend.suspicion() == Suspicion::None) {
            0 => mask,
            responsive => responsive,
        }
    }

    /// A bit for each backend to try if none is usable. It selects those with the least evidence of
    /// a fault: first the ones that at most fail their checks, then the ones whose checks time out,
    /// and finally the ones whose requests fail.
    fn last_resort_mask(&self) -> u64 {
        for level in [Suspicion::None, Suspicion::Unresponsive, Suspicion::Failing] {
            let mask = self
                .untried_mask(|backend| backend.is_last_resort() && backend.suspicion() <= level);
            if mask != 0 {
                return mask;
            }
        }
        0
    }

    /// A bit for each backend that has not been tried and satisfies `predicate`.
    fn untried_mask(&self, predicate: impl Fn(&Backend) -> bool) -> u64 {
        let mut mask = 0;
        for (index, backend) in self.backends.iter().enumerate() {
            if self.tried_mask & (1 << index) == 0 && predicate(backend) {
                mask |= 1 << index;
            }
        }
        mask
    }
}

/// The index of the (`n` mod number of set bits)th set bit.
fn nth_set_bit_cyclic(mut mask: u64, n: usize) -> Option<usize> {
    let count = mask.count_ones() as usize;
    if count == 0 {
        return None;
    }

    for _ in 0..n % count {
        // Clear the lowest set bit.
        mask &= mask - 1;
    }
    Some(mask.trailing_zeros() as usize)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::LastCheck;
    use crate::backend::health::{FailureKind, Thresholds};
    use crate::upstream::Limits;
    use std::time::{Duration, Instant};

    const AMPLE_IN_FLIGHT_MAX: usize = 10;

    fn node_pool(check_results: &[bool], in_flight_max: usize) -> Pool {
        let connections_max = 1;
        let requests_max = 1;
        let pool = Pool::for_listener(Kind::Node, Clients::new(connections_max, requests_max));
        pool.publish(checked_backends(Kind::Node, check_results, in_flight_max));
        pool
    }

    /// A backend for each entry of `check_results`, which says whether its first health check
    /// passed. Backend `i` has the port `1000 + i`.
    fn checked_backends(
        kind: Kind,
        check_results: &[bool],
        in_flight_max: usize,
    ) -> Vec<Arc<Backend>> {
        let limits = Limits {
            in_flight_max,
            ..Limits::default()
        };

        check_results
            .iter()
            .enumerate()
            .map(|(i, &passed)| {
                let addr =
                    std::net::SocketAddr::from(([127, 0, 0, 1], 1000 + u16::try_from(i).unwrap()));
                let backend = Backend::new(addr.into(), kind, Thresholds::default(), &limits);
                let check = LastCheck {
                    passed,
                    summary: String::new(),
                    latency: Duration::ZERO,
                    finished_at: Instant::now(),
                    has_response: true,
                    answers_checks_while_busy: false,
                    term_id: None,
                    is_leader: false,
                    was_refused: false,
                    service: None,
                };
                backend.record_check(check);
                backend
            })
            .collect()
    }

    fn port(lease: &BackendLease) -> u16 {
        lease.backend().addr.port()
    }

    #[test]
    fn requests_are_spread_evenly_while_a_backend_is_down() {
        let pool = node_pool(&[true, false, true, true], AMPLE_IN_FLIGHT_MAX);
        let mut counts = [0; 4];
        for _ in 0..300 {
            counts[usize::from(port(&pool.picker().next_backend().unwrap())) - 1000] += 1;
        }
        assert_eq!(counts, [100, 0, 100, 100]);
    }

    #[test]
    fn picker_tries_each_healthy_backend_once_before_unhealthy_ones() {
        let pool = node_pool(&[true, false, true], AMPLE_IN_FLIGHT_MAX);
        let mut picker = pool.picker();

        let first = port(&picker.next_backend().unwrap());
        let second = port(&picker.next_backend().unwrap());
        assert_eq!([first.min(second), first.max(second)], [1000, 1002]);

        assert_eq!(port(&picker.next_backend().unwrap()), 1001);
        assert_eq!(picker.next_backend().err(), Some(PickError::Exhausted));
        assert_eq!(pool.totals.all_down_picks.load(Relaxed), 1);
    }

    #[test]
    fn a_retry_avoids_a_backend_that_has_missed_its_last_check() {
        // Backends that fail their checks are chosen as a last resort, by separate rules.
        for passes_checks in [true, false] {
            for unresponsive in [1, 2] {
                let pool = node_pool(&[passes_checks; 3], AMPLE_IN_FLIGHT_MAX);
                let mut picker = pool.picker();
                assert_eq!(port(&picker.next_backend().unwrap()), 1000);

                let backends = pool.backends();
                backends[unresponsive].set_unresponsive(true);
                let retries = [(); 2].map(|()| port(&picker.next_backend().unwrap()));
                let expected = [3 - unresponsive, unresponsive].map(|i| backends[i].addr.port());
                assert_eq!(retries, expected, "{passes_checks}");
            }
        }
    }

    #[test]
    fn a_backend_that_has_missed_its_last_check_cannot_replace_a_frozen_one() {
        let pool = node_pool(&[true, true], AMPLE_IN_FLIGHT_MAX);
        let mut picker = pool.picker();
        assert_eq!(port(&picker.next_backend().unwrap()), 1000);
        assert!(picker.has_usable_backend());

        pool.backends()[1].set_unresponsive(true);
        assert_eq!(pool.usable_count(), 2);
        assert!(!picker.has_usable_backend());
    }

    #[test]
    fn ejected_backends_are_a_last_resort_but_draining_ones_are_not() {
        let pool = node_pool(&[true, true], AMPLE_IN_FLIGHT_MAX);
        let backends = pool.backends();
        backends[0].record_failure(FailureKind::Connect, &"refused");
        backends[1].record_failure(FailureKind::Connect, &"refused");
        assert_eq!(pool.usable_count(), 0);
        assert!(pool.picker().next_backend().is_ok());

        backends[0].set_draining(true);
        for _ in 0..4 {
            assert_eq!(port(&pool.picker().next_backend().unwrap()), 1001);
        }
    }

    #[test]
    fn full_backends_are_skipped_and_then_the_request_is_rejected() {
        let in_flight_max = 2;
        let pool = node_pool(&[true, true, false], in_flight_max);
        let leases: Vec<_> = (0..4)
            .map(|_| pool.picker().next_backend().unwrap())
            .collect();
        assert_eq!(pool.picker().next_backend().err(), Some(PickError::Full));

        drop(leases);
        assert!(pool.picker().next_backend().is_ok());
    }

    #[test]
    fn the_limit_of_a_service_applies_to_all_its_backends_together() {
        let pool = Pool::for_service(1);
        pool.publish(checked_backends(
            Kind::Web,
            &[true, true],
            AMPLE_IN_FLIGHT_MAX,
        ));
        let lease = pool.picker().next_backend().unwrap();
        assert_eq!(pool.picker().next_backend().err(), Some(PickError::Full));

        drop(lease);
        assert!(pool.picker().next_backend().is_ok());
    }

    #[test]
    fn the_circuit_is_open_if_requests_fail_at_once() {
        for (fault, circuit) in [
            (FailureKind::Request, Circuit::Closed),
            (FailureKind::Connect, Circuit::Open),
        ] {
            let pool = Pool::for_service(AMPLE_IN_FLIGHT_MAX);
            pool.publish(checked_backends(
                Kind::Web,
                &[true, true],
                AMPLE_IN_FLIGHT_MAX,
            ));
            for backend in pool.backends().iter() {
                // By default, five failures in a row eject a backend.
                for _ in 0..5 {
                    backend.record_failure(fault, &"failed");
                }
                assert_eq!(backend.state().0, State::Ejected);
            }

            let is_tried = pool.picker().next_backend().is_ok();
            assert_eq!(
                (pool.circuit(), is_tried),
                (circuit, circuit == Circuit::Closed),
                "{fault:?}"
            );
        }
    }

    #[test]
    fn empty_pool_is_exhausted() {
        assert_eq!(
            Pool::for_service(1).picker().next_backend().err(),
            Some(PickError::Exhausted)
        );
    }

    proptest::proptest! {
        #[test]
        fn nth_set_bit_is_the_nth_of_the_list(mask: u64, n in 0usize..1000) {
            let bits: Vec<usize> = (0..64).filter(|i| mask & (1 << i) != 0).collect();
            let expected = bits.get(n % bits.len().max(1)).copied();
            proptest::prop_assert_eq!(nth_set_bit_cyclic(mask, n), expected);
        }
    }
}
