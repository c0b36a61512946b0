//! Asks the members which version of the protocol they speak, and tells which features they have in
//! common.
//!
//! The lowest version among the members decides. `--compatible-with` lowers the version that a
//! member reports.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use openraft::metrics::RaftServerMetrics;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{
    control::ControlClient,
    versions::{UNKNOWN, Versions},
};
use crate::{
    consensus::raft::Raft,
    consensus::raft::roles::RoleWatcher,
    format::{
        protocol::Feature,
        types::{Member, TypeConfig},
    },
};

/// Pause between two rounds, while some member is not known to be upgraded.
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// What this node knows about the releases of the others. Clones share it.
#[derive(Clone)]
pub(crate) struct Releases {
    cluster_id: u64,
    protocol: u32,
    metrics: RoleWatcher,
    client: ControlClient,
    versions: Arc<Mutex<Versions>>,
    recheck: Arc<Notify>,
}

impl Releases {
    /// For a node that speaks this version of the protocol. Knows nothing until
    /// [`Releases::follow`] runs.
    pub(crate) fn new(
        cluster_id: u64,
        protocol: u32,
        raft: &Raft,
        client: ControlClient,
    ) -> Releases {
        Releases {
            cluster_id,
            protocol,
            metrics: RoleWatcher::new(raft),
            client,
            versions: Arc::new(Mutex::new(Versions::new(protocol))),
            recheck: Arc::default(),
        }
    }

    /// The version that all voters and learners are known to speak.
    pub(crate) fn lowest(&self) -> u32 {
        let metrics = self.metrics.borrow_watched();
        self.versions
            .lock()
            .confirmed(others(&metrics).map(|(id, _)| id))
    }

    /// Whether all voters and learners are known to have a feature.
    pub(crate) fn all_have(&self, feature: Feature) -> bool {
        self.lowest() >= feature.min_protocol()
    }

    /// Like [`Releases::all_have`], without the members that do not respond.
    pub(crate) fn responding_have(&self, feature: Feature) -> bool {
        let metrics = self.metrics.borrow_watched();
        self.versions
            .lock()
            .responding(others(&metrics).map(|(id, _)| id))
            >= feature.min_protocol()
    }

    /// Whether a member is known to have lacked a feature, and not all have confirmed it since.
    pub(crate) fn one_lacked(&self, feature: Feature) -> bool {
        let lowest = self.lowest();
        lowest != UNKNOWN && lowest < feature.min_protocol()
    }

    /// Asks the members now, unless all of them have been asked. A node that has just started knows
    /// nothing about them.
    pub(crate) async fn until_asked(&self) {
        let is_asked = {
            let metrics = self.metrics.borrow_watched();
            self.versions
                .lock()
                .has_asked(others(&metrics).map(|(id, _)| id))
        };
        if !is_asked {
            self.ask_all().await;
        }
    }

    /// Has the members asked again soon, because one may have gone back to an earlier release.
    pub(crate) fn recheck(&self) {
        self.recheck.notify_one();
    }

    /// Asks the members until none is behind this node, and once more under each new leader: a
    /// member may have gone back in the moment before its store changed. Returns when Raft has
    /// stopped.
    pub(crate) async fn follow(self) {
        let mut metrics = self.metrics.clone();
        let mut asked_under = None;
        loop {
            let leader = metrics.borrow_and_update().current_leader;
            let is_new = leader.is_some() && std::mem::replace(&mut asked_under, leader) != leader;
            if is_new || self.lowest() < self.protocol {
                self.ask_all().await;
            }
            if self.lowest() < self.protocol {
                tokio::time::sleep(ROUND_PAUSE).await;
                continue;
            }

            tokio::select! {
                biased;
                changed = metrics.changed() => if changed.is_err() {
                    return;
                },
                () = self.recheck.notified() => {
                    self.ask_all().await;
                    // Clients cause these rounds, so their rate is limited.
                    tokio::time::sleep(ROUND_PAUSE).await;
                }
            }
        }
    }

    async fn ask_all(&self) {
        let round = self.round().await;
        self.versions.lock().record(round);
    }

    async fn round(&self) -> BTreeMap<u64, Option<u32>> {
        let metrics = self.metrics.borrow_watched().clone();
        let asked: Vec<_> = others(&metrics)
            .map(|(id, member)| self.ask(id, member))
            .collect();
        let answers = futures::future::join_all(asked).await;
        others(&metrics).map(|(id, _)| id).zip(answers).collect()
    }

    /// `None` if the member does not respond.
    async fn ask(&self, id: u64, member: &Member) -> Option<u32> {
        for url in member.peer_urls.iter().chain(&member.former_peer_urls) {
            if let Ok(hello) = self.client.hello(url).await
                && (hello.seen.cluster_id, hello.seen.node_id) == (Some(self.cluster_id), id)
            {
                return Some(hello.speaks.protocol);
            }
        }
        None
    }
}

fn others(metrics: &RaftServerMetrics<TypeConfig>) -> impl Iterator<Item = (u64, &Member)> {
    let members = metrics.membership_config.membership().nodes();
    members.filter_map(|(id, member)| (*id != metrics.id).then_some((*id, member)))
}
