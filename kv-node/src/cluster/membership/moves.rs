//! Follows members to the peer URLs that clients have given them (`member update`).
//!
//! An update comes before the move: the node still runs at its former address, perhaps for days.
//! The membership keeps that address ([`Member::former_peer_urls`]) until the leader has found the
//! node at the new one. Followers search for the node too, because a leader may only be elected
//! once the members have found each other.

use std::time::Duration;

use futures::future::join_all;
use openraft::ChangeMembers;

use super::Membership;
use crate::{
    consensus::raft::roles::RoleWatcher,
    consensus::{peer::network::Network, raft::leader::Leader},
    format::types::Member,
};

/// Pause between two attempts to find the members that are moving.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);

impl Membership {
    /// Tells `network` where the members that are moving respond. The leader also completes their
    /// moves.
    pub(super) async fn track_moves(self, network: Network) {
        let mut watcher = RoleWatcher::new(&self.raft);
        loop {
            let moving: Vec<(u64, Member)> = {
                let metrics = watcher.borrow_and_update();
                let members = metrics.membership_config.membership().nodes();
                let moving = members.filter(|(_, member)| member.is_moving());
                moving.map(|(id, member)| (*id, member.clone())).collect()
            };

            if !moving.is_empty() {
                join_all(
                    moving
                        .iter()
                        .map(|(id, member)| self.locate_member(*id, member, &network)),
                )
                .await;
                tokio::time::sleep(SEARCH_INTERVAL).await;
            } else if watcher.changed().await.is_err() {
                return;
            }
        }
    }

    /// Where a member may still run, although it is listed elsewhere.
    pub(crate) fn former_peer_urls(&self, id: u64) -> Vec<String> {
        self.member(id).unwrap_or_default().former_peer_urls
    }

    /// Looks for a moving member, first at its new URLs and then at its former ones, and directs
    /// calls to the first URL at which it responds.
    async fn locate_member(&self, id: u64, member: &Member, network: &Network) {
        for url in member.peer_urls.iter().chain(&member.former_peer_urls) {
            // Ask the node at this URL for its identity, which it reports in `seen`.
            let hello = self.client.hello(url).await;
            if hello.is_ok_and(|hello| {
                hello.seen.cluster_id == Some(self.cluster_id) && hello.seen.node_id == id
            }) {
                network.record_discovered_urls(id, vec![url.clone()]);
                // Once the move is complete, only the first URL is used.
                if member.peer_urls.first() == Some(url)
                    && self.leadership.current() == Leader::Local
                {
                    self.complete_move(id, member).await;
                }
                return;
            }
        }
    }

    /// Drops the former addresses of a member. If that fails, the member still counts as moving,
    /// so the next search tries again.
    async fn complete_move(&self, id: u64, member: &Member) {
        let Some(_permit) = self.acquire_change_permit().await else {
            return;
        };
        // Do not overwrite a change that was made since the search began.
        if self.member(id).as_ref() != Some(member) {
            return;
        }

        let moved_member = Member {
            former_peer_urls: Vec::new(),
            ..member.clone()
        };
        let change = ChangeMembers::SetNodes([(id, moved_member)].into());
        if self.commit_change(change).await.is_ok() {
            let peer_urls = member.peer_urls.join(",");
            tracing::info!(
                name = member.name,
                at = peer_urls,
                "a member responds at its new address"
            );
        }
    }
}
