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
    versions::{MemberVersions, UNKNOWN_VERSION},
};
use crate::{
    consensus::raft::Raft,
    consensus::raft::roles::RoleWatcher,
    data_dir::quota::SpaceMonitor,
    format::{
        protocol::Feature,
        types::{Member, TypeConfig},
    },
};

/// Pause between two rounds, while some member is not known to be upgraded.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What this node knows about the releases of the others. Clones share it.
#[derive(Clone)]
pub(crate) struct VersionTracker {
    cluster_id: u64,
    local_version: u32,
    metrics: RoleWatcher,
    client: ControlClient,
    /// Enforces prefix quotas, which are suspended while a member does not support them.
    space: SpaceMonitor,
    versions: Arc<Mutex<MemberVersions>>,
    recheck: Arc<Notify>,
}

impl VersionTracker {
    /// Creates the tracker of a node that speaks `local_version` of the protocol. The versions of
    /// the other members are unknown until they are polled, see [`VersionTracker::run`].
    pub(crate) fn new(
        cluster_id: u64,
        local_version: u32,
        raft: &Raft,
        client: ControlClient,
        space: SpaceMonitor,
    ) -> VersionTracker {
        space.set_prefix_quotas_suspended(local_version < Feature::PrefixQuotas.min_protocol());
        VersionTracker {
            space,
            cluster_id,
            local_version,
            metrics: RoleWatcher::new(raft),
            client,
            versions: Arc::new(Mutex::new(MemberVersions::new(local_version))),
            recheck: Arc::default(),
        }
    }

    /// The version that all voters and learners are known to speak. It is `UNKNOWN_VERSION`, which
    /// is lower than any other, until all of them have answered in the same round.
    pub(crate) fn common_version(&self) -> u32 {
        let metrics = self.metrics.borrow_watched();
        self.versions
            .lock()
            .confirmed_version(other_members(&metrics).map(|(id, _)| id))
    }

    /// Whether all voters and learners are known to have a feature.
    pub(crate) fn all_members_support(&self, feature: Feature) -> bool {
        self.common_version() >= feature.min_protocol()
    }

    /// Like [`VersionTracker::all_members_support`], without the members that do not respond.
    pub(crate) fn all_responding_members_support(&self, feature: Feature) -> bool {
        let metrics = self.metrics.borrow_watched();
        self.versions
            .lock()
            .lowest_responding_version(other_members(&metrics).map(|(id, _)| id))
            >= feature.min_protocol()
    }

    /// Whether a member is known to have lacked a feature, and not all have confirmed it since.
    pub(crate) fn is_known_unsupported(&self, feature: Feature) -> bool {
        let lowest = self.common_version();
        lowest != UNKNOWN_VERSION && lowest < feature.min_protocol()
    }

    /// Polls the members now, unless the last round included all of them. That matters on a node
    /// that has just started.
    pub(crate) async fn ensure_polled(&self) {
        let has_polled = {
            let metrics = self.metrics.borrow_watched();
            self.versions
                .lock()
                .has_polled(other_members(&metrics).map(|(id, _)| id))
        };
        if !has_polled {
            self.poll_members().await;
        }
    }

    /// Requests another poll of the members, because one may have been downgraded.
    pub(crate) fn recheck(&self) {
        self.recheck.notify_one();
    }

    /// Polls the members until none is behind this node, and once more under each new leader. A
    /// member can still be downgraded after it has answered, until its store is converted to the
    /// new format. Returns when Raft has stopped.
    pub(crate) async fn run(self) {
        let mut metrics = self.metrics.clone();
        let mut last_leader = None;
        loop {
            let leader = metrics.borrow_and_update().current_leader;
            let is_new_leader = leader.is_some() && leader != last_leader;
            if is_new_leader {
                last_leader = leader;
            }
            if is_new_leader || self.common_version() < self.local_version {
                self.poll_members().await;
            }
            if self.common_version() < self.local_version {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }

            tokio::select! {
                biased;
                changed = metrics.changed() => if changed.is_err() {
                    return;
                },
                () = self.recheck.notified() => {
                    self.poll_members().await;
                    // Clients cause these rounds, so their rate is limited.
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        }
    }

    /// Asks all members for their versions now.
    pub(crate) async fn poll_members(&self) {
        let round = self.fetch_versions().await;
        self.versions.lock().record(round);

        self.space
            .set_may_end_implicit_leases(self.all_members_support(Feature::OwnLeases));

        // A member that has never answered must not turn quotas off. If that member runs a release
        // without quotas, it stops at the first log entry that is subject to a quota.
        let feature = Feature::PrefixQuotas;
        self.space.set_prefix_quotas_suspended(
            self.is_known_unsupported(feature) || !self.all_responding_members_support(feature),
        );
    }

    async fn fetch_versions(&self) -> BTreeMap<u64, Option<u32>> {
        let metrics = self.metrics.borrow_watched().clone();
        let calls: Vec<_> = other_members(&metrics)
            .map(|(id, member)| self.fetch_version(id, member))
            .collect();
        let versions = futures::future::join_all(calls).await;
        other_members(&metrics)
            .map(|(id, _)| id)
            .zip(versions)
            .collect()
    }

    /// `None` if the member does not respond.
    async fn fetch_version(&self, id: u64, member: &Member) -> Option<u32> {
        for url in member.peer_urls.iter().chain(&member.former_peer_urls) {
            // `seen` is the responding node's identity, and `speaks` its range of versions.
            if let Ok(hello) = self.client.hello(url).await
                && hello.seen.cluster_id == Some(self.cluster_id)
                && hello.seen.node_id == id
            {
                return Some(hello.speaks.protocol);
            }
        }
        None
    }
}

fn other_members(metrics: &RaftServerMetrics<TypeConfig>) -> impl Iterator<Item = (u64, &Member)> {
    let members = metrics.membership_config.membership().nodes();
    members.filter_map(|(id, member)| (*id != metrics.id).then_some((*id, member)))
}
