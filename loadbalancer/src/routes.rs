//! Routes the requests of one port to several services.
//!
//! A service claims a path by announcing it ([`crate::services`]). The longest path that covers a request wins.
//!
//! A path belongs to the service for which it is reserved. A reservation also covers the paths below it, except those
//! reserved for another service: otherwise any service could claim a longer path and receive what is sent to a page
//! of the owner, such as passwords.
//!
//! Without a reservation, a path stays with its current service as long as that has instances, and otherwise goes to
//! the service with the oldest claim. Such a path covers nothing below it. A path that is no longer claimed is kept for
//! [`KEPT`]. Until then, clients learn that the service is unavailable, instead of getting a page of a service with a
//! shorter path.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::files::Files;
use crate::pool::Pool;
use crate::services::{Announced, Instance};

/// How long a path is kept after its last claim has disappeared.
pub(crate) const KEPT: Duration = Duration::from_secs(10 * 60);
/// Maximum number of paths. Further ones are ignored with a warning.
const ROUTES_MAX: usize = 256;
const PATH_BYTES_MAX: usize = 256;

/// A path and everything below it. It has no slash at the end, so the root is empty.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Path(String);

/// A text that is not a [`Path`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a valid path: use one such as / or /admin, with letters, digits, '-', '.', '_' and '~'"
)]
pub struct InvalidPath(String);

impl Path {
    /// Whether a request for `path` belongs here: `/admin` covers `/admin/items`, but not `/administrator`.
    #[must_use]
    pub(crate) fn covers(&self, path: &str) -> bool {
        self.rest(path).is_some()
    }

    /// What follows in the path of a request; `None` if the request is not for this path.
    #[must_use]
    pub(crate) fn rest<'a>(&self, path: &'a str) -> Option<&'a str> {
        let rest = path.strip_prefix(&*self.0)?;
        (rest.is_empty() || rest.starts_with('/')).then_some(rest)
    }
}

impl FromStr for Path {
    type Err = InvalidPath;

    fn from_str(text: &str) -> Result<Path, InvalidPath> {
        let path = text.strip_suffix('/').unwrap_or(text);
        let is_segment = |segment: &str| {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._~".contains(c);
            !["", ".", ".."].contains(&segment) && segment.chars().all(is_plain)
        };
        let is_root = text == "/";
        let is_path = path
            .strip_prefix('/')
            .is_some_and(|path| path.split('/').all(is_segment));
        if (is_root || is_path) && path.len() <= PATH_BYTES_MAX {
            Ok(Path(path.to_owned()))
        } else {
            Err(InvalidPath(text.to_owned()))
        }
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "/" } else { &self.0 })
    }
}

/// A path and the service that it belongs to.
#[derive(Debug, Clone)]
pub(crate) struct Route {
    /// The path.
    pub path: Path,
    /// The service.
    pub service: String,
    /// Its instances.
    pub pool: Arc<Pool>,
}

/// The routes of one listener.
#[derive(Debug)]
pub(crate) struct Routes {
    /// Longest path first.
    table: ArcSwap<Vec<Route>>,
    /// Static files, longest path first.
    files: Vec<Arc<Files>>,
    /// Backends for requests that match no path.
    rest: Option<Arc<Pool>>,
    /// Whether the announcements are still to be read for the first time.
    is_loading: AtomicBool,
}

/// What answers a request.
#[derive(Debug, Clone)]
pub(crate) enum Target {
    /// The instances of a service.
    Pool(Arc<Pool>),
    /// Static files.
    Files(Arc<Files>),
}

impl Routes {
    /// Starts without paths: all requests go to `rest`.
    #[must_use]
    pub(crate) fn new(files: Vec<Files>, rest: Option<Arc<Pool>>) -> Routes {
        let mut files: Vec<Arc<Files>> = files.into_iter().map(Arc::new).collect();
        files.sort_by_key(|files| std::cmp::Reverse(files.path.0.len()));
        Routes {
            table: ArcSwap::default(),
            files,
            rest,
            is_loading: AtomicBool::new(false),
        }
    }

    /// What answers a request for this path. Static files win against a service with the same path.
    #[must_use]
    pub(crate) fn find(&self, path: &str) -> Option<Target> {
        let table = self.table.load();
        let route = table.iter().find(|route| route.path.covers(path));
        let files = self.files.iter().find(|files| files.path.covers(path));
        match (route, files) {
            (Some(route), Some(files)) if route.path.0.len() > files.path.0.len() => {
                Some(Target::Pool(Arc::clone(&route.pool)))
            }
            (_, Some(files)) => Some(Target::Files(Arc::clone(files))),
            (Some(route), None) => Some(Target::Pool(Arc::clone(&route.pool))),
            (None, None) => self.rest.clone().map(Target::Pool),
        }
    }

    /// Whether the paths of services are not known yet. Until then, any path may exist.
    #[must_use]
    pub(crate) fn is_loading(&self) -> bool {
        self.is_loading.load(SeqCst)
    }

    /// Whether there are backends for requests that match no path.
    #[must_use]
    pub(crate) fn has_rest(&self) -> bool {
        self.rest.is_some()
    }

    /// The paths of services, longest path first.
    #[must_use]
    pub(crate) fn table(&self) -> Arc<Vec<Route>> {
        self.table.load_full()
    }
}

/// Creates a pool for the instances that are sent through the returned channel. The token ends its discovery.
pub(crate) type Open = Box<dyn Fn(CancellationToken) -> (Arc<Pool>, watch::Sender<Announced>) + Send>;

/// Keeps the routes in step with the announcements.
pub(crate) struct Keeper {
    routes: Arc<Routes>,
    open: Open,
    held: BTreeMap<Path, Held>,
    /// Rejected claims. They have been logged.
    refused: BTreeSet<(Path, String)>,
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
        routes.is_loading.store(true, SeqCst);
        Keeper {
            routes,
            open,
            held: BTreeMap::new(),
            refused: BTreeSet::new(),
        }
    }

    /// Runs until `stop` is cancelled.
    pub(crate) async fn run(mut self, mut announced: watch::Receiver<Announced>, stop: CancellationToken) {
        // The first list. Without a store, the channel is closed at once.
        let _ = stop.run_until_cancelled(announced.changed()).await;
        loop {
            self.update(&announced.borrow_and_update().clone());
            self.routes.is_loading.store(false, SeqCst);
            let ends = self.held.values().filter_map(|held| held.unclaimed_since).min();
            let expired = async {
                match ends {
                    Some(since) => tokio::time::sleep_until(since + KEPT).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = stop.cancelled() => return,
                Ok(()) = announced.changed() => {}
                () = expired => {}
            }
        }
    }

    fn update(&mut self, announced: &Announced) {
        let now = Instant::now();
        let has = |path: &Path| Some(&*self.held.get(path)?.service);
        let reservations = claims(announced).filter(|(_, instance)| instance.seed.is_none());
        let reserved = Reserved(owners(reservations, has));
        let allowed = claims(announced).filter(|(path, instance)| reserved.allows(path, &instance.service));
        let owners = owners(allowed, has);
        self.held.retain(|path, held| {
            let stays = match owners.get(path) {
                Some(owner) => {
                    held.unclaimed_since = None;
                    held.service == *owner
                }
                None => {
                    reserved.allows(path, &held.service)
                        && now - *held.unclaimed_since.get_or_insert(now) < KEPT
                }
            };
            if !stays {
                tracing::info!(%path, service = held.service, "route removed");
            }
            held.take(path, announced);
            stays
        });
        for (path, service) in owners {
            if self.held.contains_key(path) {
                continue;
            }
            if self.held.len() >= ROUTES_MAX {
                self.forget_oldest_unclaimed();
            }
            if self.held.len() >= ROUTES_MAX {
                tracing::warn!(%path, service, max = ROUTES_MAX, "route ignored: there are too many");
                continue;
            }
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
            held.take(path, announced);
            self.held.insert(path.clone(), held);
        }
        self.report_refused(announced, &reserved);
        self.publish();
    }

    /// Removes the path that has been unclaimed for the longest time, to make room for a new one.
    fn forget_oldest_unclaimed(&mut self) {
        let unclaimed = self
            .held
            .iter()
            .filter_map(|(path, held)| Some((held.unclaimed_since?, path)));
        if let Some((_, path)) = unclaimed.min() {
            let path = path.clone();
            self.held.remove(&path);
        }
    }

    /// Logs claims to paths of other services, once each.
    fn report_refused(&mut self, announced: &Announced, reserved: &Reserved<'_>) {
        let owner = |path: &Path| match self.held.get(path) {
            Some(held) => Some(&*held.service),
            None => reserved.owner(path),
        };
        let is_refused = |path: &Path, service: &str| owner(path).is_some_and(|owner| owner != service);
        let refused: BTreeSet<(Path, String)> = claims(announced)
            .filter(|(path, instance)| is_refused(path, &instance.service))
            .map(|(path, instance)| (path.clone(), instance.service.clone()))
            .collect();
        for (path, service) in refused.difference(&self.refused) {
            let owner = owner(path).unwrap_or_default();
            tracing::warn!(%path, service, owner, "route ignored: the path belongs to another service");
        }
        self.refused = refused;
    }

    fn publish(&self) {
        let route = |(path, held): (&Path, &Held)| Route {
            path: path.clone(),
            service: held.service.clone(),
            pool: Arc::clone(&held.pool),
        };
        let mut table: Vec<Route> = self.held.iter().map(route).collect();
        table.sort_by_key(|route| std::cmp::Reverse(route.path.0.len()));
        self.routes.table.store(Arc::new(table));
    }
}

impl Held {
    /// Updates the instances of this service that claim this path.
    fn take(&self, path: &Path, announced: &Announced) {
        let is_own = |instance: &Instance| instance.service == self.service && instance.paths.contains(path);
        let own: Announced = announced
            .iter()
            .filter(|(_, instance)| is_own(instance))
            .map(|(key, instance)| (key.clone(), instance.clone()))
            .collect();
        // The reservation comes first, because its key is the shortest.
        let timeout = own.values().find_map(|instance| instance.response_timeout);
        self.pool.set_response_timeout(timeout);
        self.instances.send_if_modified(|known| {
            let is_news = *known != own;
            *known = own;
            is_news
        });
    }
}

/// All pairs of a path and an instance or reservation that claims it.
fn claims(announced: &Announced) -> impl Iterator<Item = (&Path, &Instance)> {
    announced
        .values()
        .flat_map(|instance| instance.paths.iter().map(move |path| (path, instance)))
}

/// The reserved paths, each with its service.
struct Reserved<'a>(BTreeMap<&'a Path, &'a str>);

impl<'a> Reserved<'a> {
    /// The service for which a path, or else the next one above it, is reserved.
    fn owner(&self, path: &Path) -> Option<&'a str> {
        // Of the paths that cover this one, the longest is the last in order.
        let longest = self.0.iter().rfind(|(reserved, _)| reserved.covers(&path.0));
        longest.map(|(_, service)| *service)
    }

    /// Whether a service can have a path.
    fn allows(&self, path: &Path, service: &str) -> bool {
        self.owner(path).is_none_or(|owner| owner == service)
    }
}

/// The service that gets each claimed path: the current one, which `has` returns, or else the one with the oldest claim.
fn owners<'a, 'b>(
    claims: impl Iterator<Item = (&'a Path, &'a Instance)>,
    has: impl Fn(&Path) -> Option<&'b str>,
) -> BTreeMap<&'a Path, &'a str> {
    let mut best = BTreeMap::new();
    for (path, instance) in claims {
        let has_it = has(path) == Some(&instance.service);
        let claim = (!has_it, instance.since, &*instance.service);
        let first = best.entry(path).or_insert(claim);
        *first = claim.min(*first);
    }
    best.into_iter()
        .map(|(path, (.., service))| (path, service))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seed::Seed;

    #[test]
    fn paths_cover_what_is_below_them() {
        let covers = |path: &str, request| path.parse::<Path>().unwrap().covers(request);
        for (path, request, expected) in [
            ("/", "/", true),
            ("/", "/x/y", true),
            ("/admin", "/admin", true),
            ("/admin/", "/admin/items", true),
            ("/admin", "/administrator", false),
            ("/admin", "/", false),
            ("/a/b", "/a", false),
        ] {
            assert_eq!(covers(path, request), expected, "{path} {request}");
        }
        for wrong in [
            "",
            "admin",
            "//",
            "/a//b",
            "/a/../b",
            "/a?b",
            "/a b",
            "/é",
            "http://a/",
        ] {
            assert!(wrong.parse::<Path>().is_err(), "{wrong}");
        }
    }

    /// Announcements, given as service, path and revision.
    fn announced(all: &[(&str, &str, i64)]) -> Announced {
        let instance = |(at, (service, path, since)): (usize, &(&str, &str, i64))| {
            let instance = Instance {
                service: (*service).to_owned(),
                // Revision 0 stands for a reservation.
                seed: (*since > 0).then(|| Seed::parse("http://127.0.0.1:1", 1).unwrap()),
                paths: vec![path.parse().unwrap()],
                response_timeout: None,
                since: *since,
                name: None,
                health: None,
                protocol: crate::protocol::Protocol::Http,
                ignored: Vec::new(),
            };
            (format!("services/{service}/{at}").into(), instance)
        };
        all.iter().enumerate().map(instance).collect()
    }

    fn keeper() -> Keeper {
        let open = |_| {
            let pool = Pool::of_service(1);
            (Arc::new(pool), watch::Sender::new(Announced::new()))
        };
        Keeper::new(Arc::new(Routes::new(Vec::new(), None)), Box::new(open))
    }

    fn shown(keeper: &Keeper) -> Vec<String> {
        let routes = keeper.routes.table();
        let show = |route: &Route| {
            let instances = keeper.held[&route.path].instances.borrow().len();
            format!("{} {} {instances}", route.path, route.service)
        };
        routes.iter().map(show).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_path_stays_with_its_service_unless_it_is_reserved_for_another() {
        let mut keeper = keeper();
        let (shop, late, admin) = (("shop", "/", 5), ("late", "/", 7), ("admin", "/admin", 9));
        keeper.update(&announced(&[shop, shop, late, admin]));
        assert_eq!(shown(&keeper), ["/admin admin 1", "/ shop 2"]);
        // All its instances have been replaced.
        keeper.update(&announced(&[late, ("shop", "/", 11)]));
        assert_eq!(shown(&keeper), ["/admin admin 0", "/ shop 1"]);
        keeper.update(&announced(&[late]));
        assert_eq!(
            shown(&keeper),
            ["/admin admin 0", "/ late 1"],
            "kept without a claim"
        );
        tokio::time::advance(KEPT).await;
        let reserved = ("shop", "/", 0);
        keeper.update(&announced(&[late, reserved]));
        assert_eq!(
            shown(&keeper),
            ["/ shop 1"],
            "the reservation counts as an instance"
        );
        keeper.update(&announced(&[late, reserved, shop]));
        assert_eq!(shown(&keeper), ["/ shop 2"]);
    }

    #[test]
    fn a_reservation_covers_the_paths_below_it() {
        let mut keeper = keeper();
        let (intruder, stock) = (("intruder", "/admin/login", 5), ("stock", "/admin/stock", 7));
        let all = [("admin", "/admin", 3), intruder, stock, ("shop", "/", 9)];
        keeper.update(&announced(&all));
        assert_eq!(
            shown(&keeper),
            [
                "/admin/login intruder 1",
                "/admin/stock stock 1",
                "/admin admin 1",
                "/ shop 1"
            ],
            "a claim covers nothing else"
        );
        let reserved = [("admin", "/admin", 0), ("stock", "/admin/stock", 0)];
        keeper.update(&announced(&[&all[..], &reserved].concat()));
        assert_eq!(
            shown(&keeper),
            ["/admin/stock stock 2", "/admin admin 2", "/ shop 1"],
            "the intruder loses its path at once"
        );
        keeper.update(&announced(&[intruder, stock, ("shop", "/", 0)]));
        assert_eq!(shown(&keeper), ["/ shop 1"], "the root covers everything");
    }

    #[test]
    fn the_longest_path_wins() {
        let mut keeper = keeper();
        keeper.update(&announced(&[("a", "/", 1), ("b", "/x", 2), ("c", "/x/y", 3)]));
        let table = keeper.routes.table();
        for (request, service) in [("/", "a"), ("/xy", "a"), ("/x/z", "b"), ("/x/y/z", "c")] {
            let Some(Target::Pool(found)) = keeper.routes.find(request) else {
                panic!("no service for {request}");
            };
            let route = table.iter().find(|route| Arc::ptr_eq(&route.pool, &found));
            assert_eq!(route.unwrap().service, service, "{request}");
        }
    }
}
