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
    link::{INTERVAL, Link, Track},
    probe::{LOOK, Look, Prober, Target},
};
use crate::{
    cluster::control::{Calls, ControlClient, Members, for_another_member},
    consensus::peer::{
        names::Names,
        network::{Network, host_of},
    },
    node::Node,
    runtime::resources::Resources,
};

/// Clones share the results.
#[derive(Clone)]
pub(in crate::overview) struct Links(Arc<Inner>);

struct Inner {
    prober: Prober,
    tracks: Mutex<BTreeMap<u64, Track>>,
    hurry: Notify,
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
            tracks: Mutex::default(),
            hurry: Notify::new(),
        }))
    }

    /// Answers the probes of other members.
    pub(in crate::overview) fn add_to(&self, calls: Calls) -> Calls {
        calls.with(LOOK, self, async |links: Links, look: Look| {
            let node = &links.0.prober.node;
            let ids = node.identity();
            if (look.cluster_id, look.to) != (ids.cluster_id, ids.member_id) {
                return Err(for_another_member());
            }
            if let Some(track) = links.0.tracks.lock().get_mut(&look.from) {
                track.called_at = Some(Instant::now());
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
        let link = |(id, track): (&u64, &Track)| {
            let url = track.url.parse::<Uri>().unwrap_or_default();
            let (names, host) = (&self.0.prober.names, host_of(&url));
            Link {
                lookup_error: names.trouble(host).map(|trouble| trouble.why),
                addresses: names.last_addresses(host),
                ..track.link(*id, now)
            }
        };
        self.0.tracks.lock().iter().map(link).collect()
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
                    let mut tracks = self.0.tracks.lock();
                    if let Some(track) = tracks.get_mut(&target.id).filter(|track| track.url == target.url) {
                        track.record(began, Instant::now(), probed);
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
        members.retain(|id, member| *id != node.identity().member_id && member.is_started());
        let mut tracks = self.0.tracks.lock();
        tracks.retain(|id, _| members.contains_key(id));
        let mut due = Vec::new();
        for (id, member) in members {
            let Some(url) = network.url_of(id, &member) else {
                continue;
            };
            let track = tracks.entry(id).or_default();
            if track.url != url {
                *track = Track::default();
                track.url.clone_from(&url);
            }
            if !track.is_probing && track.due(is_hurried).is_none_or(|due| due <= now) {
                track.is_probing = true;
                due.push(Target {
                    id,
                    name: member.name,
                    url,
                    usual_round_trip: track.usual_round_trip,
                    may_lose_packets: track.may_lose_packets(),
                });
            }
        }
        due
    }

    fn next_due(&self, now: Instant) -> Instant {
        let tracks = self.0.tracks.lock();
        let idle = tracks.values().filter(|track| !track.is_probing);
        let due = idle.filter_map(|track| track.due(false)).filter(|due| *due > now);
        due.min().unwrap_or(now + INTERVAL)
    }
}
