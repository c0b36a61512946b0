//! Tells which features the cluster may use, from the versions in its membership (see
//! [`super::versions`]). `--compatible-with` lowers the version that a member records. A leader
//! also counts the versions that its followers state, which it learns before they are recorded.

use std::{sync::Arc, time::Duration};

use openraft::metrics::RaftServerMetrics;
use parking_lot::Mutex;

use super::{
    control::ControlClient,
    peer_calls::{AddressPolicy, Peer, ask_all},
    versions::MemberVersions,
};
use crate::{
    consensus::peer::stated_versions::StatedVersions,
    consensus::raft::Raft,
    consensus::raft::roles::RoleWatcher,
    data_dir::quota::SpaceMonitor,
    format::{
        protocol::Feature,
        types::{Member, TypeConfig},
    },
};

/// Pause between two polls of the members that have no recorded version.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What this node knows about the releases of the others. Clones share it.
#[derive(Clone)]
pub(crate) struct VersionTracker {
    cluster_id: u64,
    metrics: RoleWatcher,
    client: ControlClient,
    /// Decides which rules apply to writes, for which it needs the cluster's version.
    space: SpaceMonitor,
    versions: Arc<Mutex<MemberVersions>>,
    stated_versions: StatedVersions,
}

impl VersionTracker {
    /// Creates the tracker of a node that speaks `local_version` of the protocol.
    pub(crate) fn new(
        cluster_id: u64,
        local_version: u32,
        raft: &Raft,
        client: ControlClient,
        space: SpaceMonitor,
        stated_versions: StatedVersions,
    ) -> VersionTracker {
        let tracker = VersionTracker {
            space,
            cluster_id,
            metrics: RoleWatcher::new(raft),
            client,
            versions: Arc::new(Mutex::new(MemberVersions::new(local_version))),
            stated_versions,
        };
        tracker.publish();
        tracker
    }

    /// The lowest version among the voters and learners, whether or not they are running.
    pub(crate) fn cluster_version(&self) -> u32 {
        self.derive_version(&self.metrics.borrow_watched(), &self.versions.lock())
    }

    fn derive_version(
        &self,
        metrics: &RaftServerMetrics<TypeConfig>,
        versions: &MemberVersions,
    ) -> u32 {
        test_only_bug!("absent-member-disables-features" if other_members(metrics).any(|(id, _)| !versions.has_answered(id)) => return Feature::BulkRevocation.min_protocol() - 1);
        let recorded = versions.cluster_version(other_members(metrics));
        recorded.min(self.stated_versions.lowest())
    }

    /// Whether the cluster's version includes a feature.
    pub(crate) fn all_members_support(&self, feature: Feature) -> bool {
        self.cluster_version() >= feature.min_protocol()
    }

    /// Follows the membership, and polls the members that have no recorded version. Returns when
    /// Raft has stopped.
    pub(crate) async fn run(self) {
        let mut metrics = self.metrics.clone();
        let mut stated_versions = self.stated_versions.subscribe();
        loop {
            metrics.borrow_and_update();
            stated_versions.mark_unchanged();
            self.publish();

            let poll = async {
                if self.members_to_poll().is_empty() {
                    return std::future::pending().await;
                }
                self.poll_members().await;
                tokio::time::sleep(POLL_INTERVAL).await;
            };
            tokio::select! {
                biased;
                changed = metrics.changed() => if changed.is_err() {
                    return;
                },
                _ = stated_versions.changed() => {}
                () = poll => {}
            }
        }
    }

    /// Asks the members that have no recorded version now.
    pub(crate) async fn poll_members(&self) {
        let members = self.members_to_poll();
        let ids: Vec<u64> = members.iter().map(|(id, _)| *id).collect();
        self.versions.lock().retain_answers(&ids);

        let policy = AddressPolicy::CurrentAndFormer;
        ask_all(&members, policy, |peer| self.poll_member(peer)).await;
    }

    fn members_to_poll(&self) -> Vec<(u64, Member)> {
        let metrics = self.metrics.borrow_watched();
        let members = other_members(&metrics).map(|(id, member)| (id, member.clone()));
        test_only_bug!("absent-member-disables-features" => return members.collect());
        members
            .filter(|(_, member)| member.protocol.is_none())
            .collect()
    }

    /// Records the version of a member as soon as it responds. `None` if it does not respond at
    /// this address.
    async fn poll_member(&self, peer: Peer) -> Option<()> {
        // `seen` is the responding node's identity, and `speaks` its range of versions.
        let hello = self.client.hello(&peer.url).await.ok()?;
        if hello.seen.cluster_id != Some(self.cluster_id) || hello.seen.node_id != peer.id {
            return None;
        }

        let version = hello.speaks.protocol;
        self.versions.lock().record_answer(peer.id, version);
        self.publish();
        Some(())
    }

    /// Passes the cluster's version on to the layers below.
    fn publish(&self) {
        // The locks keep a concurrent call from storing an older version afterwards.
        let metrics = self.metrics.borrow_watched();
        let versions = self.versions.lock();
        self.space
            .set_cluster_version(self.derive_version(&metrics, &versions));
    }
}

fn other_members(metrics: &RaftServerMetrics<TypeConfig>) -> impl Iterator<Item = (u64, &Member)> {
    let members = metrics.membership_config.membership().nodes();
    members.filter_map(|(id, member)| (*id != metrics.id).then_some((*id, member)))
}
