//! Discovery: keeps the backends of a pool up to date, from the seeds, the announcements and, for
//! storage nodes, the cluster's member list.
//!
//! At every interval, names are resolved again and a node is asked for the member list. New
//! addresses get health checks. Addresses that are no longer listed are drained, and removed once
//! they are idle or the drain timeout has passed. If a name cannot be resolved or the member list
//! cannot be fetched, the previous result remains in use.
//!
//! Nodes are identified by the member id that they report. A node with several addresses is used as
//! one backend. An address that comes only from the member list is used after the node there has
//! reported the member id from the list, so a wrong advertised address does no harm. Only nodes of
//! one cluster get requests: see [`crate::cluster`].

mod names;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_proto::etcdserverpb::ResponseHeader;
use kv_tls::ClientTls;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

use self::names::Names;
use crate::backend::{Backend, Kind};
use crate::check::{self, Checks};
use crate::cluster::Cluster;
use crate::health::{State, Thresholds};
use crate::login::Login;
use crate::members::{Member, MemberSource, is_own, is_reachable};
use crate::pool::{BACKENDS_MAX, Pool};
use crate::resolve::Resolve;
use crate::seed::Seed;
use crate::services::{Announced, HealthPath, Instance, Part, Rejection, Rejections};
use crate::upstream::{Dial, Limits};

/// Timeout for asking a node that fails its health checks, because the discovery of the others
/// waits for it.
const UNREADY_TIMEOUT: Duration = Duration::from_millis(500);

/// How a pool finds and checks its backends.
#[derive(Debug, Clone)]
pub(crate) struct DiscoveryConfig {
    /// Names to resolve.
    pub seeds: Vec<Seed>,
    /// Interval at which names are resolved and the member list is fetched.
    pub interval: Duration,
    /// Time that a backend has to finish its requests after it is no longer listed.
    pub drain_timeout: Duration,
    /// The health checks, which the pools of a listener share.
    pub checks: Arc<Checks>,
    /// Thresholds for the states up, down and ejected.
    pub thresholds: Thresholds,
    /// Limits per backend.
    pub limits: Limits,
    /// Announced instances, used in addition to the seeds.
    pub instances: watch::Receiver<Announced>,
    /// Where announced addresses that cannot be used are reported.
    pub rejections: Arc<Rejections>,
    /// TLS for connections to backends.
    pub tls: Option<ClientTls>,
    /// Credentials for querying nodes.
    pub login: Arc<Login>,
    /// The balancer's own listeners, which are never backends.
    pub own: Vec<SocketAddr>,
}

impl DiscoveryConfig {
    fn reject(&self, (key, instance): &Announcement, reason: &str) -> Rejection {
        let key = String::from_utf8_lossy(key);
        self.rejections
            .report(Part::Address, Some(&instance.service), key, reason)
    }
}

/// How an address was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// From a seed: used at once.
    Seed,
    /// From an announcement: used at once.
    Announcement,
    /// From the member list, for the member with this id: used once the node there has reported the
    /// same id.
    Member(u64),
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Origin::Seed => f.write_str("seed"),
            Origin::Announcement => f.write_str("announcement"),
            Origin::Member(id) => write!(f, "member list, for {id:x}"),
        }
    }
}

/// What is known about an address that should be a backend.
struct Found {
    origin: Origin,
    dial: Dial,
    announcement: Option<Announcement>,
}

/// The key of an announcement, and the instance that it describes.
type Announcement = (Bytes, Arc<Instance>);

impl Found {
    /// Tells a backend its name, and the key that announces it.
    fn label(&self, backend: &Backend) {
        let announcement = self.announcement.as_ref();
        backend.set_name(announcement.and_then(|(_, instance)| instance.name.clone()));
        backend.set_announcement(announcement.map(|(key, _)| key.clone()));
    }

    fn health(&self) -> Option<&HealthPath> {
        self.announcement.as_ref()?.1.health.as_ref()
    }
}

type Wanted = BTreeMap<SocketAddr, Found>;

struct Entry {
    backend: Arc<Backend>,
    origin: Origin,
    health: Option<HealthPath>,
    check: AbortHandle,
    unlisted_since: Option<Instant>,
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.check.abort();
    }
}

/// Keeps the backends of one pool up to date.
pub(crate) struct Discovery {
    config: DiscoveryConfig,
    pool: Arc<Pool>,
    names: Names,
    changed: Arc<Notify>,
    /// Announcements that the last refresh has rejected.
    rejected: Vec<Rejection>,
    /// Seeds that cannot be backends. The reason has been logged.
    refused: BTreeSet<Seed>,
    members: Vec<Member>,
    /// The cluster that `members` belongs to.
    members_cluster_id: Option<u64>,
    source: Option<MemberSource>,
    entries: BTreeMap<SocketAddr, Entry>,
    /// How many addresses of seeds and members were ignored because there are too many.
    ignored: usize,
    cluster: Arc<Cluster>,
}

impl Discovery {
    /// Discovery for a pool.
    #[must_use]
    pub(crate) fn new(
        config: DiscoveryConfig,
        pool: Arc<Pool>,
        resolver: Arc<dyn Resolve>,
    ) -> Self {
        Discovery {
            config,
            pool,
            names: Names::new(resolver),
            changed: Arc::new(Notify::new()),
            rejected: Vec::new(),
            refused: BTreeSet::new(),
            members: Vec::new(),
            members_cluster_id: None,
            source: None,
            entries: BTreeMap::new(),
            ignored: 0,
            cluster: Arc::default(),
        }
    }

    /// The cluster that the pool serves.
    pub(crate) fn cluster(&self) -> Arc<Cluster> {
        Arc::clone(&self.cluster)
    }

    /// Runs until `stop` is cancelled. Then the health checks stop as well.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut ticks = tokio::time::interval(self.config.interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let changed = Arc::clone(&self.changed);
        let mut instances = self.config.instances.clone();
        loop {
            let needs_refresh = tokio::select! {
                () = stop.cancelled() => return,
                _ = ticks.tick() => true,
                // Fails without a service, because the sender has been dropped.
                Ok(()) = instances.changed() => true,
                () = changed.notified() => false,
            };
            if needs_refresh {
                tokio::select! { () = stop.cancelled() => return, () = self.refresh() => {} }
            }
            self.choose_cluster();
            self.name_nodes();
            self.publish();
        }
    }

    /// Makes sure that only one cluster is served.
    fn choose_cluster(&mut self) {
        let backends = self
            .entries
            .values()
            .map(|entry| (&*entry.backend, is_seed(entry)));
        self.cluster.choose(backends);

        let chosen = self.cluster.id();
        if std::mem::replace(&mut self.members_cluster_id, chosen) != chosen {
            self.members.clear();
            self.source = None;
        }
    }

    /// Resolves the names and fetches the member list once.
    async fn refresh(&mut self) {
        let announced = self.config.instances.borrow().clone();
        let hosts: BTreeSet<Seed> = announced
            .values()
            .filter_map(|it| it.seed.clone())
            .collect();
        let listed: BTreeSet<Seed> = self.config.seeds.iter().chain(&hosts).cloned().collect();
        self.names.resolve(listed.clone(), &hosts).await;
        // Held until the new ones are reported, so that a cause that remains does not look new.
        let _previous = std::mem::take(&mut self.rejected);
        let mut wanted = Wanted::new();
        self.add_seeds(&mut wanted);
        self.add_instances(&mut wanted, announced);
        if self.pool.kind == Kind::Node {
            if !self.cluster.is_confirmed() && self.pool.usable() == 0 {
                self.ask_unready_nodes().await;
            }
            self.ask_members().await;
            self.add_members(&mut wanted).await;
        }
        let urls = self.members.iter().flat_map(|member| &member.urls);
        self.names.retain(&urls.chain(&listed).collect());
        self.reconcile(wanted);
    }

    fn add_seeds(&mut self, wanted: &mut Wanted) {
        for seed in &self.config.seeds {
            for &addr in self.names.addresses(seed).unwrap_or_default() {
                match self.refusal(addr, seed) {
                    None => drop(
                        wanted
                            .entry(addr)
                            .or_insert_with(|| self.found(addr, seed, Origin::Seed, None)),
                    ),
                    Some(why) if self.refused.insert(seed.clone()) => {
                        tracing::warn!(%seed, why, "backend ignored")
                    }
                    Some(_) => {}
                }
            }
        }
    }

    fn add_instances(&mut self, wanted: &mut Wanted, announced: Announced) {
        let mut announced = Vec::from_iter(announced);
        // The key of an instance that has crashed can outlast the start of its successor at the
        // same address.
        announced.sort_by_key(|(_, instance)| std::cmp::Reverse(instance.since));
        for announcement in &announced {
            let Some(seed) = &announcement.1.seed else {
                continue;
            };
            let addrs = self.names.addresses(seed).unwrap_or_else(|error| {
                let reason = format!("cannot resolve the name {}: {error}", seed.host);
                self.rejected
                    .push(self.config.reject(announcement, &reason));
                &[]
            });
            for &addr in addrs {
                if let Some(why) = self.refusal(addr, seed) {
                    self.rejected.push(self.config.reject(announcement, why));
                    continue;
                }
                let found =
                    || self.found(addr, seed, Origin::Announcement, Some(announcement.clone()));
                // If a seed leads to the same address, the announcement still supplies the name and
                // the health path.
                let found = wanted.entry(addr).or_insert_with(found);
                if found.announcement.is_none() {
                    found.dial.protocol = announcement.1.protocol;
                    found.announcement = Some(announcement.clone());
                }
            }
        }
    }

    /// The reason why an address cannot be a backend, if any.
    fn refusal(&self, addr: SocketAddr, seed: &Seed) -> Option<&'static str> {
        if seed.tls && self.config.tls.is_none() {
            Some("https:// requires --backend-cacert")
        } else if is_own(addr, &self.config.own) {
            Some("the address belongs to this balancer")
        } else {
            None
        }
    }

    /// Identifies the nodes while none is healthy, and fetches a member list. The seeds may be cut
    /// off from a majority that the balancer can reach.
    async fn ask_unready_nodes(&mut self) {
        let questions = self
            .entries
            .values()
            .map(|entry| identify_unready(&entry.backend));
        let answers = futures::future::join_all(questions).await;
        self.choose_cluster();

        let own = answers
            .into_iter()
            .flatten()
            .filter(|(header, _)| Some(header.cluster_id) == self.members_cluster_id);
        if let Some((_, members)) = own.max_by_key(|(header, _)| header.raft_term) {
            self.members = members;
        }
    }

    async fn ask_members(&mut self) {
        let is_up = |addr: &SocketAddr| {
            self.entries.get(addr).is_some_and(|entry| {
                entry.unlisted_since.is_none()
                    && entry.backend.is_usable()
                    && entry.backend.member_id().is_some()
            })
        };
        let current = self.source.take().filter(|source| is_up(&source.addr));
        let source = current.or_else(|| {
            let addr = self.entries.keys().copied().find(is_up)?;
            MemberSource::new(
                &self.entries.get(&addr)?.backend.dial,
                self.config.checks.timing.timeout,
            )
        });
        let Some(source) = source else { return };
        match source.members(&self.config.login).await {
            // Another node has taken over the address. The next identification will detect that.
            Ok((cluster, _))
                if cluster != 0 && self.cluster.id().is_some_and(|id| id != cluster) =>
            {
                tracing::debug!(from = %source.addr, "ignored the member list of another cluster");
            }
            Ok((_, members)) => {
                if members != self.members {
                    tracing::info!(from = %source.addr, members = members.len(), "member list changed");
                    self.members = members;
                }
                self.source = Some(source);
            }
            Err(status) => {
                tracing::debug!(from = %source.addr, %status, "cannot fetch the member list")
            }
        }
    }

    /// Adds the addresses of members that no seed resolves to.
    async fn add_members(&mut self, wanted: &mut Wanted) {
        let seeds: Vec<SocketAddr> = wanted.keys().copied().collect();
        let on_loopback = seeds.iter().any(|addr| addr.ip().is_loopback());
        let by_seed = |addr: &SocketAddr| {
            let backend = &self.entries.get(addr)?.backend;
            backend.member_id().filter(|_| !backend.is_barred())
        };
        let known: BTreeSet<u64> = seeds.iter().filter_map(by_seed).collect();
        let speaks_tls = self.config.tls.is_some();
        let unknown = self
            .members
            .iter()
            .filter(|member| !known.contains(&member.id));
        let urls: Vec<(u64, Seed)> = unknown
            .flat_map(|member| member.urls.iter().map(|url| (member.id, url.clone())))
            .filter(|(_, url)| !url.tls || speaks_tls)
            .collect();
        let names = urls.iter().map(|(_, url)| url.clone()).collect();
        self.names.resolve(names, &BTreeSet::new()).await;
        for (id, url) in &urls {
            for &addr in self.names.addresses(url).unwrap_or_default() {
                if is_reachable(addr, on_loopback, &self.config.own) {
                    wanted
                        .entry(addr)
                        .or_insert_with(|| self.found(addr, url, Origin::Member(*id), None));
                }
            }
        }
    }

    /// Adds and removes entries to match the wanted addresses.
    fn reconcile(&mut self, wanted: Wanted) {
        let now = Instant::now();
        // An address whose protocol, TLS setting or server name has changed becomes a new backend.
        // Requests in flight continue.
        self.entries.retain(|addr, entry| {
            let old = &entry.backend.dial;
            let new = wanted.get(addr).map(|found| &found.dial);
            new.is_none_or(|new| {
                (new.server_name(), new.protocol) == (old.server_name(), old.protocol)
            })
        });
        for (addr, entry) in &mut self.entries {
            if let Some(found) = wanted.get(addr) {
                entry.origin = found.origin;
                entry.unlisted_since = None;
                if entry.backend.set_draining(false) {
                    tracing::info!(backend = %addr, "backend listed again");
                }
            } else if entry.unlisted_since.is_none() {
                entry.unlisted_since = Some(now);
                entry.backend.set_draining(true);
                tracing::info!(backend = %addr, in_flight = entry.backend.in_flight(), "backend no longer listed");
            }
        }
        let drain_timeout = self.config.drain_timeout;
        self.entries.retain(|_, entry| {
            let waited = entry.unlisted_since.map(|since| now.duration_since(since));
            waited.is_none_or(|waited| entry.backend.in_flight() > 0 && waited < drain_timeout)
        });
        let mut ignored = 0;
        for (addr, found) in wanted {
            if self.entries.contains_key(&addr) {
                self.update(found);
            } else if self.entries.len() < BACKENDS_MAX {
                self.add(found);
            } else if let Some(announcement) = &found.announcement {
                let reason = format!(
                    "the service has reached the limit of {BACKENDS_MAX} addresses for a path"
                );
                self.rejected
                    .push(self.config.reject(announcement, &reason));
            } else {
                ignored += 1;
            }
        }
        // Warn only on a change, because this runs every second.
        if ignored > 0 && ignored != self.ignored {
            tracing::warn!(
                ignored,
                max = BACKENDS_MAX,
                "backends ignored: there are too many"
            );
        }
        self.ignored = ignored;
    }

    /// Describes an address that was found under a name. With TLS, its certificate must be valid
    /// for that name.
    fn found(
        &self,
        addr: SocketAddr,
        by: &Seed,
        origin: Origin,
        announcement: Option<Announcement>,
    ) -> Found {
        let tls = self.config.tls.clone().filter(|_| by.tls);
        Found {
            origin,
            dial: Dial {
                addr,
                tls: tls.map(|tls| (tls, by.host.clone())),
                protocol: announcement
                    .as_ref()
                    .map(|(_, it)| it.protocol)
                    .unwrap_or_default(),
            },
            announcement,
        }
    }

    fn add(&mut self, found: Found) {
        let addr = found.dial.addr;
        tracing::info!(backend = %addr, kind = self.pool.kind.as_str(), by = %found.origin, "backend found");
        let backend = Backend::new(
            found.dial.clone(),
            self.pool.kind,
            self.config.thresholds,
            &self.config.limits,
        );
        let check = self.check(&backend, &found);
        found.label(&backend);
        let entry = Entry {
            backend,
            origin: found.origin,
            health: found.health().cloned(),
            check,
            unlisted_since: None,
        };
        self.entries.insert(addr, entry);
    }

    /// Applies a new name or health path. The backend keeps its state, so that it keeps serving
    /// meanwhile.
    fn update(&mut self, found: Found) {
        let Some(mut entry) = self.entries.remove(&found.dial.addr) else {
            return;
        };
        if entry.health.as_ref() != found.health() {
            let check = self.check(&entry.backend, &found);
            std::mem::replace(&mut entry.check, check).abort();
            entry.health = found.health().cloned();
        }
        if self.pool.kind == Kind::Web {
            found.label(&entry.backend);
        }
        self.entries.insert(found.dial.addr, entry);
    }

    /// Starts to check a backend.
    fn check(&self, backend: &Arc<Backend>, found: &Found) -> AbortHandle {
        let watch = check::watch(
            Arc::clone(backend),
            self.config.checks.subscribe(&backend.dial, found.health()),
            found.origin == Origin::Seed,
            Arc::clone(&self.cluster),
            self.config.checks.timing,
            Arc::clone(&self.config.login),
            Arc::clone(&self.changed),
        );
        kv_process::spawn(watch).abort_handle()
    }

    /// Gives nodes their names from the member list.
    fn name_nodes(&self) {
        for Entry { backend, .. } in self.entries.values() {
            let member = self
                .members
                .iter()
                .find(|member| Some(member.id) == backend.member_id());
            if backend.state().0 == State::WrongCluster {
                backend.set_name(None);
            } else if let Some(member) = member.filter(|member| !member.name.is_empty()) {
                backend.set_name(Some(member.name.clone()));
            }
        }
    }

    /// Updates the pool, with one backend for each node.
    fn publish(&self) {
        let mut chosen: Vec<&Entry> = Vec::new();
        let mut draining: Vec<Arc<Backend>> = Vec::new();
        for entry in self.entries.values() {
            if entry.unlisted_since.is_some() {
                draining.push(Arc::clone(&entry.backend));
                continue;
            }
            let id = entry.backend.member_id();
            if let Origin::Member(claimed) = entry.origin
                && id != Some(claimed)
            {
                continue;
            }
            // An excluded copy has the same ids as its original, but is another node.
            let identity = |Entry { backend, .. }: &Entry| {
                (
                    backend.member_id(),
                    backend.cluster_id(),
                    backend.is_barred(),
                )
            };
            let twin = id.and_then(|_| chosen.iter_mut().find(|e| identity(e) == identity(entry)));
            match twin {
                Some(twin) if is_better(entry, twin) => *twin = entry,
                Some(_) => {}
                None => chosen.push(entry),
            }
        }
        let mut backends: Vec<_> = chosen
            .iter()
            .map(|entry| Arc::clone(&entry.backend))
            .collect();
        backends.append(&mut draining);
        self.pool.publish(backends);
    }
}

/// Records the ids of a node that has failed its health check, and returns its member list.
async fn identify_unready(backend: &Backend) -> Option<(ResponseHeader, Vec<Member>)> {
    backend.last_check().filter(|check| !check.good)?;
    let source = MemberSource::new(&backend.dial, UNREADY_TIMEOUT)?;
    let answer = tokio::time::timeout(UNREADY_TIMEOUT, source.members_without_login());
    let (header, members) = answer.await.ok()??;

    backend.set_cluster_id(header.cluster_id);
    backend.set_member_id(header.member_id);
    Some((header, members))
}

/// Whether a seed currently resolves to the entry's address.
fn is_seed(entry: &Entry) -> bool {
    entry.origin == Origin::Seed && entry.unlisted_since.is_none()
}

/// Which of two addresses of a node to use: one that is up is better, then one from a seed.
fn is_better(entry: &Entry, than: &Entry) -> bool {
    let rank = |entry: &Entry| {
        (
            entry.backend.state().0 == State::Up,
            entry.origin == Origin::Seed,
        )
    };
    rank(entry) > rank(than)
}
