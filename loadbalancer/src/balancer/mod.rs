//! Starts and stops the balancer: its listeners and the discovery for each pool.

mod error;
mod exposure;
mod handover;
mod sockets;
mod take_over;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::Request;
use hyper::body::Incoming;
use kv_serve::{Clients, FileBudget, Port, Security, Timing, shutdown_deadline};
use kv_tls::ServerTls;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::error::StartError;
pub(crate) use self::exposure::is_exposed;
use self::handover::Succession;
use self::sockets::{BoundListeners, BoundPool, BoundPort};
use crate::backend::Kind;
use crate::config::Settings;
use crate::discovery::tasks::{DiscoveryTasks, sample_response_times};
use crate::pool::Pool;
use crate::proxy::Proxy;
use crate::proxy::listener::ProxyListener;
use crate::proxy::service_health::ServiceHealth;
use crate::response::redirect::redirect_to_https;
use crate::routes::Routes;
use crate::stats::reporter::Reporter;
use crate::stats::{Certificates, MonitoredListener, ReportBuilder, Stats};
use crate::telemetry::responses::ResponseStats;
use crate::upstream::resolve::Resolve;

/// Open files reserved for logs, health checks and the balancer's own connections to the store.
const RESERVED_FILES: usize = 32;
/// The minimum time for calls to the store on shutdown, even if web requests have used up the drain
/// timeout.
const STORE_DRAIN_MIN: Duration = Duration::from_secs(1);
/// The time that requests to the stats listener have to finish once it has closed.
const STATS_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How much of a request body a client can send before the balancer has forwarded it.
const REQUEST_WINDOW_BYTES: u32 = 64 << 10;
/// The listeners for redirects and stats serve only plain HTTP.
const NO_TLS: Option<ServerTls> = None;

/// A running balancer.
#[derive(Debug)]
pub struct Balancer {
    stats: Arc<Stats>,
    stats_addr: SocketAddr,
    /// Its `draining` token also makes `/readyz` fail.
    succession: Succession,
    drain_timeout: Duration,
    drain_timeout_if_replaced: Duration,
    node_listener: Option<ProxyListener>,
    web_listener: Option<ProxyListener>,
    /// Stops discovery, health checks and the stats listener, after the clients have disconnected.
    stop: CancellationToken,
    tasks: TaskTracker,
}

/// A proxy that is finding its backends, and accepts no clients yet.
struct PreparedProxy {
    port: Port,
    proxy: Proxy,
    pool: Arc<Pool>,
    responses: Arc<ResponseStats>,
}

impl Settings {
    /// Binds all listeners and starts the balancer.
    ///
    /// # Errors
    /// [`StartError::Bind`] if a listener cannot be bound or taken over. In that case, nothing is
    /// left running.
    pub async fn start(self, resolver: Arc<dyn Resolve>) -> Result<Balancer, StartError> {
        let bound = BoundListeners::bind(&self).await?;
        let addrs: Vec<SocketAddr> = bound.ports().map(|port| port.address).collect();
        let file_budget = FileBudget {
            connections_max: self.listener.connections_max,
            // The limit applies to each listener separately, so every permitted connection needs
            // one file per listener. Each pool adds another file for the connection to a backend.
            per_connection: addrs.len() + bound.pools.len(),
            reserved: RESERVED_FILES,
        };
        let connections_max = file_budget.connection_limit(kv_serve::raise_open_files());

        let stop = CancellationToken::new();
        let stop_unless_started = stop.clone().drop_guard();
        let tasks = DiscoveryTasks::new(self, addrs, resolver);
        let settings = &tasks.settings;
        let id = format!("{:016x}", rand::random::<u64>());
        // Reports the health of the service instances behind the web listener.
        let health = Arc::new(ServiceHealth::new(id.clone()));
        let (proxies, monitored_listeners): (Vec<_>, Vec<_>) = bound
            .pools
            .iter()
            .map(|pool| prepare_proxy(pool, connections_max, &tasks, &health, &stop))
            .unzip();

        let succession = Succession {
            draining: CancellationToken::new(),
            replaced: CancellationToken::new(),
            port_count: u8::try_from(bound.ports().count()).expect("at most four"),
        };
        let published_ports = settings.published_ports;
        let stats = Arc::new(Stats::new(
            monitored_listeners,
            succession.draining.clone(),
            published_ports,
            Certificates::monitor(settings),
        ));
        take_over::wait_until_ready(&bound, &stats).await?;
        let stop = stop_unless_started.disarm();

        let builder = ReportBuilder::new(id, bound.stats.address, published_ports);
        spawn_reporter(&tasks, &stats, builder, &succession.draining);
        let mut balancer = Balancer {
            stats,
            stats_addr: bound.stats.address,
            succession,
            drain_timeout: settings.drain_timeout,
            drain_timeout_if_replaced: settings.drain_timeout_if_replaced(),
            node_listener: None,
            web_listener: None,
            stop,
            tasks: tasks.tracker.clone(),
        };
        balancer.accept_clients(bound, proxies, || {
            port_config(settings, NO_TLS, connections_max)
        });
        Ok(balancer)
    }
}

/// Starts the discovery of a pool's backends, and creates the proxy in front of them.
fn prepare_proxy(
    bound: &BoundPool,
    connections_max: usize,
    tasks: &DiscoveryTasks,
    health: &Arc<ServiceHealth>,
    stop: &CancellationToken,
) -> (PreparedProxy, MonitoredListener) {
    let BoundPool { kind, config, .. } = bound;
    let (kind, listen, settings) = (*kind, bound.port.address, &tasks.settings);
    let is_secure = config.tls.is_some();
    let mut port = Port {
        // `ProxyListener::drain` enforces the shorter timeout of a balancer that is not replaced.
        drain_timeout: settings.drain_timeout_if_replaced(),
        ..port_config(settings, config.tls.clone(), connections_max)
    };
    if let (Kind::Web, Some(tls)) = (kind, config.tls.clone()) {
        // Accept plain HTTP as well as TLS, so that the proxy can redirect browsers to HTTPS.
        port.security = Security::Either(tls);
    }

    let requests_per_client = settings.requests_per_client;
    let pool = Pool::for_listener(kind, port.clients.clone())
        .with_requests_per_client(requests_per_client.filter(|_| kind == Kind::Web));
    let pool = Arc::new(pool);
    // The default pool gets the requests that match no other route.
    let default_pool = config.has_default_backends().then(|| Arc::clone(&pool));
    let routes = Arc::new(Routes::new(config.files.clone(), default_pool));
    if kind == Kind::Web {
        health.set_listener(&pool, &routes);
    }
    if kind == Kind::Node && is_exposed(listen, config.tls.as_ref()) {
        let warning = exposure::warn_if_open(listen, Arc::clone(&pool));
        tasks
            .tracker
            .spawn(stop.clone().run_until_cancelled_owned(warning));
    }
    tasks.start(config.clone(), &pool, &routes, stop);

    let responses = Arc::new(ResponseStats::default());
    let sampling = sample_response_times(Arc::clone(&responses));
    tasks
        .tracker
        .spawn(stop.clone().run_until_cancelled_owned(sampling));
    let monitored = MonitoredListener {
        pool: Arc::clone(&pool),
        listen,
        routes: Arc::clone(&routes),
        is_secure,
        responses: Arc::clone(&responses),
    };

    let upload_timeout = settings.limits.response_timeout;
    let proxy = Proxy::new(
        kind,
        routes,
        settings.access_log.clone(),
        is_secure,
        upload_timeout,
    )
    .with_cache(settings.has_cache)
    .with_write_limit(settings.writes_per_minute)
    .with_service_health(health)
    .with_trusted_proxies(settings.trusted_proxies.clone());
    let prepared = PreparedProxy {
        port,
        proxy,
        pool,
        responses,
    };
    (prepared, monitored)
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

fn spawn_redirect_server(tasks: &TaskTracker, port: Port, listener: TcpListener, https_port: u16) {
    tasks.spawn(port.serve(listener, move |_| {
        move |request: Request<Incoming>| {
            let response = redirect_to_https(request.uri(), request.headers(), Some(https_port));
            std::future::ready(response)
        }
    }));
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
    /// Begins to serve on all ports. `plain_port` creates the settings of a port without TLS.
    fn accept_clients(
        &mut self,
        bound: BoundListeners,
        proxies: Vec<PreparedProxy>,
        plain_port: impl Fn() -> Port,
    ) {
        for (bound_pool, prepared) in bound.pools.into_iter().zip(proxies) {
            let PreparedProxy {
                port,
                proxy,
                pool,
                responses,
            } = prepared;
            let BoundPool {
                kind, port: socket, ..
            } = bound_pool;
            tracing::info!(listen = %socket.address, kind = kind.as_str(), "listening");
            let listener = self.own_port(socket, &port);
            let started = Some(ProxyListener::start(port, listener, proxy, pool, responses));
            match kind {
                Kind::Node => self.node_listener = started,
                Kind::Web => self.web_listener = started,
            }
        }

        // Redirects stop as soon as the balancer drains, whereas the stats listener stays until the
        // clients have disconnected.
        if let Some((socket, https_port)) = bound.redirect {
            tracing::info!(listen = %socket.address, https_port, "redirecting to HTTPS");
            let port = Port {
                stop: self.succession.draining.child_token(),
                ..plain_port()
            };
            let listener = self.own_port(socket, &port);
            spawn_redirect_server(&self.tasks, port, listener, https_port);
        }

        let port = Port {
            stop: self.stop.child_token(),
            drain_timeout: STATS_DRAIN_TIMEOUT,
            ..plain_port()
        };
        let listener = self.own_port(bound.stats, &port);
        spawn_stats_server(&self.tasks, port, listener, Arc::clone(&self.stats));
        tracing::info!(listen = %self.stats_addr, "listening for stats");
    }

    /// Relieves the previous owner of a socket, and offers it to the next until `port` stops.
    fn own_port(&self, socket: BoundPort, port: &Port) -> TcpListener {
        if let Some(predecessor) = socket.predecessor {
            tracing::info!(listen = %socket.address, "took over the port of another balancer");
            self.tasks.spawn(predecessor.release());
        }
        if let Some(offer) = socket.offer {
            self.tasks
                .spawn(offer.run(port.clone(), socket.protection, self.succession.clone()));
        }
        socket.listener
    }

    /// Serves until `stop` resolves or another balancer takes over, and then shuts down.
    pub(crate) async fn run_until(self, mut stop: BoxFuture<'_, ()>) {
        let drain_timeout = self.drain_timeout;
        let replaced = self.succession.replaced.clone();
        if replaced.run_until_cancelled(&mut stop).await.is_some() {
            tracing::info!("draining");
            // Until it is dropped, this ends the process if the shutdown hangs.
            let _deadline = shutdown_deadline(drain_timeout);
            self.shutdown().await;
            return;
        }

        tracing::info!("draining, because another balancer has taken over");
        let _deadline = shutdown_deadline(self.drain_timeout_if_replaced);
        let stopped = async {
            stop.await;
            sleep(drain_timeout).await;
        };
        tokio::select! {
            _all_finished = self.shutdown() => {}
            () = stopped => {}
        }
    }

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
        let is_replaced = self.succession.replaced.is_cancelled();
        let deadline = if is_replaced {
            started + self.drain_timeout_if_replaced
        } else {
            started + self.drain_timeout
        };
        self.succession.draining.cancel();

        // Web apps may reach the store through this balancer, so its port stays open until they
        // have responded.
        let mut finished = true;
        if let Some(web_listener) = self.web_listener {
            // A WebSocket may never end, and would keep the site closed for the whole timeout.
            if !is_replaced {
                web_listener.end_idle_tunnels();
            }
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
