//! The routing table. The longest matching path prefix wins.
//!
//! Routes come from announcements.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use crate::pool::Pool;
use crate::request::route_path::{Path, covering_prefixes};
use crate::response::files::Files;
use crate::services::{AnnouncementChange, ParsedAnnouncement, Rejections};

/// A path and the service that it belongs to.
#[derive(Debug, Clone)]
pub(crate) struct Route {
    pub path: Path,
    pub service: String,
    /// The service's instances.
    pub pool: Arc<Pool>,
}

/// The routes of one listener.
#[derive(Debug)]
pub(crate) struct Routes {
    table: ArcSwap<BTreeMap<Path, Route>>,
    /// Static files, longest path first.
    files: Vec<Arc<Files>>,
    /// Backends for requests that match no path.
    default_pool: Option<Arc<Pool>>,
    /// Whether the announcements are still to be read for the first time.
    is_loading: AtomicBool,
    rejections: Arc<Rejections>,
    /// Number of instances without a path, by service.
    pathless_counts: Mutex<BTreeMap<String, usize>>,
}

/// What answers a request.
#[derive(Debug, Clone)]
pub(crate) enum RouteTarget {
    /// The instances of a service.
    Pool(Arc<Pool>),
    /// Static files.
    Files(Arc<Files>),
}

impl Routes {
    /// Starts without paths: all requests go to `default_pool`.
    #[must_use]
    pub(crate) fn new(files: Vec<Files>, default_pool: Option<Arc<Pool>>) -> Routes {
        let mut files: Vec<Arc<Files>> = files.into_iter().map(Arc::new).collect();
        files.sort_by_key(|files| Reverse(files.path.as_str().len()));

        Routes {
            table: ArcSwap::default(),
            files,
            default_pool,
            is_loading: AtomicBool::new(false),
            rejections: Arc::default(),
            pathless_counts: Mutex::default(),
        }
    }

    /// What answers a request for this path. Static files win against a service with the same path.
    #[must_use]
    pub(crate) fn find(&self, path: &str) -> Option<RouteTarget> {
        let table = self.table.load();
        let route = covering_prefixes(path).find_map(|path| table.get(path));
        let files = self.files.iter().find(|files| files.path.covers(path));

        match (route, files) {
            (Some(route), Some(files)) if route.path.as_str().len() > files.path.as_str().len() => {
                Some(RouteTarget::Pool(Arc::clone(&route.pool)))
            }
            (_, Some(files)) => Some(RouteTarget::Files(Arc::clone(files))),
            (Some(route), None) => Some(RouteTarget::Pool(Arc::clone(&route.pool))),
            (None, None) => self.default_pool.clone().map(RouteTarget::Pool),
        }
    }

    /// Whether the paths of services are not known yet. Until then, any path may exist.
    #[must_use]
    pub(crate) fn is_loading(&self) -> bool {
        self.is_loading.load(SeqCst)
    }

    /// Whether there are backends for requests that match no path.
    #[must_use]
    pub(crate) fn has_default_pool(&self) -> bool {
        self.default_pool.is_some()
    }

    /// The routes of all services.
    #[must_use]
    pub(crate) fn routes_longest_first(&self) -> Vec<Route> {
        let mut table: Vec<Route> = self.table.load().values().cloned().collect();
        table.sort_by_key(|route| Reverse(route.path.as_str().len()));
        table
    }

    /// The announcements, or parts of them, that this listener ignores, with the reasons.
    #[must_use]
    pub(crate) fn rejections(&self) -> &Arc<Rejections> {
        &self.rejections
    }

    /// The services that have instances without a path: internal services, or those whose
    /// announcement omits the path by mistake.
    #[must_use]
    pub(crate) fn pathless_services(&self) -> Vec<String> {
        self.pathless_counts.lock().keys().cloned().collect()
    }

    pub(super) fn update_pathless_counts(
        &self,
        AnnouncementChange { old, new, .. }: &AnnouncementChange,
    ) {
        // A reservation claims paths for a service, but has no address and is not an instance.
        let is_pathless = |instance: &&ParsedAnnouncement| {
            !instance.is_reservation() && instance.paths.is_empty()
        };
        let mut counts = self.pathless_counts.lock();

        if let Some(new) = new.as_deref().filter(is_pathless) {
            *counts.entry(new.service.clone()).or_default() += 1;
        }
        if let Some(old) = old.as_deref().filter(is_pathless) {
            match counts.get_mut(&old.service) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(counts.remove(&old.service)),
            }
        }
    }

    pub(super) fn set_loading(&self, is_loading: bool) {
        self.is_loading.store(is_loading, SeqCst);
    }

    /// Replaces the paths of services.
    pub(super) fn publish(&self, routes: impl Iterator<Item = Route>) {
        let table = routes.map(|route| (route.path.clone(), route)).collect();
        self.table.store(Arc::new(table));
    }
}
