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
//!
//! A `Seed` is a host and port to resolve, such as a value of `--seed`.

mod entry;
mod names;
pub(crate) mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_proto::etcdserverpb::ResponseHeader;
use kv_tls::ClientTls;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use self::entry::{Announcement, BackendEntry, Candidate, CheckContext, Origin};
use self::names::NameCache;
use crate::backend::health::{State, Thresholds};
use crate::backend::{Backend, Kind};
use crate::check::HealthChecks;
use crate::cluster::ClusterSelector;
use crate::cluster::members::{Member, MemberSource, can_be_member_addr, is_balancer_addr};
use crate::pool::{BACKENDS_MAX, Pool};
use crate::services::{AnnouncementSources, Announcements, RejectedPart, Rejection, Rejections};
use crate::upstream::login::Login;
use crate::upstream::resolve::Resolve;
use crate::upstream::seed::Seed;
use crate::upstream::{Dialer, Limits};

/// Timeout for asking a node that fails its health checks for its member list. It is short, because
/// the discovery of the other nodes waits for the response.
const UNHEALTHY_NODE_TIMEOUT: Duration = Duration::from_millis(500);

/// How a pool finds and checks its backends.
#[derive(Clone)]
pub(crate) struct DiscoveryConfig {
    /// Names to resolve.
    pub seeds: Vec<Seed>,
    /// Interval at which names are resolved and the member list is fetched.
    pub interval: Duration,
    /// Time that a backend has to finish its requests after it is no longer listed.
    pub drain_timeout: Duration,
    /// The health checks, which the pools of a listener share.
    pub checks: Arc<HealthChecks>,
    /// Thresholds for the states up, down and ejected.
    pub thresholds: Thresholds,
    /// Limits per backend.
    pub limits: Limits,
    /// Announced instances, used in addition to the seeds.
    pub instances: watch::Receiver<Announcements>,
    /// Where the leases of announcements are read. `None` without a store.
    pub sources: Option<AnnouncementSources>,
    /// Where announced addresses that cannot be used are reported.
    pub rejections: Arc<Rejections>,
    /// TLS for connections to backends.
    pub tls: Option<ClientTls>,
    /// Credentials for querying nodes.
    pub login: Arc<Login>,
    /// The balancer's own listeners, which are never backends.
    pub listen_addrs: Vec<SocketAddr>,
}

impl DiscoveryConfig {
    /// Reports that an announced address cannot be used.
    fn reject(&self, announcement: &Announcement, reason: &str) -> Rejection {
        let Announcement { key, instance } = announcement;
        let key = String::from_utf8_lossy(key);
        self.rejections
            .report(RejectedPart::Address, Some(&instance.service), key, reason)
    }
}

type Candidates = BTreeMap<SocketAddr, Candidate>;

/// Keeps the backends of one pool up to date.
pub(crate) struct Discovery {
    config: DiscoveryConfig,
    pool: Arc<Pool>,
    names: NameCache,
    /// Notified by the health checks when the state or the ids of a backend change.
    backend_changed: Arc<Notify>,
    /// Announcements that the last refresh has rejected. Each stays reported until it is dropped.
    rejected_announcements: Vec<Rejection>,
    /// Seeds that cannot be backends. The reason has been logged.
    rejected_seeds: BTreeSet<Seed>,
    members: Vec<Member>,
    /// The cluster that `members` belongs to.
    members_cluster_id: Option<u64>,
    /// The node that supplied the last member list. If `None`, the next refresh chooses one.
    member_source: Option<MemberSource>,
    entries: BTreeMap<SocketAddr, BackendEntry>,
    /// How many addresses of seeds and members were ignored because there are too many.
    ignored_count: usize,
    cluster: Arc<ClusterSelector>,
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
            names: NameCache::new(resolver),
            backend_changed: Arc::new(Notify::new()),
            rejected_announcements: Vec::new(),
            rejected_seeds: BTreeSet::new(),
            members: Vec::new(),
            members_cluster_id: None,
            member_source: None,
            entries: BTreeMap::new(),
            ignored_count: 0,
            cluster: Arc::default(),
        }
    }

    /// The cluster that the pool serves.
    pub(crate) fn cluster(&self) -> Arc<ClusterSelector> {
        Arc::clone(&self.cluster)
    }

    /// Runs until `stop` is cancelled. Then the health checks stop as well.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let mut ticks = tokio::time::interval(self.config.interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let backend_changed = Arc::clone(&self.backend_changed);
        let mut instances = self.config.instances.clone();

        loop {
            let needs_refresh = tokio::select! {
                () = stop.cancelled() => return,
                _ = ticks.tick() => true,
                // If the pool has no service, the sender has been dropped and this never matches.
                Ok(()) = instances.changed() => true,
                () = backend_changed.notified() => false,
            };
            if needs_refresh {
                tokio::select! { () = stop.cancelled() => return, () = self.refresh() => {} }
            }

            self.choose_cluster();
            self.update_node_names();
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

        // The member list of a previously chosen cluster no longer applies.
        let chosen_id = self.cluster.id();
        if self.members_cluster_id != chosen_id {
            self.members_cluster_id = chosen_id;
            self.members.clear();
            self.member_source = None;
        }
    }

    /// Resolves the names and fetches the member list once.
    async fn refresh(&mut self) {
        let announced = self.config.instances.borrow().clone();
        // A timeout in the reservation overrides those of the instances. It sorts first, because
        // its key is a prefix of theirs.
        self.pool.set_timeouts(
            announced.values().find_map(|found| found.response_timeout),
            announced.values().find_map(|found| found.idle_timeout),
        );
        let reservation = announced
            .values()
            .next()
            .filter(|first| first.is_reservation());
        let reserved_check_timeout = reservation.and_then(|reservation| reservation.check_timeout);

        let announced_hosts: BTreeSet<Seed> = announced
            .values()
            .filter_map(|instance| instance.seed.clone())
            .collect();
        let all_hosts: BTreeSet<Seed> = self
            .config
            .seeds
            .iter()
            .chain(&announced_hosts)
            .cloned()
            .collect();
        // An announced host that has never been resolved is not logged here, because
        // `add_instances` reports it as a rejection.
        self.names
            .resolve(all_hosts.clone(), &announced_hosts)
            .await;

        // Keep the previous rejections until the new ones are reported, so that a cause that
        // persists is not logged as a new one.
        let _previous_rejections = std::mem::take(&mut self.rejected_announcements);
        let mut candidates = Candidates::new();
        self.add_seeds(&mut candidates);
        self.add_instances(&mut candidates, announced);
        if self.pool.kind == Kind::Node {
            if !self.cluster.is_confirmed() && self.pool.usable_count() == 0 {
                self.identify_unhealthy_nodes().await;
            }
            self.refresh_members().await;
            self.add_members(&mut candidates).await;
        }

        let member_urls = self.members.iter().flat_map(|member| &member.urls);
        self.names.retain(&member_urls.chain(&all_hosts).collect());
        self.reconcile(candidates, reserved_check_timeout);
    }

    fn add_seeds(&mut self, candidates: &mut Candidates) {
        for seed in &self.config.seeds {
            for &addr in self.names.addresses(seed).unwrap_or_default() {
                match self.rejection_reason(addr, seed) {
                    None => {
                        let announcement = None;
                        candidates.entry(addr).or_insert_with(|| {
                            self.new_candidate(addr, seed, Origin::Seed, announcement)
                        });
                    }
                    // Log each rejected seed only once.
                    Some(reason) if self.rejected_seeds.insert(seed.clone()) => {
                        tracing::warn!(%seed, why = reason, "backend ignored")
                    }
                    Some(_) => {}
                }
            }
        }
    }

    fn add_instances(&mut self, candidates: &mut Candidates, announced: Announcements) {
        let mut announced: Vec<_> = announced
            .into_iter()
            .map(|(key, instance)| Announcement { key, instance })
            .collect();
        // The newest announcement of an address comes first and wins. The key of an instance that
        // has crashed can outlast the start of its successor at the same address.
        announced
            .sort_by_key(|announcement| std::cmp::Reverse(announcement.instance.create_revision));

        for announcement in &announced {
            let Some(seed) = &announcement.instance.seed else {
                continue;
            };
            let addrs = self.names.addresses(seed).unwrap_or_else(|error| {
                let reason = format!("cannot resolve the name {}: {error}", seed.host);
                self.rejected_announcements
                    .push(self.config.reject(announcement, &reason));
                &[]
            });

            for &addr in addrs {
                if let Some(reason) = self.rejection_reason(addr, seed) {
                    self.rejected_announcements
                        .push(self.config.reject(announcement, reason));
                    continue;
                }

                // If a seed leads to the same address, the announcement still supplies the name and
                // the health path.
                let candidate = candidates.entry(addr).or_insert_with(|| {
                    self.new_candidate(addr, seed, Origin::Announcement, Some(announcement.clone()))
                });
                if candidate.announcement.is_none() {
                    candidate.dialer.protocol = announcement.instance.protocol;
                    candidate.announcement = Some(announcement.clone());
                }
            }
        }
    }

    /// The reason why an address cannot be a backend, if any.
    fn rejection_reason(&self, addr: SocketAddr, seed: &Seed) -> Option<&'static str> {
        if seed.tls && self.config.tls.is_none() {
            Some("https:// requires --backend-cacert")
        } else if is_balancer_addr(addr, &self.config.listen_addrs) {
            Some("the address belongs to this balancer")
        } else {
            None
        }
    }

    /// While no node is healthy, asks the unhealthy ones for their ids and member lists. The seeds
    /// may be cut off from a majority of members that the balancer can still reach.
    async fn identify_unhealthy_nodes(&mut self) {
        let requests = self
            .entries
            .values()
            .map(|entry| identify_if_unhealthy(&entry.backend));
        let responses = futures::future::join_all(requests).await;
        self.choose_cluster();

        let from_chosen_cluster = responses
            .into_iter()
            .flatten()
            .filter(|(header, _)| Some(header.cluster_id) == self.members_cluster_id);
        // Prefer the list of the node with the latest term.
        if let Some((_, members)) = from_chosen_cluster.max_by_key(|(header, _)| header.raft_term) {
            self.members = members;
        }
    }

    /// Fetches the member list from the node that supplied the last one, or else from any node that
    /// is up.
    async fn refresh_members(&mut self) {
        let is_up = |addr: &SocketAddr| {
            self.entries.get(addr).is_some_and(|entry| {
                entry.unlisted_since.is_none()
                    && entry.backend.is_usable()
                    && entry.backend.member_id().is_some()
            })
        };
        let previous_source = self
            .member_source
            .take()
            .filter(|source| is_up(&source.addr));
        let source = previous_source.or_else(|| {
            let addr = self.entries.keys().copied().find(is_up)?;
            MemberSource::new(
                &self.entries.get(&addr)?.backend.dial,
                self.config.checks.timing.timeout,
            )
        });
        let Some(source) = source else { return };

        match source.fetch_members(&self.config.login).await {
            // A node of another cluster has taken over the address, which the next identification
            // will detect. A cluster id of 0 means that the node has not reported one.
            Ok((cluster_id, _))
                if cluster_id != 0 && self.cluster.id().is_some_and(|id| id != cluster_id) =>
            {
                tracing::debug!(from = %source.addr, "ignored the member list of another cluster");
            }
            Ok((_, members)) => {
                if members != self.members {
                    tracing::info!(from = %source.addr, members = members.len(), "member list changed");
                    self.members = members;
                }
                self.member_source = Some(source);
            }
            Err(status) => {
                tracing::debug!(from = %source.addr, %status, "cannot fetch the member list")
            }
        }
    }

    /// Adds the addresses of members that no seed resolves to.
    async fn add_members(&mut self, candidates: &mut Candidates) {
        let seeds: Vec<SocketAddr> = candidates.keys().copied().collect();
        // A member's loopback address is used only if a seed has one too, because then everything
        // runs on one machine.
        let has_loopback_seed = seeds.iter().any(|addr| addr.ip().is_loopback());
        let seed_member_ids: BTreeSet<u64> = seeds
            .iter()
            .filter_map(|addr| {
                let backend = &self.entries.get(addr)?.backend;
                backend.member_id().filter(|_| !backend.is_excluded())
            })
            .collect();

        let has_tls = self.config.tls.is_some();
        let other_members = self
            .members
            .iter()
            .filter(|member| !seed_member_ids.contains(&member.id));
        let urls: Vec<(u64, Seed)> = other_members
            .flat_map(|member| member.urls.iter().map(|url| (member.id, url.clone())))
            .filter(|(_, url)| !url.tls || has_tls)
            .collect();

        let names = urls.iter().map(|(_, url)| url.clone()).collect();
        let announced_names = BTreeSet::new();
        self.names.resolve(names, &announced_names).await;
        for (id, url) in &urls {
            for &addr in self.names.addresses(url).unwrap_or_default() {
                if can_be_member_addr(addr, has_loopback_seed, &self.config.listen_addrs) {
                    let announcement = None;
                    candidates.entry(addr).or_insert_with(|| {
                        self.new_candidate(addr, url, Origin::Member(*id), announcement)
                    });
                }
            }
        }
    }

    /// Adds and removes entries to match the candidates.
    fn reconcile(&mut self, candidates: Candidates, reserved_check_timeout: Option<Duration>) {
        let now = Instant::now();

        // An address whose protocol, TLS setting or server name has changed becomes a new backend.
        // Requests in flight continue.
        self.entries.retain(|addr, entry| {
            let old = &entry.backend.dial;
            let new = candidates.get(addr).map(|candidate| &candidate.dialer);
            new.is_none_or(|new| {
                (new.server_name(), new.protocol) == (old.server_name(), old.protocol)
            })
        });

        // Drain the backends that are no longer listed.
        for (addr, entry) in &mut self.entries {
            if let Some(candidate) = candidates.get(addr) {
                entry.origin = candidate.origin;
                entry.unlisted_since = None;
                if entry.backend.set_draining(false) {
                    tracing::info!(backend = %addr, name = entry.backend.name(), "backend listed again");
                }
            } else if entry.unlisted_since.is_none() {
                entry.unlisted_since = Some(now);
                entry.backend.set_draining(true);
                tracing::info!(backend = %addr, name = entry.backend.name(), in_flight = entry.backend.in_flight(), "backend no longer listed");
            }
        }

        // Remove them once they are idle, or the drain timeout has passed.
        let drain_timeout = self.config.drain_timeout;
        self.entries.retain(|_, entry| {
            let Some(unlisted_since) = entry.unlisted_since else {
                return true;
            };
            entry.backend.in_flight() > 0 && now.duration_since(unlisted_since) < drain_timeout
        });

        self.add_or_update_entries(candidates, reserved_check_timeout);
    }

    /// Adds or updates the listed backends, up to the limit.
    fn add_or_update_entries(
        &mut self,
        candidates: Candidates,
        reserved_timeout: Option<Duration>,
    ) {
        let context = CheckContext {
            checks: &self.config.checks,
            reserved_timeout,
            sources: self.config.sources.as_ref(),
            cluster: &self.cluster,
            login: &self.config.login,
            backend_changed: &self.backend_changed,
        };

        let mut ignored = 0;
        for (addr, candidate) in candidates {
            if let Some(entry) = self.entries.get_mut(&addr) {
                entry.update(&candidate, &context);
            } else if self.entries.len() < BACKENDS_MAX {
                let entry = BackendEntry::new(self.new_backend(&candidate), &candidate, &context);
                self.entries.insert(addr, entry);
            } else if let Some(announcement) = &candidate.announcement {
                let reason = format!(
                    "the service has reached the limit of {BACKENDS_MAX} addresses for a path"
                );
                self.rejected_announcements
                    .push(self.config.reject(announcement, &reason));
            } else {
                ignored += 1;
            }
        }

        // Warn only on a change, because this runs every second.
        if ignored > 0 && ignored != self.ignored_count {
            tracing::warn!(
                ignored,
                max = BACKENDS_MAX,
                "backends ignored: there are too many"
            );
        }
        self.ignored_count = ignored;
    }

    /// Describes an address that was found under a name. With TLS, its certificate must be valid
    /// for that name.
    fn new_candidate(
        &self,
        addr: SocketAddr,
        seed: &Seed,
        origin: Origin,
        announcement: Option<Announcement>,
    ) -> Candidate {
        let tls = self.config.tls.clone().filter(|_| seed.tls);
        Candidate {
            origin,
            dialer: Dialer {
                addr,
                tls: tls.map(|tls| (tls, seed.host.clone())),
                protocol: announcement
                    .as_ref()
                    .map(|announcement| announcement.instance.protocol)
                    .unwrap_or_default(),
            },
            announcement,
        }
    }

    fn new_backend(&self, candidate: &Candidate) -> Arc<Backend> {
        let addr = candidate.dialer.addr;
        let announcement = candidate.announcement.as_ref();
        let name = announcement.and_then(|announcement| announcement.instance.name.as_deref());
        tracing::info!(backend = %addr, name, kind = self.pool.kind.as_str(), by = %candidate.origin, "backend found");

        Backend::new(
            candidate.dialer.clone(),
            self.pool.kind,
            self.config.thresholds,
            &self.config.limits,
        )
    }

    /// Gives nodes their names from the member list.
    fn update_node_names(&self) {
        for BackendEntry { backend, .. } in self.entries.values() {
            let member = self
                .members
                .iter()
                .find(|member| Some(member.id) == backend.member_id());
            let (state, _since) = backend.state();
            // A node of another cluster may have the id of a member, but must not get its name.
            if state == State::WrongCluster {
                backend.set_name(None);
            } else if let Some(member) = member.filter(|member| !member.name.is_empty())
                && backend.name().as_ref() != Some(&member.name)
            {
                tracing::info!(backend = %backend.addr, name = member.name.as_str(), "node identified");
                backend.set_name(Some(member.name.clone()));
            }
        }
    }

    /// Gives the pool its list of backends. A node with several addresses appears only once, and an
    /// address from the member list only after the node there has reported the expected id.
    fn publish(&self) {
        let mut chosen: Vec<&BackendEntry> = Vec::new();
        let mut draining: Vec<Arc<Backend>> = Vec::new();
        for entry in self.entries.values() {
            if entry.unlisted_since.is_some() {
                draining.push(Arc::clone(&entry.backend));
                continue;
            }

            let id = entry.backend.member_id();
            if let Origin::Member(expected_id) = entry.origin
                && id != Some(expected_id)
            {
                continue;
            }

            // A node in a copy of the cluster has the same ids as its original. The two differ only
            // in that the copy is excluded.
            let identity = |BackendEntry { backend, .. }: &BackendEntry| {
                (
                    backend.member_id(),
                    backend.cluster_id(),
                    backend.is_excluded(),
                )
            };
            // Only a backend that has reported a member id can be recognized as a duplicate.
            let duplicate = id.and_then(|_| {
                chosen
                    .iter_mut()
                    .find(|other| identity(other) == identity(entry))
            });
            match duplicate {
                Some(duplicate) if is_preferred(entry, duplicate) => *duplicate = entry,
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

/// Records the ids of a node that has failed its health check, and returns its member list. `None`
/// if its last check has not failed, or it does not respond.
async fn identify_if_unhealthy(backend: &Backend) -> Option<(ResponseHeader, Vec<Member>)> {
    backend.last_check().filter(|check| !check.passed)?;
    let source = MemberSource::new(&backend.dial, UNHEALTHY_NODE_TIMEOUT)?;
    let request =
        tokio::time::timeout(UNHEALTHY_NODE_TIMEOUT, source.fetch_members_without_login());
    let (header, members) = request.await.ok()??;

    backend.set_cluster_id(header.cluster_id);
    backend.set_member_id(header.member_id);
    Some((header, members))
}

/// Whether a seed currently resolves to the entry's address.
fn is_seed(entry: &BackendEntry) -> bool {
    entry.origin == Origin::Seed && entry.unlisted_since.is_none()
}

/// Whether `entry` is a better address of a node than `other`. An address that is up wins, and then
/// one from a seed.
fn is_preferred(entry: &BackendEntry, other: &BackendEntry) -> bool {
    let rank = |entry: &BackendEntry| {
        let (state, _since) = entry.backend.state();
        (state == State::Up, entry.origin == Origin::Seed)
    };
    rank(entry) > rank(other)
}
