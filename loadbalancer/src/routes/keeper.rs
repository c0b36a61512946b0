//! Keeps the routes in step with the announcements.
//!
//! A path that is no longer claimed is kept for [`KEPT`]. Until then, clients learn that the
//! service is unavailable, instead of getting a page of a service with a shorter path.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::claims::Claims;
use super::table::{Route, Routes};
use crate::pool::Pool;
use crate::route_path::{Path, paths_below};
use crate::services::{Announced, Change, Part, Rejection, off_the_workers};

/// How long a path is kept after its last claim has disappeared.
const KEPT: Duration = Duration::from_secs(10 * 60);
/// Maximum number of paths. Each has a pool with its own tasks, connections and metrics.
const ROUTES_MAX: usize = 1024;

/// Creates a pool for the instances that are sent through the returned channel. The token ends its
/// discovery.
pub(crate) type Open =
    Box<dyn Fn(CancellationToken) -> (Arc<Pool>, watch::Sender<Announced>) + Send>;

pub(crate) struct Keeper {
    routes: Arc<Routes>,
    open: Open,
    claims: Claims,
    held: BTreeMap<Path, Held>,
    /// Paths that get a route once there is room.
    waiting: BTreeMap<Path, Option<Rejection>>,
    /// Claims to paths of other services.
    refused: BTreeMap<Path, Vec<Rejection>>,
    /// Whether `held` has paths that differ from the published ones.
    is_table_stale: bool,
}

/// The state of a path that belongs to a service.
struct Held {
    service: String,
    pool: Arc<Pool>,
    instances: watch::Sender<Announced>,
    /// When the last claim of the path disappeared.
    unclaimed_since: Option<Instant>,
    /// Ends the discovery of backends.
    _stop: DropGuard,
}

impl Keeper {
    /// Keeps these routes, with pools created by `open`.
    #[must_use]
    pub(crate) fn new(routes: Arc<Routes>, open: Open) -> Keeper {
        routes.set_loading(true);
        Keeper {
            routes,
            open,
            claims: Claims::default(),
            held: BTreeMap::new(),
            waiting: BTreeMap::new(),
            refused: BTreeMap::new(),
            is_table_stale: false,
        }
    }

    /// Runs until the channel is closed. Without a store, it is closed from the start.
    pub(crate) async fn run(mut self, mut changes: mpsc::Receiver<Vec<Change>>) {
        loop {
            let since = self
                .held
                .values()
                .filter_map(|held| held.unclaimed_since)
                .min();
            let next = match since {
                Some(since) => tokio::time::timeout_at(since + KEPT, changes.recv()).await,
                None => Ok(changes.recv().await),
            };
            let Some(changes) = next.unwrap_or(Some(Vec::new())) else {
                return self.routes.set_loading(false);
            };
            let update = move || {
                self.update(&changes);
                self.routes.set_loading(false);
                self
            };
            let Some(keeper) = off_the_workers(update).await else {
                return;
            };
            self = keeper;
        }
    }

    fn update(&mut self, changes: &[Change]) {
        let now = Instant::now();
        let mut named = BTreeSet::new();
        for change in changes {
            self.claims.apply(change);
            self.routes.count_pathless(change);
            named.extend(
                change
                    .old
                    .iter()
                    .chain(&change.new)
                    .flat_map(|it| &it.paths),
            );
        }
        let is_expired = |held: &Held| {
            held.unclaimed_since
                .is_some_and(|since| now - since >= KEPT)
        };
        let expired = self.held.iter().filter(|(_, held)| is_expired(held));
        let mut affected: BTreeSet<Path> = expired.map(|(path, _)| path.clone()).collect();
        for path in named {
            let holder = self.held.get(path).map(|held| &*held.service);
            if self.claims.reserve(path, holder) {
                affected.extend(
                    self.claims
                        .below(path)
                        .chain(paths_below(&self.held, path))
                        .cloned(),
                );
            }
            affected.insert(path.clone());
        }
        for path in &affected {
            self.settle(path, now);
        }
        self.add_waiting();
        for path in &affected {
            self.report(path);
        }
        if std::mem::take(&mut self.is_table_stale) {
            self.publish();
        }
    }

    /// Updates or removes the route of a path, or lets it wait for one.
    fn settle(&mut self, path: &Path, now: Instant) {
        let holder = self.held.get(path).map(|held| &*held.service);
        let owner = self.claims.owner(path, holder);
        let is_claimed = owner.is_some();
        if let Some(held) = self.held.get_mut(path) {
            held.unclaimed_since = (!is_claimed).then(|| held.unclaimed_since.unwrap_or(now));
            let entitled = owner.or_else(|| self.claims.reserved_for(path));
            let is_kept = held.unclaimed_since.is_none_or(|since| now - since < KEPT);
            if is_kept && entitled.is_none_or(|service| service == held.service) {
                return held.take(self.claims.of(path, &held.service));
            }
            self.remove(path);
            // The new owner gets the place of the old one, however many others are waiting.
            return self.add(path.clone());
        }
        if is_claimed {
            self.waiting.entry(path.clone()).or_default();
        } else {
            self.waiting.remove(path);
        }
    }

    /// Adds routes while there is room, or can be made by forgetting the paths that have been
    /// unclaimed the longest.
    fn add_waiting(&mut self) {
        while !self.waiting.is_empty() {
            if self.held.len() >= ROUTES_MAX {
                let unclaimed = self
                    .held
                    .iter()
                    .filter_map(|(path, held)| Some((held.unclaimed_since?, path)));
                let Some((_, oldest)) = unclaimed.min() else {
                    return;
                };
                self.remove(&oldest.clone());
            }
            if let Some((path, _)) = self.waiting.pop_first() {
                self.add(path);
            }
        }
    }

    /// Adds a route for the owner of a path, if there is one.
    fn add(&mut self, path: Path) {
        let Some(service) = self.claims.owner(&path, None) else {
            return;
        };
        tracing::info!(%path, service, "route added");
        let stop = CancellationToken::new();
        let (pool, instances) = (self.open)(stop.clone());
        let held = Held {
            service: service.to_owned(),
            pool,
            instances,
            unclaimed_since: None,
            _stop: stop.drop_guard(),
        };
        held.take(self.claims.of(&path, service));
        self.held.insert(path, held);
        self.is_table_stale = true;
    }

    fn remove(&mut self, path: &Path) {
        if let Some(held) = self.held.remove(path) {
            tracing::info!(%path, service = held.service, "route removed");
            self.is_table_stale = true;
        }
    }

    /// Reports the claims to a path that have got no route.
    fn report(&mut self, path: &Path) {
        let rejections = self.routes.rejections();
        if let Some(rejection @ None) = self.waiting.get_mut(path) {
            let reason = format_args!("the balancer has reached the limit of {ROUTES_MAX} paths");
            *rejection = Some(rejections.report(Part::Path, None, path, reason));
        }
        let holder = self.held.get(path).map(|held| &*held.service);
        let refuse = |(service, _, why)| {
            rejections.report(Part::Path, Some(service), path, format!("the path {why}"))
        };
        let refused: Vec<Rejection> = self.claims.refused(path, holder).map(refuse).collect();
        if refused.is_empty() {
            self.refused.remove(path)
        } else {
            self.refused.insert(path.clone(), refused)
        };
    }

    fn publish(&self) {
        self.routes
            .publish(self.held.iter().map(|(path, held)| Route {
                path: path.clone(),
                service: held.service.clone(),
                pool: Arc::clone(&held.pool),
            }));
    }
}

impl Held {
    /// Updates the announcements of this service that claim this path.
    fn take(&self, own: Option<&Announced>) {
        let own = own.cloned().unwrap_or_default();
        // The reservation comes first, because its key is the shortest.
        let timeout = own.values().find_map(|instance| instance.response_timeout);
        self.pool.set_response_timeout(timeout);
        self.instances.send_replace(own);
    }
}

#[cfg(test)]
mod tests;
