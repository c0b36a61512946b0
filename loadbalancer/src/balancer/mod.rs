//! Starts and stops the balancer: its listeners and the discovery for each pool.

mod exposure;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use kv_client::LoginError;
use kv_serve::internals::FileBudget;
use kv_serve::{Clients, Port, Security, Timing};
use kv_tls::{ServerTls, TlsError};
use tokio::net::TcpListener;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::backend::Kind;
use crate::config::{PoolConfig, Settings};
use crate::discovery::tasks::{DiscoveryTasks, sample_response_times};
use crate::pool::Pool;
use crate::proxy::Proxy;
use crate::proxy::listener::ProxyListener;
use crate::proxy::service_health::ServiceHealth;
use crate::response::redirect::redirect_to_https;
use crate::routes::Routes;
use crate::stats::reporter::Reporter;
use crate::stats::{Certificates, MonitoredListener, PublishedPorts, ReportBuilder, Stats};
use crate::telemetry::responses::ResponseStats;
use crate::upstream::resolve::Resolve;

/// Open files reserved for logs, health checks and the balancer's own connections to the store.
const RESERVED_FILES: usize = 32;
/// The minimum time for calls to the store on shutdown, even if web requests have used up the drain
/// timeout.
const STORE_DRAIN_MIN: Duration = Duration::from_secs(1);
/// How much of a request body a client can send before the balancer has forwarded it.
const REQUEST_WINDOW_BYTES: u32 = 64 << 10;
/// The listeners for redirects and stats serve only plain HTTP.
const NO_TLS: Option<ServerTls> = None;

/// Errors on startup.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An address could not be bound.
    #[error(
        "{flag} {addr}: {}; choose another ADDR:PORT with {flag}",
        describe_bind_error(source)
    )]
    Bind {
        /// The flag that sets it.
        flag: &'static str,
        /// The address.
        addr: SocketAddr,
        /// The error returned by the system.
        source: io::Error,
    },
    /// A certificate or a key cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The password for the storage nodes cannot be used.
    #[error(transparent)]
    Login(#[from] LoginError),
    /// The client for the store rejected its configuration.
    #[error(transparent)]
    Store(#[from] kv_client::Error),
    /// The access log cannot be opened.
    #[error("--access-log {}", file.display())]
    AccessLog {
        /// The file.
        file: PathBuf,
        /// The error returned by the system.
        source: io::Error,
    },
}

fn describe_bind_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => "the port is in use by another process".into(),
        io::ErrorKind::PermissionDenied => "no permission to use this port".into(),
        io::ErrorKind::AddrNotAvailable => "this machine has no such address".into(),
        _ => error.to_string(),
    }
}

/// A running balancer.
#[derive(Debug)]
pub struct Balancer {
    stats: Arc<Stats>,
    stats_addr: SocketAddr,
    /// Makes `/readyz` fail.
    draining: CancellationToken,
    drain_timeout: Duration,
    node_listener: Option<ProxyListener>,
    web_listener: Option<ProxyListener>,
    /// Stops discovery, health checks and the stats listener, after the clients have disconnected.
    stop: CancellationToken,
    tasks: TaskTracker,
}

/// The sockets of a balancer, which are all bound before anything starts.
struct BoundListeners {
    pools: Vec<BoundPool>,
    stats_listener: TcpListener,
    stats_addr: SocketAddr,
    redirect: Option<BoundRedirect>,
    /// The addresses of all these sockets.
    addrs: Vec<SocketAddr>,
}

/// The socket for the clients of a pool.
struct BoundPool {
    kind: Kind,
    config: PoolConfig,
    listener: TcpListener,
    listen: SocketAddr,
}

/// The socket that redirects clients to HTTPS.
struct BoundRedirect {
    listener: TcpListener,
    listen: SocketAddr,
    https_port: u16,
}

fn bind_listeners(settings: &Settings) -> Result<BoundListeners, StartError> {
    let mut addrs = Vec::new();
    let mut pools = Vec::new();
    for (kind, config) in [(Kind::Node, &settings.nodes), (Kind::Web, &settings.web)] {
        if let Some(config) = config {
            let (listener, listen) = bind(config.flag, config.listen)?;
            addrs.push(listen);
            pools.push(BoundPool {
                kind,
                config: config.clone(),
                listener,
                listen,
            });
        }
    }

    let (stats_listener, stats_addr) = bind("--listen-stats", settings.stats)?;
    addrs.push(stats_addr);

    let mut redirect = None;
    if let Some(config) = settings.redirect {
        let (listener, listen) = bind("--redirect-http", config.listen)?;
        addrs.push(listen);
        redirect = Some(BoundRedirect {
            listener,
            listen,
            https_port: config.https_port,
        });
    }

    Ok(BoundListeners {
        pools,
        stats_listener,
        stats_addr,
        redirect,
        addrs,
    })
}

impl Settings {
    /// Binds all listeners and starts the balancer.
    ///
    /// # Errors
    /// [`StartError::Bind`] if a listener cannot be bound. In that case, nothing is started.
    pub async fn start(self, resolver: Arc<dyn Resolve>) -> Result<Balancer, StartError> {
        let bound = bind_listeners(&self)?;

        let file_budget = FileBudget {
            connections_max: self.listener.connections_max,
            // The limit applies to each listener separately, so every permitted connection needs
            // one file per listener. Each pool adds another file for the connection to a backend.
            per_connection: bound.addrs.len() + bound.pools.len(),
            reserved: RESERVED_FILES,
        };
        let open_files_max = kv_serve::raise_open_files();
        let connections_max = file_budget.connection_limit(open_files_max);

        let draining = CancellationToken::new();
        let stop = CancellationToken::new();
        let background_tasks = DiscoveryTasks::new(self, bound.addrs, resolver);
        let new_port = |tls| port_config(&background_tasks.settings, tls, connections_max);

        let mut node_listener = None;
        let mut web_listener = None;
        let mut monitored_listeners = Vec::new();
        let id = format!("{:016x}", rand::random::<u64>());
        // Reports the health of the service instances behind the web listener.
        let health = Arc::new(ServiceHealth::new(id.clone()));
        for bound_pool in bound.pools {
            let BoundPool { kind, listen, .. } = bound_pool;
            let port = new_port(bound_pool.config.tls.clone());
            let (proxy_listener, monitored) =
                start_pool(bound_pool, port, &background_tasks, &health, &stop);
            monitored_listeners.push(monitored);
            match kind {
                Kind::Node => node_listener = Some(proxy_listener),
                Kind::Web => web_listener = Some(proxy_listener),
            }
            tracing::info!(%listen, kind = kind.as_str(), "listening");
        }

        // Redirects stop as soon as the balancer drains, whereas the stats listener stays until the
        // clients have disconnected.
        if let Some(redirect) = bound.redirect {
            let port = Port {
                stop: draining.clone(),
                ..new_port(NO_TLS)
            };
            spawn_redirect_server(&background_tasks.tracker, port, redirect);
        }

        let published_ports = published_ports(&background_tasks.settings);
        let certificates = Certificates::monitor(&background_tasks.settings);
        let stats = Arc::new(Stats::new(
            monitored_listeners,
            draining.clone(),
            published_ports,
            certificates,
        ));
        let port = Port {
            stop: stop.clone(),
            drain_timeout: Duration::ZERO,
            ..new_port(NO_TLS)
        };
        spawn_stats_server(
            &background_tasks.tracker,
            port,
            bound.stats_listener,
            Arc::clone(&stats),
        );
        tracing::info!(listen = %bound.stats_addr, "listening for stats");

        let builder = ReportBuilder::new(id, bound.stats_addr, published_ports);
        spawn_reporter(&background_tasks, &stats, builder, &draining);

        Ok(Balancer {
            stats,
            stats_addr: bound.stats_addr,
            draining,
            drain_timeout: background_tasks.settings.drain_timeout,
            node_listener,
            web_listener,
            stop,
            tasks: background_tasks.tracker,
        })
    }
}

/// Starts the discovery of a pool's backends, and the proxy in front of them.
fn start_pool(
    bound: BoundPool,
    mut port: Port,
    background_tasks: &DiscoveryTasks,
    health: &Arc<ServiceHealth>,
    stop: &CancellationToken,
) -> (ProxyListener, MonitoredListener) {
    let BoundPool {
        kind,
        config,
        listener,
        listen,
    } = bound;
    let is_secure = config.tls.is_some();
    if let (Kind::Web, Some(tls)) = (kind, config.tls.clone()) {
        // Accept plain HTTP as well as TLS, so that the proxy can redirect browsers to HTTPS.
        port.security = Security::Either(tls);
    }

    let requests_per_client = background_tasks.settings.newer.requests_per_client;
    let pool = Pool::for_listener(kind, port.clients.clone())
        .with_requests_per_client(requests_per_client.filter(|_| kind == Kind::Web));
    let pool = Arc::new(pool);
    // The default pool gets the requests that match no other route.
    let default_pool = config.has_default_backends().then(|| Arc::clone(&pool));
    let routes = Arc::new(Routes::new(config.files.clone(), default_pool));
    if kind == Kind::Web {
        health.set_listener(&pool, &routes);
    }
    let tracker = &background_tasks.tracker;
    if kind == Kind::Node && exposure::is_exposed(listen, config.tls.as_ref()) {
        let warning = exposure::warn_if_open(listen, Arc::clone(&pool));
        tracker.spawn(stop.clone().run_until_cancelled_owned(warning));
    }
    background_tasks.start(config, &pool, &routes, stop);

    let responses = Arc::new(ResponseStats::default());
    let sampling = sample_response_times(Arc::clone(&responses));
    tracker.spawn(stop.clone().run_until_cancelled_owned(sampling));
    let monitored = MonitoredListener {
        pool: Arc::clone(&pool),
        listen,
        routes: Arc::clone(&routes),
        is_secure,
        responses: Arc::clone(&responses),
    };

    let proxy = Proxy::new(
        kind,
        routes,
        background_tasks.settings.access_log.clone(),
        is_secure,
    )
    .with_cache(background_tasks.settings.has_cache)
    .with_write_limit(background_tasks.settings.newer.writes_per_minute)
    .with_service_health(health)
    .with_trusted_proxies(background_tasks.settings.trusted_proxies.clone());
    let listener = ProxyListener::start(port, listener, proxy, pool, responses);
    (listener, monitored)
}

/// The ports for the links on the stats page and in the console.
fn published_ports(settings: &Settings) -> PublishedPorts {
    PublishedPorts {
        console: settings.newer.console_port,
        site: settings.newer.site_port,
        stats: settings.newer.stats_page_port,
    }
}

/// Starts the reports to the nodes, if the balancer serves any.
fn spawn_reporter(
    tasks: &DiscoveryTasks,
    stats: &Arc<Stats>,
    builder: ReportBuilder,
    draining: &CancellationToken,
) {
    let mut pools = stats.listeners().iter().map(|listener| &listener.pool);
    if let Some(nodes) = pools.find(|pool| pool.kind == Kind::Node) {
        let login = Arc::clone(&tasks.settings.login);
        let reporter = Reporter::new(Arc::clone(stats), builder, Arc::clone(nodes), login);
        tasks.tracker.spawn(reporter.run(draining.clone()));
    }
}

fn spawn_redirect_server(tasks: &TaskTracker, port: Port, redirect: BoundRedirect) {
    let https_port = redirect.https_port;
    tasks.spawn(port.serve(redirect.listener, move |_| {
        move |request: Request<Incoming>| {
            let response = redirect_to_https(request.uri(), request.headers(), Some(https_port));
            std::future::ready(response)
        }
    }));
    tracing::info!(listen = %redirect.listen, https_port, "redirecting to HTTPS");
}

fn spawn_stats_server(tasks: &TaskTracker, port: Port, listener: TcpListener, stats: Arc<Stats>) {
    tasks.spawn(port.serve(listener, move |_| {
        let stats = Arc::clone(&stats);
        move |request: Request<Incoming>| {
            std::future::ready(stats.respond(request.method(), request.uri(), request.headers()))
        }
    }));
}

impl Balancer {
    /// Address of the client listener for this kind of backend.
    #[must_use]
    pub fn listen_addr(&self, kind: Kind) -> Option<SocketAddr> {
        self.stats
            .listeners()
            .iter()
            .find(|entry| entry.pool.kind == kind)
            .map(|entry| entry.listen)
    }

    /// Address of the stats listener.
    #[must_use]
    pub fn stats_addr(&self) -> SocketAddr {
        self.stats_addr
    }

    /// Statistics of the balancer.
    #[must_use]
    pub fn stats(&self) -> &Arc<Stats> {
        &self.stats
    }

    /// Stops accepting connections, lets requests in flight finish within the drain timeout, and
    /// stops the balancer. Returns whether all of them finished. Watches and other streams without
    /// an end are closed first.
    pub async fn shutdown(self) -> bool {
        let started = Instant::now();
        let deadline = started + self.drain_timeout;
        self.draining.cancel();

        // Web apps may reach the store through this balancer, so its port stays open until they
        // have responded.
        let mut finished = true;
        if let Some(web_listener) = self.web_listener {
            finished &= web_listener.drain(deadline).await;
        }
        if let Some(node_listener) = self.node_listener {
            finished &= node_listener
                .drain(deadline.max(Instant::now() + STORE_DRAIN_MIN))
                .await;
        }

        tracing::info!(took = ?started.elapsed(), finished, "all clients have disconnected");
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        finished
    }
}

/// The settings of a listener, with the limits from the configuration.
fn port_config(settings: &Settings, tls: Option<ServerTls>, connections_max: usize) -> Port {
    Port {
        security: tls.map_or(Security::Plain, Security::Tls),
        clients: Clients::new(connections_max, settings.limits.in_flight_max),
        timing: Timing {
            // The timeout for the first request of a connection.
            first: settings.listener.first_timeout,
            ..Timing::default()
        },
        window_bytes: REQUEST_WINDOW_BYTES,
        stop: CancellationToken::new(),
        drain_timeout: settings.drain_timeout,
    }
}

/// Returns the socket and its actual address, which differs from `addr` if that has port 0.
fn bind(flag: &'static str, addr: SocketAddr) -> Result<(TcpListener, SocketAddr), StartError> {
    let bind_error = |source| StartError::Bind { flag, addr, source };
    let listener = kv_serve::internals::bind(addr).map_err(bind_error)?;
    let addr = listener.local_addr().map_err(bind_error)?;
    Ok((listener, addr))
}
