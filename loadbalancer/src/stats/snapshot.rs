//! The state of a balancer at one point in time.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kv_client::Circuit;
use kv_serve::Clients;

use crate::backend::health::State;
use crate::backend::{Backend, Kind};
use crate::pool::Pool;
use crate::routes::Routes;
use crate::services::RejectionSummary;
use crate::telemetry::responses::{CLIENT_ERRORS, ResponseStats, ResponseTimes, STATUS_CLASSES};

/// A client listener, with its pool and the services that have a path.
#[derive(Debug)]
pub(crate) struct MonitoredListener {
    /// The listener's own backends, which get the requests that match no path of a service.
    pub pool: Arc<Pool>,
    /// Where clients connect.
    pub listen: SocketAddr,
    /// The paths of services, each with its own pool.
    pub routes: Arc<Routes>,
    /// Whether clients use TLS.
    pub is_secure: bool,
    /// All responses to its clients.
    pub responses: Arc<ResponseStats>,
}

/// The state of a balancer at one point in time.
#[derive(Debug, serde::Serialize)]
pub struct Snapshot {
    /// The balancer's host name.
    pub host: String,
    /// The balancer's version.
    pub version: &'static str,
    /// Seconds since it started.
    pub uptime_s: u64,
    /// Whether it is shutting down.
    pub draining: bool,
    /// The balancer's pools.
    pub pools: Vec<PoolSnapshot>,
}

/// The state of a pool at one point in time.
#[derive(Debug, serde::Serialize)]
pub struct PoolSnapshot {
    /// Nodes or web apps.
    pub kind: Kind,
    /// The service and its path, if it has one.
    #[serde(flatten)]
    pub route: Option<RouteSnapshot>,
    /// Where clients connect.
    pub listen: String,
    /// Clients of the listener. `None` for a service with a path, which shares them with others.
    #[serde(flatten)]
    pub clients: Option<ClientsSnapshot>,
    /// Requests from clients.
    pub requests: u64,
    /// Requests that were answered from the cache.
    pub cached: u64,
    /// Retries on another backend.
    pub retries: u64,
    /// Requests that were not retried because too many had failed.
    pub retries_denied: u64,
    /// The circuit to the service as a whole: `closed`, `open` or `half open`.
    pub circuit: &'static str,
    /// Requests that the balancer answered with "not executed".
    pub undelivered: u64,
    /// Requests that the balancer answered with "outcome unknown".
    pub broken: u64,
    /// Requests rejected because of a limit.
    pub rejected: u64,
    /// Requests sent although no backend was up.
    pub all_down_picks: u64,
    /// Number of usable backends.
    pub usable: usize,
    /// The backends.
    pub backends: Vec<BackendSnapshot>,
    /// The names of the backends that have one, by address.
    pub(super) names: BTreeMap<String, String>,
    /// What is wrong with the announcements. Only the web listener follows any.
    #[serde(
        rename = "rejected_announcements",
        skip_serializing_if = "Option::is_none"
    )]
    pub(super) rejections: Option<RejectionSummary>,
    /// All responses of the listener. `None` for a service with a path.
    #[serde(flatten)]
    pub(super) responses: Option<ResponsesSnapshot>,
    /// The services that have instances without a path.
    #[serde(skip)]
    pub(super) pathless: Vec<String>,
    /// Whether it can have backends. False if the listener serves only services with a path.
    #[serde(skip)]
    pub(super) can_have_backends: bool,
    /// Whether clients use TLS. It is set only for the pool of a listener.
    #[serde(skip)]
    pub(super) is_secure: bool,
    /// The histogram of request durations: cumulative bucket counts, and the sum in microseconds.
    #[serde(skip)]
    pub(super) duration: (
        [u64; crate::telemetry::histogram::BUCKET_BOUNDS_US.len() + 1],
        u64,
    ),
}

impl PoolSnapshot {
    pub(super) fn path(&self) -> Option<&str> {
        self.route.as_ref().map(|route| route.path.as_str())
    }
}

/// The responses of a listener at one point in time.
#[derive(Debug, Clone, Copy, serde::Serialize)]
pub(super) struct ResponsesSnapshot {
    /// The number of responses in each of the [`STATUS_CLASSES`].
    #[serde(rename = "responses", serialize_with = "serialize_by_class")]
    pub(super) counts: [u64; STATUS_CLASSES.len()],
    /// The response times of the last minute, if it had any responses.
    #[serde(rename = "response_times")]
    pub(super) times: Option<ResponseTimes>,
}

fn serialize_by_class<S: serde::Serializer>(
    counts: &[u64; STATUS_CLASSES.len()],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(STATUS_CLASSES.iter().zip(counts))
}

/// A service that has a path.
#[derive(Debug, serde::Serialize)]
pub struct RouteSnapshot {
    /// The URL path that is routed to the service.
    #[serde(rename = "route")]
    pub path: String,
    /// The name of the service.
    pub service: String,
}

/// The clients of a listener at one point in time.
#[derive(Debug, serde::Serialize)]
pub struct ClientsSnapshot {
    /// Open connections.
    pub connections: usize,
    /// Rejected connections.
    pub connections_rejected: u64,
}

/// The state of a backend at one point in time.
#[derive(Debug, serde::Serialize)]
pub struct BackendSnapshot {
    /// The backend's address.
    pub address: String,
    /// The backend's member id in hexadecimal, as etcd's tools print it.
    pub member_id: Option<String>,
    /// The id of the backend's cluster in hexadecimal.
    pub cluster_id: Option<String>,
    /// The backend's state.
    pub state: State,
    /// How long it has been in this state.
    pub since_ms: u64,
    /// Attempts to send it a request.
    pub requests: u64,
    /// Requests in flight.
    pub in_flight: usize,
    /// Failed attempts.
    pub errors: u64,
    /// Failed attempts that were retried on another backend.
    pub retries: u64,
    /// Times it was ejected.
    pub ejections: u64,
    /// Open connections to it, except those of health checks.
    pub connections: usize,
    /// Health checks.
    pub checks: u64,
    /// Failed health checks.
    pub checks_failed: u64,
    /// The last health check.
    pub last_check: Option<CheckSnapshot>,
    /// Requests in each of the last 60 seconds, oldest first.
    pub requests_per_second: Vec<u32>,
}

/// The result of a health check.
#[derive(Debug, serde::Serialize)]
pub struct CheckSnapshot {
    /// Whether it succeeded.
    pub good: bool,
    /// The response or the error.
    pub text: String,
    /// How long it took.
    pub latency_us: u64,
    /// Time since it ended.
    pub age_ms: u64,
}

/// The pool of a listener, followed by those of its services.
pub(super) fn listener_pool_snapshots(listener: &MonitoredListener) -> Vec<PoolSnapshot> {
    let default_pool = PoolSnapshot {
        can_have_backends: listener.routes.has_default_pool(),
        is_secure: listener.is_secure,
        responses: Some(responses_snapshot(listener)),
        pathless: listener.routes.pathless_services(),
        rejections: (listener.pool.kind == Kind::Web)
            .then(|| listener.routes.rejections().summary()),
        ..pool_snapshot(&listener.pool, listener.listen)
    };

    let routes = listener.routes.routes_longest_first();
    let services = routes.iter().map(|route| PoolSnapshot {
        route: Some(RouteSnapshot {
            path: route.path.to_string(),
            service: route.service.clone(),
        }),
        ..pool_snapshot(&route.pool, listener.listen)
    });
    std::iter::once(default_pool).chain(services).collect()
}

fn responses_snapshot(listener: &MonitoredListener) -> ResponsesSnapshot {
    // The port answers a client with too many requests in flight before the proxy is called.
    let clients = listener.pool.clients.as_ref();
    let mut counts = listener.responses.counts();
    counts[CLIENT_ERRORS] += clients.map_or(0, Clients::requests_refused);

    ResponsesSnapshot {
        counts,
        times: listener.responses.recent_times(),
    }
}

/// The state of a pool alone. The caller fills in the fields that describe its route or its
/// listener.
pub(super) fn pool_snapshot(pool: &Pool, listen: SocketAddr) -> PoolSnapshot {
    let totals = &pool.totals;
    let clients = pool.clients.as_ref();
    let backends = pool.backends();

    PoolSnapshot {
        kind: pool.kind,
        route: None,
        listen: listen.to_string(),
        clients: clients.map(|clients| ClientsSnapshot {
            connections: clients.connections(),
            connections_rejected: clients.connections_refused(),
        }),
        requests: totals.requests.load(Relaxed),
        retries: totals.retries.load(Relaxed),
        retries_denied: totals.retries_denied.load(Relaxed),
        cached: totals.cached.load(Relaxed),
        circuit: match pool.circuit() {
            Circuit::Closed => "closed",
            Circuit::Open => "open",
            Circuit::HalfOpen => "half open",
        },
        undelivered: totals.undelivered.load(Relaxed),
        broken: totals.broken.load(Relaxed),
        rejected: totals.rejected.load(Relaxed) + clients.map_or(0, Clients::requests_refused),
        all_down_picks: totals.all_down_picks.load(Relaxed),
        usable: pool.usable_count(),
        can_have_backends: true,
        is_secure: false,
        names: backends
            .iter()
            .filter_map(|backend| Some((backend.addr.to_string(), backend.name()?)))
            .collect(),
        rejections: None,
        responses: None,
        pathless: Vec::new(),
        backends: backends
            .iter()
            .map(|backend| backend_snapshot(backend))
            .collect(),
        duration: totals.duration.cumulative_counts_and_sum(),
    }
}

fn backend_snapshot(backend: &Backend) -> BackendSnapshot {
    let (state, since) = backend.state();
    let counters = &backend.counters;

    BackendSnapshot {
        address: backend.addr.to_string(),
        member_id: backend.member_id().map(|id| format!("{id:x}")),
        cluster_id: backend.cluster_id().map(|id| format!("{id:x}")),
        state,
        since_ms: saturating_millis(since.elapsed()),
        requests: counters.requests.load(Relaxed),
        in_flight: backend.in_flight(),
        errors: counters.errors.load(Relaxed),
        retries: counters.retries.load(Relaxed),
        ejections: counters.ejections.load(Relaxed),
        // `http2_with_grace` has separate connections for calls that wait longer for an
        // unresponsive node.
        connections: backend.http2.connections()
            + backend.http2_with_grace.connections()
            + backend.http1.connections(),
        checks: counters.checks.load(Relaxed),
        checks_failed: counters.checks_failed.load(Relaxed),
        last_check: backend.last_check().map(|check| CheckSnapshot {
            good: check.passed,
            text: check.summary,
            latency_us: u64::try_from(check.latency.as_micros()).unwrap_or(u64::MAX),
            age_ms: saturating_millis(check.finished_at.elapsed()),
        }),
        requests_per_second: backend.history.lock().per_second(),
    }
}

fn saturating_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
