//! Starts the tasks that find, check and sample the backends of pools.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::balancer::{Config, PoolConfig};
use crate::check::Checks;
use crate::discovery::{Discovery, DiscoveryConfig};
use crate::pool::Pool;
use crate::resolve::Resolve;
use crate::routes::{Keeper, Open, Routes};
use crate::seed::Seed;
use crate::services::{self, Announced, SERVICES};

/// Interval between samples of the request rates.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the tasks that find the backends of pools.
#[derive(Clone)]
pub(crate) struct Search {
    pub config: Arc<Config>,
    /// The balancer's own listeners.
    pub own: Vec<SocketAddr>,
    pub resolver: Arc<dyn Resolve>,
    pub tasks: TaskTracker,
}

impl Search {
    /// Starts discovery for a listener: for its pool, and for services with a path.
    pub(crate) fn begin(
        &self,
        found_by: PoolConfig,
        pool: &Arc<Pool>,
        routes: &Arc<Routes>,
        stop: &CancellationToken,
    ) {
        let prefix = found_by.service.map(|service| format!("{SERVICES}{service}/"));
        let instances = self.follow(prefix, stop);
        let checks = Checks::new(pool.kind, self.config.check);
        self.keep(pool, found_by.seeds, instances, &checks, stop);
        if found_by.has_routes {
            let announced = self.follow(Some(SERVICES.to_owned()), stop);
            let keeper = Keeper::new(Arc::clone(routes), self.clone().opener(checks));
            self.tasks.spawn(keeper.run(announced, stop.clone()));
        }
    }

    /// Follows the announcements below a prefix. Without a prefix, there are none.
    fn follow(&self, prefix: Option<String>, stop: &CancellationToken) -> watch::Receiver<Announced> {
        let (announced, found) = watch::channel(Announced::new());
        if let Some((prefix, client)) = prefix.zip(self.config.store.clone()) {
            self.tasks
                .spawn(services::follow(client, prefix, announced, stop.clone()));
        }
        found
    }

    /// Returns the function that creates pools for services with a path.
    fn opener(self, checks: Arc<Checks>) -> Open {
        Box::new(move |stop| {
            let pool = Arc::new(Pool::of_service(self.config.route_in_flight_max));
            let (announced, found) = watch::channel(Announced::new());
            self.keep(&pool, Vec::new(), found, &checks, &stop);
            (pool, announced)
        })
    }

    /// Keeps the backends of a pool up to date until `stop` is cancelled.
    fn keep(
        &self,
        pool: &Arc<Pool>,
        seeds: Vec<Seed>,
        instances: watch::Receiver<Announced>,
        checks: &Arc<Checks>,
        stop: &CancellationToken,
    ) {
        let config = DiscoveryConfig {
            seeds,
            interval: self.config.discovery_interval,
            drain_timeout: self.config.drain_timeout,
            checks: Arc::clone(checks),
            thresholds: self.config.thresholds,
            limits: self.config.limits,
            instances,
            tls: self.config.backend_tls.clone(),
            login: Arc::clone(&self.config.login),
            own: self.own.clone(),
        };
        let discovery = Discovery::new(config, Arc::clone(pool), Arc::clone(&self.resolver));
        self.tasks.spawn(discovery.run(stop.clone()));
        self.tasks.spawn(sample_rates(Arc::clone(pool), stop.clone()));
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
