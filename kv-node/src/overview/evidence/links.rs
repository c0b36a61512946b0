//! Probes the links to all other members. Links between followers carry no other traffic until the
//! leader fails.

use std::{collections::BTreeMap, sync::Arc};

use futures::{StreamExt, stream::FuturesUnordered};
use http::Uri;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

use super::{
    link::LinkReport,
    probe::{LinkProber, PING_RPC, Ping, ProbeTarget},
};
use crate::{
    cluster::control::{CallRegistry, ControlClient, MembershipHandler, wrong_member_error},
    consensus::{
        health::{
            limits,
            link::{LinkHistory, LinkState, ProbeFault},
        },
        peer::{
            network::{Network, url_host},
            resolver::CachingResolver,
        },
    },
    node::Node,
    overview::units::{micros, millis},
    runtime::resources::Resources,
};

/// The probe results for this node's links. Clones share them.
#[derive(Clone)]
pub(in crate::overview) struct LinkMonitor(Arc<LinkMonitorInner>);

struct LinkMonitorInner {
    prober: LinkProber,
    /// By the ID and the URL of a member.
    peers: Mutex<BTreeMap<(u64, String), PeerLink>>,
    refresh_requested: Notify,
}

/// Another member at one address.
#[derive(Default)]
struct PeerLink {
    /// Whether the member has started, and this node sends its Raft messages to this address. Of a
    /// member's peer URLs, only one is used.
    is_used: bool,
    is_probing: bool,
    /// When a probe of that member last arrived here.
    ping_received_at: Option<Instant>,
    history: LinkHistory,
}

impl PeerLink {
    /// Nothing needs to listen at an address that is not used, so only a wrong response from there
    /// is a fault.
    fn should_report(&self) -> bool {
        // `Foreign` means that a client port, another member or another program has answered.
        let is_misaddressed = matches!(
            self.history.state(),
            LinkState::Faulty(ProbeFault::Foreign | ProbeFault::OtherCluster | ProbeFault::Tls)
        );
        self.is_used || is_misaddressed
    }
}

impl LinkMonitor {
    pub(in crate::overview) fn new(
        node: Node,
        network: Network,
        client: ControlClient,
        name_resolver: Arc<CachingResolver>,
        sample_resources: fn() -> Resources,
    ) -> LinkMonitor {
        LinkMonitor(Arc::new(LinkMonitorInner {
            prober: LinkProber {
                node,
                network,
                client,
                name_resolver,
                sample_resources,
            },
            peers: Mutex::default(),
            refresh_requested: Notify::new(),
        }))
    }

    /// Answers the pings of other members with this node's time, so that they can compare clocks.
    pub(in crate::overview) fn register_handlers(&self, calls: CallRegistry) -> CallRegistry {
        calls.with_handler(PING_RPC, self, async |links: LinkMonitor, ping: Ping| {
            let node = &links.0.prober.node;
            let identity = node.identity();
            if (ping.cluster_id, ping.to) != (identity.cluster_id, identity.member_id) {
                return Err(wrong_member_error());
            }

            let mut peers = links.0.peers.lock();
            for (_, peer) in peers.iter_mut().filter(|((id, _), _)| *id == ping.from) {
                peer.ping_received_at = Some(Instant::now());
            }
            Ok(node.unix_ms())
        })
    }

    /// Repeats the probes that are not recent, because a poll of the members needs current results.
    pub(in crate::overview) fn request_refresh(&self) {
        self.0.refresh_requested.notify_one();
    }

    pub(in crate::overview) fn reports(&self) -> Vec<LinkReport> {
        let now = Instant::now();
        let elapsed_ms = |at: Option<Instant>| at.map(|at| millis(now - at));

        let peers = self.0.peers.lock();
        let mut reports = Vec::new();
        for ((id, address), peer) in peers.iter().filter(|(_, peer)| peer.should_report()) {
            let url = address.parse::<Uri>().unwrap_or_default();
            let name_resolver = &self.0.prober.name_resolver;
            reports.push(LinkReport {
                to: format!("{id:x}"),
                url: address.clone(),
                is_unused: !peer.is_used,
                state: peer.history.state(),
                why: peer.history.error_message(),
                // Blocked: the link is too slow for an election, or drops all but tiny messages.
                is_blocked: peer.history.latest.is_blocked,
                changed_ms_ago: elapsed_ms(peer.history.changed_at),
                probed_ms_ago: elapsed_ms(peer.history.probed_at).unwrap_or(0),
                called_ms_ago: elapsed_ms(peer.ping_received_at),
                round_trip_us: peer.history.latest.round_trip.map(micros),
                clock_offset_ms: peer.history.latest.clock_offset_ms,
                lookup_error: name_resolver
                    .fault(url_host(&url))
                    .map(|fault| fault.reason),
                addresses: name_resolver.last_addresses(url_host(&url)),
            });
        }
        reports
    }

    /// Runs until it is dropped.
    pub(in crate::overview) async fn run(&self) {
        let mut probes = FuturesUnordered::new();
        let mut is_refresh_requested = false;

        loop {
            let started_at = Instant::now();
            let due_targets = self.claim_due_targets(started_at, is_refresh_requested);
            is_refresh_requested = false;
            for target in due_targets {
                probes
                    .push(async move { (self.0.prober.probe(&target).await, target, started_at) });
            }

            tokio::select! {
                biased;
                Some((result, target, started_at)) = probes.next() => {
                    let mut peers = self.0.peers.lock();
                    // Discard the result if `claim_due_targets` has reset the link meanwhile.
                    if let Some(peer) = peers.get_mut(&(target.id, target.url))
                        && peer.is_used == target.is_used
                    {
                        peer.is_probing = false;
                        peer.history.record(started_at, Instant::now(), result);
                    }
                }
                () = self.0.refresh_requested.notified() => is_refresh_requested = true,
                () = sleep_until(self.next_probe_at(started_at)) => {}
            }
        }
    }

    /// Updates the list of peers, and returns those whose probe is due, marked as being probed.
    fn claim_due_targets(&self, now: Instant, is_refresh_requested: bool) -> Vec<ProbeTarget> {
        let addresses = self.addresses();
        let mut peers = self.0.peers.lock();
        // Forget removed addresses, and reset a link whose address became used or unused.
        peers.retain(|key, peer| {
            addresses
                .get(key)
                .is_some_and(|(_name, is_used)| *is_used == peer.is_used)
        });

        let mut due = Vec::new();
        for ((id, url), (name, is_used)) in addresses {
            let peer = peers.entry((id, url.clone())).or_default();
            peer.is_used = is_used;
            if !peer.is_probing
                && peer
                    .history
                    .next_probe_at(is_refresh_requested)
                    .is_none_or(|due| due <= now)
            {
                peer.is_probing = true;
                due.push(ProbeTarget {
                    id,
                    name,
                    url,
                    is_used,
                    usual_round_trip: peer.history.usual_round_trip,
                    may_lose_packets: peer.history.may_lose_packets(),
                });
            }
        }
        due
    }

    /// All addresses of the other members, each with the member's name, and whether it is used.
    fn addresses(&self) -> BTreeMap<(u64, String), (String, bool)> {
        let LinkProber { node, network, .. } = &self.0.prober;
        let mut members = node.membership().list_members();
        members.remove(&node.identity().member_id);

        let mut addresses = BTreeMap::new();
        for (id, member) in members {
            let used_url = network
                .peer_url(id, &member)
                .filter(|_| member.is_started());
            for url in member.peer_urls.iter().chain(&used_url) {
                let is_used = Some(url) == used_url.as_ref();
                addresses.insert((id, url.clone()), (member.name.clone(), is_used));
            }
        }
        addresses
    }

    fn next_probe_at(&self, now: Instant) -> Instant {
        let peers = self.0.peers.lock();
        let idle = peers.values().filter(|peer| !peer.is_probing);
        let is_refresh_requested = false;
        let due = idle.filter_map(|peer| peer.history.next_probe_at(is_refresh_requested));
        due.filter(|due| *due > now)
            .min()
            .unwrap_or(now + limits::HEALTHY_LINK_PROBE_INTERVAL)
    }
}
