//! Keeps the routes in sync with the announcements.
//!
//! A path that is no longer claimed is kept for [`UNCLAIMED_RETENTION`]. Until then, clients learn
//! that the service is unavailable, instead of getting a page of a service with a shorter path.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::claims::PathClaims;
use super::table::{Route, Routes};
use crate::pool::Pool;
use crate::request::route_path::{Path, paths_below};
use crate::services::{AnnouncementChange, Announcements, RejectedPart, Rejection, run_blocking};

/// How long a path is kept after its last claim has disappeared.
const UNCLAIMED_RETENTION: Duration = Duration::from_secs(10 * 60);
/// Maximum number of paths. Each has a pool with its own tasks, connections and metrics.
const ROUTES_MAX: usize = 1024;

/// Creates a pool for the instances that are sent through the returned channel. The token ends its
/// discovery.
pub(crate) type PoolFactory =
    Box<dyn Fn(CancellationToken) -> (Arc<Pool>, watch::Sender<Announcements>) + Send>;

/// Applies changes of the announcements to the routing table, and owns the pools of its routes.
pub(crate) struct RouteUpdater {
    routes: Arc<Routes>,
    create_pool: PoolFactory,
    claims: PathClaims,
    active_routes: BTreeMap<Path, ActiveRoute>,
    /// Paths that get a route once there are fewer than `ROUTES_MAX`. The `Rejection` lists a path
    /// on the stats page, and is `None` until the path has been reported.
    waiting_paths: BTreeMap<Path, Option<Rejection>>,
    /// Claims to paths of other services. They stay on the stats page until they are dropped.
    rejected_claims: BTreeMap<Path, Vec<Rejection>>,
    /// Whether `active_routes` has paths that differ from the published ones.
    is_table_stale: bool,
}

/// The state of a path that belongs to a service.
struct ActiveRoute {
    service: String,
    pool: Arc<Pool>,
    /// Passes the announcements that claim the path to the pool's discovery of backends.
    announcements_sender: watch::Sender<Announcements>,
    /// When the last claim of the path disappeared.
    unclaimed_since: Option<Instant>,
    /// Ends the discovery of backends when the route is dropped.
    _discovery_guard: DropGuard,
}

impl RouteUpdater {
    /// Creates an updater for `routes`, which count as loading until its first update.
    #[must_use]
    pub(crate) fn new(routes: Arc<Routes>, create_pool: PoolFactory) -> RouteUpdater {
        routes.set_loading(true);
        RouteUpdater {
            routes,
            create_pool,
            claims: PathClaims::default(),
            active_routes: BTreeMap::new(),
            waiting_paths: BTreeMap::new(),
            rejected_claims: BTreeMap::new(),
            is_table_stale: false,
        }
    }

    /// Runs until the channel is closed. Without a store, it is closed from the start.
    pub(crate) async fn run(mut self, mut changes: mpsc::Receiver<Vec<AnnouncementChange>>) {
        loop {
            let oldest_unclaimed_since = self
                .active_routes
                .values()
                .filter_map(|route| route.unclaimed_since)
                .min();
            let received = match oldest_unclaimed_since {
                // A timeout becomes an empty update, which removes the expired routes.
                Some(unclaimed_since) => {
                    tokio::time::timeout_at(unclaimed_since + UNCLAIMED_RETENTION, changes.recv())
                        .await
                        .unwrap_or(Some(Vec::new()))
                }
                None => changes.recv().await,
            };
            let Some(changes) = received else {
                return self.routes.set_loading(false);
            };

            // The updater moves to a blocking thread, and is returned from there.
            let update = run_blocking(move || {
                self.update(&changes);
                self.routes.set_loading(false);
                self
            });
            // There is no result if the runtime is shutting down.
            let Some(updater) = update.await else {
                return;
            };
            self = updater;
        }
    }

    fn update(&mut self, changes: &[AnnouncementChange]) {
        let now = Instant::now();
        let mut changed_paths = BTreeSet::new();
        for change in changes {
            self.claims.apply(change);
            // Counts the instances of each service that claim no path.
            self.routes.update_pathless_counts(change);
            for instance in change.old.iter().chain(&change.new) {
                changed_paths.extend(&instance.paths);
            }
        }

        let expired = self
            .active_routes
            .iter()
            .filter(|(_, route)| route.is_expired(now));
        let mut affected: BTreeSet<Path> = expired.map(|(path, _)| path.clone()).collect();
        for path in changed_paths {
            // A changed reservation also affects the paths below it.
            if self.claims.update_reservation(path) {
                affected.extend(
                    self.claims
                        .paths_below(path)
                        .chain(paths_below(&self.active_routes, path))
                        .cloned(),
                );
            }
            affected.insert(path.clone());
        }

        for path in &affected {
            self.reconcile_route(path, now);
        }
        self.add_waiting_routes();
        for path in &affected {
            self.report_rejections(path);
        }

        if std::mem::take(&mut self.is_table_stale) {
            self.publish();
        }
    }

    /// Updates or removes the route of a path. A claimed path without a route is queued for one.
    fn reconcile_route(&mut self, path: &Path, now: Instant) {
        let owner = self.claims.owner(path);
        let is_claimed = owner.is_some();

        if let Some(route) = self.active_routes.get_mut(path) {
            if is_claimed {
                route.unclaimed_since = None;
            } else if route.unclaimed_since.is_none() {
                route.unclaimed_since = Some(now);
            }

            // An unclaimed route stays until it expires, unless its path is reserved for another
            // service.
            let next_owner = owner.or_else(|| self.claims.reserving_service(path));
            let keeps_owner = next_owner.is_none_or(|service| service == route.service);
            if keeps_owner && !route.is_expired(now) {
                return route.set_announcements(self.claims.announcements(path, &route.service));
            }

            self.remove_route(path);
            // If the path has a new owner, add its route at once, ahead of the paths that are
            // waiting for room in the table.
            return self.add_route(path.clone());
        }

        if is_claimed {
            self.waiting_paths.entry(path.clone()).or_default();
        } else {
            self.waiting_paths.remove(path);
        }
    }

    /// Adds routes for the waiting paths. If the table is full, it evicts the route that has been
    /// unclaimed the longest, or stops if all are claimed.
    fn add_waiting_routes(&mut self) {
        while !self.waiting_paths.is_empty() {
            if self.active_routes.len() >= ROUTES_MAX {
                let unclaimed = self
                    .active_routes
                    .iter()
                    .filter_map(|(path, route)| Some((route.unclaimed_since?, path)));
                let Some((_, oldest)) = unclaimed.min() else {
                    return;
                };
                self.remove_route(&oldest.clone());
            }

            if let Some((path, _)) = self.waiting_paths.pop_first() {
                self.add_route(path);
            }
        }
    }

    /// Adds a route for the owner of a path, if there is one.
    fn add_route(&mut self, path: Path) {
        let Some(service) = self.claims.owner(&path) else {
            return;
        };

        tracing::info!(%path, service, "route added");
        let stop = CancellationToken::new();
        let (pool, announcements_sender) = (self.create_pool)(stop.clone());
        let route = ActiveRoute {
            service: service.to_owned(),
            pool,
            announcements_sender,
            unclaimed_since: None,
            _discovery_guard: stop.drop_guard(),
        };
        route.set_announcements(self.claims.announcements(&path, service));

        self.active_routes.insert(path, route);
        self.is_table_stale = true;
    }

    fn remove_route(&mut self, path: &Path) {
        if let Some(route) = self.active_routes.remove(path) {
            tracing::info!(%path, service = route.service, "route removed");
            self.is_table_stale = true;
        }
    }

    /// Reports why claims to a path have no route: the table is full, or another service owns it.
    fn report_rejections(&mut self, path: &Path) {
        let rejections = self.routes.rejections();
        // A waiting path is reported only once.
        if let Some(rejection @ None) = self.waiting_paths.get_mut(path) {
            let reason = format_args!("the balancer has reached the limit of {ROUTES_MAX} paths");
            let service = None;
            *rejection = Some(rejections.report(RejectedPart::Path, service, path, reason));
        }

        let mut rejected = Vec::new();
        for (service, _, reason) in self.claims.rejections(path) {
            let reason = format!("the path {reason}");
            rejected.push(rejections.report(RejectedPart::Path, Some(service), path, reason));
        }

        if rejected.is_empty() {
            self.rejected_claims.remove(path);
        } else {
            self.rejected_claims.insert(path.clone(), rejected);
        }
    }

    fn publish(&self) {
        self.routes
            .publish(self.active_routes.iter().map(|(path, route)| Route {
                path: path.clone(),
                service: route.service.clone(),
                pool: Arc::clone(&route.pool),
            }));
    }
}

impl ActiveRoute {
    fn is_expired(&self, now: Instant) -> bool {
        self.unclaimed_since
            .is_some_and(|since| now - since >= UNCLAIMED_RETENTION)
    }

    /// Updates the announcements of this service that claim this path.
    fn set_announcements(&self, announcements: Option<&Announcements>) {
        let announcements = announcements.cloned().unwrap_or_default();
        self.announcements_sender.send_replace(announcements);
    }
}

#[cfg(test)]
mod tests;
