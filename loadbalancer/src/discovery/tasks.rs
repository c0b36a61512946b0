//! Starts the tasks that find, check and sample the backends of pools.
//!
//! Backends come from seeds, which are configured hosts, and from announcements.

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
use crate::routes::{PoolFactory, RouteUpdater, Routes};
use crate::services::{
    self, AnnouncementChange, AnnouncementSources, Announcements, Rejections, SERVICES_PREFIX,
    StorageNodes,
};
use crate::telemetry::responses::ResponseStats;
use crate::upstream::resolve::Resolve;
use crate::upstream::seed::Seed;

/// Interval between samples of the request rates.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the tasks that find the backends of pools.
#[derive(Clone)]
pub(crate) struct DiscoveryTasks {
    pub settings: Arc<Settings>,
    /// The balancer's own listeners.
    pub listen_addrs: Vec<SocketAddr>,
    pub resolver: Arc<dyn Resolve>,
    pub tracker: TaskTracker,
    /// Set when the discovery of storage nodes begins, which must be before that of services.
    storage_nodes: OnceLock<StorageNodes>,
}

/// What the pools of one listener share.
struct ListenerContext {
    checks: Arc<HealthChecks>,
    /// Lists the announcements and paths that were rejected, with the reasons.
    rejections: Arc<Rejections>,
}

impl DiscoveryTasks {
    pub(crate) fn new(
        settings: Settings,
        listen_addrs: Vec<SocketAddr>,
        resolver: Arc<dyn Resolve>,
    ) -> DiscoveryTasks {
        DiscoveryTasks {
            settings: Arc::new(settings),
            listen_addrs,
            resolver,
            tracker: TaskTracker::new(),
            storage_nodes: OnceLock::new(),
        }
    }

    /// Starts discovery for a listener: for its pool, and for services with a path.
    pub(crate) fn start(
        &self,
        config: PoolConfig,
        pool: &Arc<Pool>,
        routes: &Arc<Routes>,
        stop: &CancellationToken,
    ) {
        let context = ListenerContext {
            checks: HealthChecks::new(pool.kind, self.settings.check),
            rejections: Arc::clone(routes.rejections()),
        };

        let (sender, instances) = watch::channel(Announcements::new());
        // The instances of this service are backends of the listener's own pool, beside the seeds.
        if let Some(service) = config.service {
            let changes =
                self.follow_announcements(format!("{SERVICES_PREFIX}{service}/"), &context, stop);
            self.tracker
                .spawn(services::collect_announcements(changes, sender));
        }
        self.spawn_pool_tasks(pool, config.seeds, instances, &context, stop);

        if config.has_routes {
            let changes = self.follow_announcements(SERVICES_PREFIX.to_owned(), &context, stop);
            let updater =
                RouteUpdater::new(Arc::clone(routes), self.clone().into_pool_factory(context));
            self.tracker.spawn(updater.run(changes));
        }
    }

    /// Follows the announcements below a prefix. The channel is closed when `stop` is cancelled, or
    /// at once without a store.
    fn follow_announcements(
        &self,
        prefix: String,
        context: &ListenerContext,
        stop: &CancellationToken,
    ) -> mpsc::Receiver<Vec<AnnouncementChange>> {
        let (sender, changes) = mpsc::channel(1);
        if let Some(client) = self.settings.store.clone() {
            let follow = services::follow_announcements(
                self.announcement_sources(client),
                prefix,
                Arc::clone(&context.rejections),
                sender,
            );
            self.tracker
                .spawn(stop.clone().run_until_cancelled_owned(follow));
        }
        changes
    }

    fn announcement_sources(&self, store: Client) -> AnnouncementSources {
        // A program that embeds the balancer can keep announcements in another store than the one
        // it serves.
        let mut seeds = self.settings.nodes.iter().flat_map(|nodes| &nodes.seeds);
        let is_store_served_by_balancer =
            seeds.any(|seed| has_endpoint(&store, &seed.host, seed.port));

        let nodes = if is_store_served_by_balancer {
            self.storage_nodes.get().cloned()
        } else {
            None
        };
        AnnouncementSources { store, nodes }
    }

    /// Returns the function that creates pools for services with a path.
    fn into_pool_factory(self, context: ListenerContext) -> PoolFactory {
        Box::new(move |stop| {
            let pool = Arc::new(Pool::for_service(self.settings.route_in_flight_max));
            let (sender, receiver) = watch::channel(Announcements::new());
            let seeds = Vec::new();
            self.spawn_pool_tasks(&pool, seeds, receiver, &context, &stop);
            (pool, sender)
        })
    }

    /// Keeps the backends of a pool up to date until `stop` is cancelled.
    fn spawn_pool_tasks(
        &self,
        pool: &Arc<Pool>,
        seeds: Vec<Seed>,
        instances: watch::Receiver<Announcements>,
        context: &ListenerContext,
        stop: &CancellationToken,
    ) {
        let store = self
            .settings
            .store
            .clone()
            .filter(|_| pool.kind == Kind::Web);
        let config = DiscoveryConfig {
            seeds,
            interval: self.settings.discovery_interval,
            drain_timeout: self.settings.drain_timeout,
            checks: Arc::clone(&context.checks),
            rejections: Arc::clone(&context.rejections),
            thresholds: self.settings.thresholds,
            limits: self.settings.limits,
            instances,
            sources: store.map(|store| self.announcement_sources(store)),
            tls: self.settings.backend_tls.clone(),
            login: Arc::clone(&self.settings.login),
            listen_addrs: self.listen_addrs.clone(),
        };

        let discovery = Discovery::new(config, Arc::clone(pool), Arc::clone(&self.resolver));
        if pool.kind == Kind::Node {
            self.storage_nodes.get_or_init(|| StorageNodes {
                pool: Arc::clone(pool),
                cluster: discovery.cluster(),
            });
        }

        self.tracker.spawn(discovery.run(stop.clone()));
        self.tracker
            .spawn(sample_request_rates(Arc::clone(pool), stop.clone()));
    }
}

/// Advances the window of a listener's response times once a second, until it is dropped.
pub(crate) async fn sample_response_times(responses: Arc<ResponseStats>) {
    let mut ticks = sample_ticks();
    loop {
        ticks.tick().await;
        responses.sample();
    }
}

/// Records the number of requests to each backend once a second, for the charts on the stats page.
async fn sample_request_rates(pool: Arc<Pool>, stop: CancellationToken) {
    let mut ticks = sample_ticks();
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => {}
        }

        for backend in pool.backends().iter() {
            backend
                .history
                .lock()
                .record_total(backend.counters.requests.load(Relaxed));
        }
    }
}

/// After a pause of the process, the ticks that were missed are not made up for: samples that are
/// taken at once say nothing, and a long pause would keep a core busy.
fn sample_ticks() -> tokio::time::Interval {
    let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    ticks
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, advance};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn samples_that_a_pause_has_prevented_are_not_made_up_for() {
        let mut ticks = sample_ticks();
        ticks.tick().await;
        advance(60 * SAMPLE_INTERVAL).await;

        ticks.tick().await;
        let resumed_at = Instant::now();
        ticks.tick().await;
        assert!(resumed_at.elapsed() >= SAMPLE_INTERVAL);
    }
}
