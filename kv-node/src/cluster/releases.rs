//! Finds out whether all members run this release or a later one, by the version of the protocol in their `hello`.
//!
//! During a rolling upgrade, a member can go back to the previous release at any time. So all must give a good answer in the same
//! round, and one that does not respond counts as old. From then on the stores change their format and there is no way back,
//! so a member that stops responding still counts as upgraded. A new member has to answer first.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use openraft::{alias::WatchReceiverOf, async_runtime::watch::WatchReceiver, metrics::RaftServerMetrics};
use parking_lot::Mutex;

use super::control::{ControlClient, PROTOCOL};
use crate::{
    consensus::raft::Raft,
    format::types::{Member, TypeConfig},
};

/// Pause between two rounds, while some member is not known to be upgraded.
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// What this node knows about the releases of the others. Clones share it.
#[derive(Clone)]
pub(crate) struct Releases {
    cluster_id: u64,
    metrics: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    client: ControlClient,
    /// The members that answered in the last round in which all were upgraded.
    upgraded: Arc<Mutex<BTreeSet<u64>>>,
    /// Whether a member answered with an older protocol in the last round.
    met_older: Arc<AtomicBool>,
}

impl Releases {
    /// Knows nothing until [`Releases::follow`] runs.
    pub(crate) fn new(cluster_id: u64, raft: &Raft, client: ControlClient) -> Releases {
        Releases {
            cluster_id,
            metrics: raft.server_metrics(),
            client,
            upgraded: Arc::default(),
            met_older: Arc::default(),
        }
    }

    /// Whether all voters and learners that this node knows of are upgraded.
    pub(crate) fn are_current(&self) -> bool {
        let (metrics, upgraded) = (self.metrics.borrow_watched(), self.upgraded.lock());
        let mut members = metrics.membership_config.membership().nodes();
        members.all(|(id, _)| *id == metrics.id || upgraded.contains(id))
    }

    /// Whether a member is known to run an older release. One that does not respond is neither that nor upgraded.
    pub(crate) fn are_mixed(&self) -> bool {
        self.met_older.load(Ordering::Relaxed) && !self.are_current()
    }

    /// Asks the members until all are upgraded, and once more under each new leader: a member may have gone back in the
    /// moment before its store changed. Returns when Raft has stopped.
    pub(crate) async fn follow(self) {
        let (mut metrics, mut asked_under) = (self.metrics.clone(), None);
        loop {
            let leader = metrics.borrow_and_update().current_leader;
            let is_new = leader.is_some() && std::mem::replace(&mut asked_under, leader) != leader;
            if is_new || !self.are_current() {
                self.round().await;
            }
            if !self.are_current() {
                tokio::time::sleep(ROUND_PAUSE).await;
            } else if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    async fn round(&self) {
        let (own, members) = {
            let metrics = self.metrics.borrow_watched();
            (metrics.id, metrics.membership_config.clone())
        };
        let others: Vec<_> = members
            .membership()
            .nodes()
            .filter(|(id, _)| **id != own)
            .collect();
        let asked: Vec<_> = others
            .iter()
            .map(|(id, member)| self.is_upgraded(**id, member))
            .collect();
        let answers = futures::future::join_all(asked).await;
        let met_older = answers.contains(&Some(false));
        self.met_older.store(met_older, Ordering::Relaxed);
        if met_older {
            self.upgraded.lock().clear();
        } else if !answers.contains(&None) {
            *self.upgraded.lock() = others.iter().map(|(id, _)| **id).collect();
        }
    }

    /// `None` if the member does not respond.
    async fn is_upgraded(&self, id: u64, member: &Member) -> Option<bool> {
        for url in member.peer_urls.iter().chain(&member.former_peer_urls) {
            if let Ok(hello) = self.client.hello(url).await
                && (hello.seen.cluster_id, hello.seen.node_id) == (Some(self.cluster_id), id)
            {
                return Some(hello.speaks.protocol >= PROTOCOL);
            }
        }
        None
    }
}
