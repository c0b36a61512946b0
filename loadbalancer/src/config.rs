//! The settings of a balancer.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use kv_client::Client;
use kv_tls::{ClientTls, ServerTls};

use crate::backend::health::Thresholds;
use crate::check::CheckTiming;
use crate::request::client_info::AddressRange;
use crate::response::files::Files;
use crate::telemetry::access_log::AccessLog;
use crate::upstream::Limits;
use crate::upstream::login::Login;
use crate::upstream::seed::Seed;

/// Limits of one listener.
#[derive(Debug, Clone, Copy)]
pub struct ListenerLimits {
    /// Maximum number of connections. It is lower if the system does not allow enough open files.
    pub connections_max: usize,
    /// Timeout for the first request on a connection.
    pub first_timeout: Duration,
}

/// One pool and its listener.
#[derive(Debug, Clone)]
pub struct PoolConfig {
    /// The flag that sets the address, for error messages.
    pub flag: &'static str,
    /// Where clients connect.
    pub listen: SocketAddr,
    /// Names and addresses of backends.
    pub seeds: Vec<Seed>,
    /// A service whose announced instances are used as backends, in addition to `seeds`.
    pub service: Option<String>,
    /// Whether requests are routed to services by the paths that they announce.
    pub has_routes: bool,
    /// TLS for client connections. If set, clients must use it.
    pub tls: Option<ServerTls>,
    /// Static files.
    pub files: Vec<Files>,
}

impl PoolConfig {
    /// Whether the listener is needed, because it has backends, routes or files to serve.
    #[must_use]
    pub(crate) fn is_enabled(&self) -> bool {
        self.has_default_backends() || self.has_routes || !self.files.is_empty()
    }

    /// Whether there are backends for requests that match no path of a service.
    pub(crate) fn has_default_backends(&self) -> bool {
        !self.seeds.is_empty() || self.service.is_some()
    }
}

/// A listener that redirects clients to HTTPS.
#[derive(Debug, Clone, Copy)]
pub struct Redirect {
    /// Address to listen on.
    pub listen: SocketAddr,
    /// The port that clients are sent to.
    pub https_port: u16,
}

/// The ports at which browsers reach the listeners, if port forwarding changes them. `None` stands
/// for the port that the listener is bound to.
#[derive(Debug, Clone, Copy, Default)]
pub struct PublishedPorts {
    /// The nodes' listener, and thus their console.
    pub console: Option<u16>,
    /// The web listener.
    pub site: Option<u16>,
    /// The stats listener.
    pub stats: Option<u16>,
}

/// Everything that a balancer is started with.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Storage nodes. `None`: no listener for them.
    pub nodes: Option<PoolConfig>,
    /// Web apps. `None`: no listener for them.
    pub web: Option<PoolConfig>,
    /// Address of the stats listener.
    pub stats: SocketAddr,
    /// Redirects clients to HTTPS.
    pub redirect: Option<Redirect>,
    /// Interval at which names are resolved and the member list is fetched.
    pub discovery_interval: Duration,
    /// Time that requests in flight have to finish on shutdown.
    pub drain_timeout: Duration,
    /// Timing of the health checks.
    pub check: CheckTiming,
    /// Thresholds for the states up, down and ejected.
    pub thresholds: Thresholds,
    /// Limits per backend.
    pub limits: Limits,
    /// Limits for clients, per listener.
    pub listener: ListenerLimits,
    /// Maximum number of requests in flight per announced path, for all instances of the service
    /// together.
    pub route_in_flight_max: usize,
    /// Log of the requests on the web listener.
    pub access_log: Option<Arc<AccessLog>>,
    /// TLS for connections to backends.
    pub backend_tls: Option<ClientTls>,
    /// Client for reading the announcements of services.
    pub store: Option<Client>,
    /// Credentials for querying nodes.
    pub login: Arc<Login>,
    /// Proxies whose headers name the client.
    pub trusted_proxies: Vec<AddressRange>,
    /// Whether the web listener caches responses that allow it.
    pub has_cache: bool,
    /// The ports for the links on the stats page and in the console.
    pub published_ports: PublishedPorts,
    /// How often each client can write on the web listener. `None`: without a limit.
    pub writes_per_minute: Option<NonZeroU32>,
    /// Maximum number of requests that one client can have in flight to the web apps. `None`: only
    /// the listener's limit applies.
    pub requests_per_client: Option<usize>,
    /// Whether ports pass between this balancer and others.
    pub handover: Handover,
}

/// When a balancer takes a port from another one. Unless this is disabled, it also offers its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Handover {
    /// Never.
    Disabled,
    /// If the other balancer is stopping.
    FromDraining,
    /// Always, which makes the other balancer stop.
    TakeOver,
}

impl Settings {
    /// The time that requests have to finish once another balancer has taken over. No client waits
    /// for the ports then, so even the slowest request may finish.
    pub(crate) fn drain_timeout_if_replaced(&self) -> Duration {
        self.drain_timeout.max(self.limits.response_timeout)
    }
}
