//! The stats listener: a page, JSON, Prometheus metrics, and the balancer's own health endpoints.
//!
//! All formats are rendered from a [`Snapshot`], so they agree.

mod certificates;
mod html;
mod json;
mod links;
pub(crate) mod prometheus;
mod report;
pub(crate) mod reporter;
mod service;
mod snapshot;

use std::time::{Duration, Instant};

use http::{HeaderMap, Method, Response, StatusCode, Uri};
use kv_proto::origin;
use tokio_util::sync::CancellationToken;

pub(crate) use self::certificates::Certificates;
use self::links::Links;
// The ports at which browsers reach the console and the site, if not the bound ones.
pub(crate) use self::report::ReportBuilder;
pub(crate) use self::snapshot::MonitoredListener;
use self::snapshot::listener_pool_snapshots;
pub use self::snapshot::{BackendSnapshot, PoolSnapshot, Snapshot};
use crate::config::PublishedPorts;
use crate::response::body::ProxyBody;
use crate::response::error::local_response;

/// For this long after its start, a balancer is ready only if both nodes and web apps are usable
/// (as far as they are configured). Afterwards, either kind is enough.
const ALL_POOLS_TIMEOUT: Duration = Duration::from_secs(30);

const STYLE: &str = include_str!("style.css");
const SCRIPT: &str = include_str!("live.js");

/// Statistics of a balancer.
#[derive(Debug)]
pub struct Stats {
    listeners: Vec<MonitoredListener>,
    draining: CancellationToken,
    started: Instant,
    host: String,
    published_ports: PublishedPorts,
    certificates: Certificates,
}

impl Stats {
    /// Statistics of these listeners. `draining` is cancelled when the balancer starts to shut
    /// down.
    #[must_use]
    pub(crate) fn new(
        listeners: Vec<MonitoredListener>,
        draining: CancellationToken,
        published_ports: PublishedPorts,
        certificates: Certificates,
    ) -> Self {
        Stats {
            listeners,
            draining,
            started: Instant::now(),
            host: rustix::system::uname()
                .nodename()
                .to_string_lossy()
                .into_owned(),
            published_ports,
            certificates,
        }
    }

    /// The client listeners, each with its own pool.
    #[must_use]
    pub(crate) fn listeners(&self) -> &[MonitoredListener] {
        &self.listeners
    }

    /// The time since the balancer's start.
    #[must_use]
    pub(crate) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// The current state.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            host: self.host.clone(),
            version: env!("CARGO_PKG_VERSION"),
            uptime_s: self.uptime().as_secs(),
            draining: self.draining.is_cancelled(),
            pools: self
                .listeners
                .iter()
                .flat_map(listener_pool_snapshots)
                .collect(),
        }
    }

    /// Answers a request to the stats listener.
    #[must_use]
    pub(crate) fn respond(
        &self,
        method: &Method,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Response<ProxyBody> {
        const TEXT: &str = "text/plain; charset=utf-8";

        if method != Method::GET && method != Method::HEAD {
            let mut response = local_response(
                StatusCode::METHOD_NOT_ALLOWED,
                TEXT,
                "use GET or HEAD\n".into(),
            );
            response.headers_mut().insert(
                http::header::ALLOW,
                http::HeaderValue::from_static("GET, HEAD"),
            );
            return response;
        }

        match uri.path() {
            "/" | "/stats" => local_response(
                StatusCode::OK,
                "text/html; charset=utf-8",
                html::render_page(
                    &self.snapshot(),
                    &self.certificates.report().findings,
                    Links {
                        host: origin::host(uri, headers),
                        published_ports: self.published_ports,
                    },
                    requested_service(uri),
                ),
            ),
            "/style.css" => local_response(StatusCode::OK, "text/css", STYLE.into()),
            "/live.js" => local_response(StatusCode::OK, "text/javascript", SCRIPT.into()),
            "/stats.json" => local_response(
                StatusCode::OK,
                "application/json",
                json::render(&self.snapshot()),
            ),
            "/metrics" => local_response(
                StatusCode::OK,
                "text/plain; version=0.0.4",
                prometheus::render(&self.snapshot())
                    + prometheus::render_certificates(&self.certificates.report()).as_str(),
            ),
            "/healthz" | "/livez" => local_response(StatusCode::OK, TEXT, "ok\n".into()),
            "/readyz" => match self.not_ready_reason() {
                None => local_response(StatusCode::OK, TEXT, "ok\n".into()),
                Some(reason) => local_response(StatusCode::SERVICE_UNAVAILABLE, TEXT, reason),
            },
            _ => local_response(
                StatusCode::NOT_FOUND,
                TEXT,
                "not found; available: / /stats.json /metrics /livez /readyz\n".into(),
            ),
        }
    }

    /// The reason why this balancer should not receive requests, if any.
    fn not_ready_reason(&self) -> Option<String> {
        if self.draining.is_cancelled() {
            return Some("draining: the balancer will stop soon\n".into());
        }

        // A listener that only serves announced paths has no backends of its own to wait for.
        let (available, unavailable): (Vec<_>, Vec<_>) = self
            .listeners
            .iter()
            .filter(|listener| listener.routes.has_default_pool())
            .partition(|listener| listener.pool.usable_count() > 0);
        // After `ALL_POOLS_TIMEOUT`, one kind of backend is enough. Clients of the nodes must not
        // lose every balancer because the web apps are down. If the nodes are down, the web apps
        // can still tell their visitors so.
        if unavailable.is_empty()
            || (!available.is_empty() && self.started.elapsed() > ALL_POOLS_TIMEOUT)
        {
            return None;
        }

        let reasons = unavailable
            .iter()
            .map(|listener| format!("no usable {} backend\n", listener.pool.kind.as_str()));
        Some(reasons.collect())
    }
}

/// The service whose page is requested. Names need no percent-encoding.
fn requested_service(uri: &Uri) -> Option<&str> {
    uri.query()?
        .split('&')
        .find_map(|pair| pair.strip_prefix("service="))
}
