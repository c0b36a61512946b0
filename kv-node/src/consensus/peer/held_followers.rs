//! The followers that the leader holds back because of their release, see [`super::release_gate`].

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

/// Heartbeats renew the record of a held follower. If they do not for this long, the follower has
/// stopped, or this node no longer leads.
const EXPIRY: Duration = Duration::from_secs(3);

/// A follower that has not applied the last entry that it cannot read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HeldFollower {
    pub id: u64,
    /// The newest version of the protocol that it reads.
    pub protocol: u32,
    pub applied_index: u64,
}

/// The held followers of a leader. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct HeldFollowers {
    /// By ID, with the time at which each was last found to be held.
    followers: Arc<Mutex<BTreeMap<u64, (HeldFollower, Instant)>>>,
    added: Arc<Notify>,
}

impl HeldFollowers {
    pub(super) fn insert(&self, follower: HeldFollower) {
        let mut followers = self.followers.lock();
        followers.retain(|_, (_, seen_at)| seen_at.elapsed() < EXPIRY);

        let previous = followers.insert(follower.id, (follower, Instant::now()));
        if previous.is_none() {
            self.added.notify_one();
        }
    }

    pub(super) fn remove(&self, id: u64) {
        self.followers.lock().remove(&id);
    }

    pub(crate) fn list(&self) -> Vec<HeldFollower> {
        let followers = self.followers.lock();
        let current = followers
            .values()
            .filter(|(_, seen_at)| seen_at.elapsed() < EXPIRY);
        current.map(|(follower, _)| *follower).collect()
    }

    /// Waits until a follower is added. Only one task may wait.
    pub(crate) async fn wait_for_addition(&self) {
        self.added.notified().await;
    }
}
