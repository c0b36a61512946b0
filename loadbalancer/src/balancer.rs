//! Starts and stops the balancer: its listeners and the discovery for each pool.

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
use crate::config::Settings;
use crate::listener::ProxyListener;
use crate::pool::Pool;
use crate::proxy::Proxy;
use crate::redirect::to_https;
use crate::resolve::Resolve;
use crate::routes::Routes;
use crate::search::Search;
use crate::service_health::ServiceHealth;
use crate::stats::{Certificates, PublishedPorts, Stats, StatsPool};

/// Open files reserved for logs, health checks and the balancer's own connections to the store.
const OWN_FILES: usize = 32;
/// The least time for calls to the store on shutdown, even if web requests have used up the drain
/// timeout.
const STORE_DRAIN_MIN: Duration = Duration::from_secs(1);
/// How much of a request body a client can send before the balancer has forwarded it.
const WINDOW_BYTES: u32 = 64 << 10;

/// Errors on startup.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An address could not be bound.
    #[error(
        "{flag} {addr}: {}; choose another ADDR:PORT with {flag}",
        bind_reason(source)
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

fn bind_reason(error: &io::Error) -> String {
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
    nodes: Option<ProxyListener>,
    web: Option<ProxyListener>,
    /// Stops discovery, health checks and the stats listener, after the clients have disconnected.
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl Settings {
    /// Binds all listeners and starts the balancer.
    ///
    /// # Errors
    /// [`StartError::Bind`] if a listener cannot be bound. In that case, nothing is started.
    pub async fn start(self, resolver: Arc<dyn Resolve>) -> Result<Balancer, StartError> {
        let mut bound = Vec::new();
        for (kind, pool) in [(Kind::Node, &self.nodes), (Kind::Web, &self.web)] {
            if let Some(pool) = pool {
                let (listener, addr) = bind(pool.flag, pool.listen)?;
                bound.push((kind, pool.clone(), listener, addr));
            }
        }
        let (stats_listener, stats_addr) = bind("--listen-stats", self.stats)?;
        let mut own: Vec<SocketAddr> = bound
            .iter()
            .map(|(.., addr)| *addr)
            .chain([stats_addr])
            .collect();
        let redirect = match self.redirect {
            Some(redirect) => Some((
                bind("--redirect-http", redirect.listen)?,
                redirect.https_port,
            )),
            None => None,
        };
        own.extend(redirect.iter().map(|((_, addr), _)| *addr));

        let budget = FileBudget {
            connections_max: self.listener.connections_max,
            // Each listener has this limit, and each client of a proxy can need a connection to a
            // backend.
            per_connection: own.len() + bound.len(),
            reserved: OWN_FILES,
        };
        let connections_max = budget.connection_limit(kv_serve::raise_open_files());

        let draining = CancellationToken::new();
        let stop = CancellationToken::new();
        let search = Search::new(self, own, resolver);
        let port = |tls: Option<ServerTls>| port(&search.settings, tls, connections_max);
        let (mut nodes, mut web) = (None, None);
        let mut pools = Vec::new();
        let health = Arc::new(ServiceHealth::default());
        for (kind, found_by, listener, listen) in bound {
            let mut port = port(found_by.tls.clone());
            let is_secure = found_by.tls.is_some();
            if let (Kind::Web, Some(tls)) = (kind, found_by.tls.clone()) {
                // The proxy redirects browsers that use plain HTTP.
                port.security = Security::Either(tls);
            }
            let pool = Arc::new(Pool::of_listener(kind, port.clients.clone()));
            let rest = found_by.has_rest().then(|| Arc::clone(&pool));
            let routes = Arc::new(Routes::new(found_by.files.clone(), rest));
            if kind == Kind::Web {
                health.report_on(&pool, &routes);
            }
            search.begin(found_by, &pool, &routes, &stop);
            pools.push(StatsPool {
                pool: Arc::clone(&pool),
                listen,
                routes: Arc::clone(&routes),
                is_secure,
            });
            let proxy = Proxy::new(kind, routes, search.settings.access_log.clone(), is_secure)
                .with_cache(search.settings.has_cache)
                .with_service_health(&health)
                .behind(search.settings.trusted_proxies.clone());
            let started = Some(ProxyListener::start(port, listener, proxy, pool));
            match kind {
                Kind::Node => nodes = started,
                Kind::Web => web = started,
            }
            tracing::info!(%listen, kind = kind.as_str(), "listening");
        }

        if let Some(((listener, listen), https_port)) = redirect {
            let port = Port {
                stop: draining.clone(),
                ..port(None)
            };
            search.tasks.spawn(port.serve(listener, move |_| {
                move |request: Request<Incoming>| {
                    std::future::ready(to_https(request.uri(), request.headers(), Some(https_port)))
                }
            }));
            tracing::info!(%listen, https_port, "redirecting to HTTPS");
        }

        let published = PublishedPorts {
            console: search.settings.console_port,
            site: search.settings.site_port,
        };
        let certificates = Certificates::monitor(&search.settings);
        let stats = Arc::new(Stats::new(pools, draining.clone(), published, certificates));
        let port = Port {
            stop: stop.clone(),
            drain_timeout: Duration::ZERO,
            ..port(None)
        };
        let shown = Arc::clone(&stats);
        search.tasks.spawn(port.serve(stats_listener, move |_| {
            let shown = Arc::clone(&shown);
            move |request: Request<Incoming>| {
                std::future::ready(shown.respond(
                    request.method(),
                    request.uri(),
                    request.headers(),
                ))
            }
        }));
        tracing::info!(listen = %stats_addr, "listening for stats");
        Ok(Balancer {
            stats,
            stats_addr,
            draining,
            drain_timeout: search.settings.drain_timeout,
            nodes,
            web,
            stop,
            tasks: search.tasks,
        })
    }
}

impl Balancer {
    /// Address of the client listener for this kind of backend.
    #[must_use]
    pub fn listen_addr(&self, kind: Kind) -> Option<SocketAddr> {
        self.stats
            .pools()
            .iter()
            .find(|p| p.pool.kind == kind)
            .map(|p| p.listen)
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
        if let Some(web) = self.web {
            finished &= web.drain(deadline).await;
        }
        if let Some(nodes) = self.nodes {
            finished &= nodes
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
fn port(settings: &Settings, tls: Option<ServerTls>, connections_max: usize) -> Port {
    Port {
        security: tls.map_or(Security::Plain, Security::Tls),
        clients: Clients::new(connections_max, settings.limits.in_flight_max),
        timing: Timing {
            first: settings.listener.first_timeout,
            ..Timing::default()
        },
        window_bytes: WINDOW_BYTES,
        stop: CancellationToken::new(),
        drain_timeout: settings.drain_timeout,
    }
}

fn bind(flag: &'static str, addr: SocketAddr) -> Result<(TcpListener, SocketAddr), StartError> {
    let error = |source| StartError::Bind { flag, addr, source };
    let listener = kv_serve::internals::bind(addr).map_err(error)?;
    let addr = listener.local_addr().map_err(error)?;
    Ok((listener, addr))
}
