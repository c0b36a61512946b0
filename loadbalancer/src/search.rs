//! Starts the tasks that find, check and sample the backends of pools.

use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kv_client::Client;
use kv_client::internals::has_endpoint;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::backend::Kind;
use crate::check::HealthChecks;
use crate::config::{PoolConfig, Settings};
use crate::discovery::{Discovery, DiscoveryConfig};
use crate::pool::Pool;
use crate::resolve::Resolve;
use crate::routes::{Keeper, Open, Routes};
use crate::seed::Seed;
use crate::services::{self, Announced, Change, Nodes, Rejections, SERVICES, Sources};

/// Interval between samples of the request rates.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the tasks that find the backends of pools.
#[derive(Clone)]
pub(crate) struct Search {
    pub settings: Arc<Settings>,
    /// The balancer's own listeners.
    pub own: Vec<SocketAddr>,
    pub resolver: Arc<dyn Resolve>,
    pub tasks: TaskTracker,
    /// Set when the discovery of storage nodes begins, which must be before that of services.
    nodes: OnceLock<Nodes>,
}

/// What the pools of one listener share.
struct Shared {
    checks: Arc<HealthChecks>,
    rejections: Arc<Rejections>,
}

impl Search {
    pub(crate) fn new(
        settings: Settings,
        own: Vec<SocketAddr>,
        resolver: Arc<dyn Resolve>,
    ) -> Search {
        Search {
            settings: Arc::new(settings),
            own,
            resolver,
            tasks: TaskTracker::new(),
            nodes: OnceLock::new(),
        }
    }

    /// Starts discovery for a listener: for its pool, and for services with a path.
    pub(crate) fn begin(
        &self,
        found_by: PoolConfig,
        pool: &Arc<Pool>,
        routes: &Arc<Routes>,
        stop: &CancellationToken,
    ) {
        let shared = Shared {
            checks: HealthChecks::new(pool.kind, self.settings.check),
            rejections: Arc::clone(routes.rejections()),
        };
        let (all, instances) = watch::channel(Announced::new());
        if let Some(service) = found_by.service {
            let changes = self.follow(format!("{SERVICES}{service}/"), &shared, stop);
            self.tasks.spawn(services::collect(changes, all));
        }
        self.keep(pool, found_by.seeds, instances, &shared, stop);
        if found_by.has_routes {
            let changes = self.follow(SERVICES.to_owned(), &shared, stop);
            let keeper = Keeper::new(Arc::clone(routes), self.clone().opener(shared));
            self.tasks.spawn(keeper.run(changes));
        }
    }

    /// Follows the announcements below a prefix. The channel is closed when `stop` is cancelled, or
    /// at once without a store.
    fn follow(
        &self,
        prefix: String,
        shared: &Shared,
        stop: &CancellationToken,
    ) -> mpsc::Receiver<Vec<Change>> {
        let (found, changes) = mpsc::channel(1);
        if let Some(client) = self.settings.store.clone() {
            let follow = services::follow(
                self.sources(client),
                prefix,
                Arc::clone(&shared.rejections),
                found,
            );
            self.tasks
                .spawn(stop.clone().run_until_cancelled_owned(follow));
        }
        changes
    }

    fn sources(&self, store: Client) -> Sources {
        // A program that embeds the balancer can keep announcements in another store than the one
        // it serves.
        let mut seeds = self.settings.nodes.iter().flat_map(|nodes| &nodes.seeds);
        let is_served = seeds.any(|seed| has_endpoint(&store, &seed.host, seed.port));
        let nodes = self.nodes.get().filter(|_| is_served).cloned();
        Sources { store, nodes }
    }

    /// Returns the function that creates pools for services with a path.
    fn opener(self, shared: Shared) -> Open {
        Box::new(move |stop| {
            let pool = Arc::new(Pool::for_service(self.settings.route_in_flight_max));
            let (announced, found) = watch::channel(Announced::new());
            self.keep(&pool, Vec::new(), found, &shared, &stop);
            (pool, announced)
        })
    }

    /// Keeps the backends of a pool up to date until `stop` is cancelled.
    fn keep(
        &self,
        pool: &Arc<Pool>,
        seeds: Vec<Seed>,
        instances: watch::Receiver<Announced>,
        shared: &Shared,
        stop: &CancellationToken,
    ) {
        let config = DiscoveryConfig {
            seeds,
            interval: self.settings.discovery_interval,
            drain_timeout: self.settings.drain_timeout,
            checks: Arc::clone(&shared.checks),
            rejections: Arc::clone(&shared.rejections),
            thresholds: self.settings.thresholds,
            limits: self.settings.limits,
            instances,
            tls: self.settings.backend_tls.clone(),
            login: Arc::clone(&self.settings.login),
            listen_addrs: self.own.clone(),
        };
        let discovery = Discovery::new(config, Arc::clone(pool), Arc::clone(&self.resolver));
        if pool.kind == Kind::Node {
            self.nodes.get_or_init(|| Nodes {
                pool: Arc::clone(pool),
                cluster: discovery.cluster(),
            });
        }
        self.tasks.spawn(discovery.run(stop.clone()));
        self.tasks
            .spawn(sample_rates(Arc::clone(pool), stop.clone()));
    }
}

async fn sample_rates(pool: Arc<Pool>, stop: CancellationToken) {
    let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => {}
        }
        for backend in pool.backends().iter() {
            backend
                .history
                .lock()
                .sample(backend.counters.requests.load(Relaxed));
        }
    }
}
