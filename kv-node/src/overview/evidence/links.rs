//! Probes the links to all other members. Followers have no other use for those between them, until the leader is gone.

use std::{collections::BTreeMap, sync::Arc};

use futures::{StreamExt, stream::FuturesUnordered};
use http::Uri;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

use super::{
    link::Link,
    probe::{PING, Ping, Prober, Target},
};
use crate::{
    cluster::control::{Calls, ControlClient, Members, for_another_member},
    consensus::{
        health::link::{Fault, INTERVAL, LinkProgress, LinkState},
        peer::{
            names::Names,
            network::{Network, host_of},
        },
    },
    node::Node,
    overview::units::{micros, millis},
    runtime::resources::Resources,
};

/// Clones share the results.
#[derive(Clone)]
pub(in crate::overview) struct Links(Arc<Inner>);

struct Inner {
    prober: Prober,
    peers: Mutex<BTreeMap<u64, Peer>>,
    hurry: Notify,
}

/// Another member at one address.
#[derive(Default)]
struct Peer {
    url: String,
    is_started: bool,
    is_probing: bool,
    /// When a probe of that member last arrived here.
    called_at: Option<Instant>,
    link: LinkProgress,
}

impl Peer {
    /// Nothing listens at the address of a member that has never started, so only a wrong response from there is a fault.
    fn is_reported(&self) -> bool {
        let is_misaddressed = matches!(
            self.link.state(),
            LinkState::Faulty(Fault::Foreign | Fault::OtherCluster | Fault::Tls)
        );
        self.is_started || is_misaddressed
    }

    fn is_at(&self, target: &Target) -> bool {
        self.url == target.url && self.is_started != target.name.is_empty()
    }
}

impl Links {
    pub(in crate::overview) fn new(
        node: Node,
        network: Network,
        client: ControlClient,
        names: Arc<Names>,
        resources: fn() -> Resources,
    ) -> Links {
        Links(Arc::new(Inner {
            prober: Prober {
                node,
                network,
                client,
                names,
                resources,
            },
            peers: Mutex::default(),
            hurry: Notify::new(),
        }))
    }

    /// Answers the probes of other members.
    pub(in crate::overview) fn add_to(&self, calls: Calls) -> Calls {
        calls.with(PING, self, async |links: Links, ping: Ping| {
            let node = &links.0.prober.node;
            let ids = node.identity();
            if (ping.cluster_id, ping.to) != (ids.cluster_id, ids.member_id) {
                return Err(for_another_member());
            }
            if let Some(peer) = links.0.peers.lock().get_mut(&ping.from) {
                peer.called_at = Some(Instant::now());
            }
            Ok(node.unix_ms())
        })
    }

    /// Repeats the probes that are not recent, because somebody waits for them.
    pub(in crate::overview) fn hurry(&self) {
        self.0.hurry.notify_one();
    }

    pub(in crate::overview) fn evidence(&self) -> Vec<Link> {
        let now = Instant::now();
        let ago = |at: Option<Instant>| at.map(|at| millis(now - at));
        let link = |(id, peer): (&u64, &Peer)| {
            let url = peer.url.parse::<Uri>().unwrap_or_default();
            let names = &self.0.prober.names;
            Link {
                to: format!("{id:x}"),
                url: peer.url.clone(),
                state: peer.link.state(),
                why: peer.link.why(),
                changed_ms_ago: ago(peer.link.changed_at),
                probed_ms_ago: ago(peer.link.probed_at).unwrap_or(0),
                called_ms_ago: ago(peer.called_at),
                round_trip_us: peer.link.latest.round_trip.map(micros),
                clock_offset_ms: peer.link.latest.clock_offset_ms,
                lookup_error: names.trouble(host_of(&url)).map(|trouble| trouble.why),
                addresses: names.last_addresses(host_of(&url)),
            }
        };
        let peers = self.0.peers.lock();
        let reported = peers.iter().filter(|(_, peer)| peer.is_reported());
        reported.map(link).collect()
    }

    /// Runs until it is dropped.
    pub(in crate::overview) async fn run(&self) {
        let mut running = FuturesUnordered::new();
        let mut is_hurried = false;
        loop {
            let began = Instant::now();
            for target in self.begin_due(began, std::mem::take(&mut is_hurried)) {
                running.push(async move { (self.0.prober.probe(&target).await, target, began) });
            }
            tokio::select! {
                biased;
                Some((probed, target, began)) = running.next() => {
                    let mut peers = self.0.peers.lock();
                    if let Some(peer) = peers.get_mut(&target.id).filter(|peer| peer.is_at(&target)) {
                        peer.is_probing = false;
                        peer.link.record(began, Instant::now(), probed);
                    }
                }
                () = self.0.hurry.notified() => is_hurried = true,
                () = sleep_until(self.next_due(began)) => {}
            }
        }
    }

    fn begin_due(&self, now: Instant, is_hurried: bool) -> Vec<Target> {
        let Prober { node, network, .. } = &self.0.prober;
        let mut members = node.membership().listed();
        members.remove(&node.identity().member_id);
        let mut peers = self.0.peers.lock();
        peers.retain(|id, _| members.contains_key(id));
        let mut due = Vec::new();
        for (id, member) in members {
            let Some(url) = network.url_of(id, &member) else {
                continue;
            };
            let peer = peers.entry(id).or_default();
            if peer.url != url || peer.is_started != member.is_started() {
                *peer = Peer {
                    url: url.clone(),
                    is_started: member.is_started(),
                    ..Peer::default()
                };
            }
            if !peer.is_probing && peer.link.due(is_hurried).is_none_or(|due| due <= now) {
                peer.is_probing = true;
                due.push(Target {
                    id,
                    name: member.name,
                    url,
                    usual_round_trip: peer.link.usual_round_trip,
                    may_lose_packets: peer.link.may_lose_packets(),
                });
            }
        }
        due
    }

    fn next_due(&self, now: Instant) -> Instant {
        let peers = self.0.peers.lock();
        let idle = peers.values().filter(|peer| !peer.is_probing);
        let due = idle.filter_map(|peer| peer.link.due(false));
        due.filter(|due| *due > now).min().unwrap_or(now + INTERVAL)
    }
}
