//! Keeps a node from taking the ID or the name of a member that still responds. See
//! [`crate::cluster::duplicates`].
//!
//! The *incumbent* is the process that currently runs as that member. An *announcement* is a node's
//! request to record its name and URLs, and the *roster* is the leader's view of the members. A
//! *hello* is how a process describes itself on its peer port; `hello.seen` has its name and
//! addresses.

use std::collections::BTreeSet;

use tokio::time::timeout;

use super::Membership;
use crate::{
    cluster::{
        control::{MemberRequest, MemberResponse},
        duplicates::MemberProcess,
    },
    format::types::Member,
};

impl Membership {
    /// Returns a refusal, or a request to retry, if an announcement would displace an incumbent.
    /// `None` means that the announcement may proceed: it changes nothing, it comes from the
    /// incumbent, or there is no incumbent.
    pub(super) async fn check_incumbent(&self, request: &MemberRequest) -> Option<MemberResponse> {
        // A deliberate bug that tests can enable, to show that they detect it.
        test_only_bug!("copy-displaces-member" => return None);
        let id = request.node_id;
        let peer = self.roster().peers.remove(&id)?;
        let listed_member = &peer.member;
        if !listed_member.is_started() || is_same_node(listed_member, &request.member) {
            return None;
        }

        let url = self.network.peer_url(id, listed_member)?;
        let incumbent = if id == *self.raft.node_id() {
            MemberProcess {
                url,
                hello: self.duplicates.local_hello(),
            }
        } else if peer.is_responsive && !request.receives_heartbeats {
            // A process other than the sender has just answered a heartbeat, so one lost call does
            // not show that it is gone. `Leader(None)`, which means that no leader is known, makes
            // the sender ask again.
            let Ok(hello) = self.client.hello(&url).await else {
                return Some(MemberResponse::Leader(None));
            };
            // There is no incumbent if the hello has another member ID or cluster ID.
            self.duplicates.identify_member(&url, hello, id)?
        } else {
            // The member is silent, or the sender itself answers the heartbeats, so a failed call
            // means that there is no incumbent. Heartbeats use an open connection, which can lead
            // to the sender even though the listed host name no longer does.
            self.duplicates
                .find_listed_process(id, listed_member)
                .await?
        };

        let is_sender = is_same_node(&incumbent.hello.seen.member, &request.member);
        if is_sender {
            return None;
        }
        Some(MemberResponse::Refused(
            incumbent.into_duplicate_error().to_string(),
        ))
    }

    /// A running member with the name of a joining node. It need not answer heartbeats: it may be
    /// starting, or its log may have diverged from the cluster's.
    pub(super) async fn find_running_member_by_name(
        &self,
        request: &MemberRequest,
    ) -> Option<(u64, Member)> {
        let name = &request.member.name;
        for (id, peer) in self.roster().peers {
            if id != request.node_id
                && peer.member.name == *name
                && let Some(url) = self.network.peer_url(id, &peer.member)
                && let Ok(Some(process)) = timeout(
                    self.leadership.election_timeout() / 2,
                    self.duplicates.find_process_at(&url, id),
                )
                .await
                && process.hello.seen.member.name == *name
            {
                return Some((id, peer.member));
            }
        }
        None
    }
}

/// Whether an entry in the member list and an announcement have the same name and URLs. An entry
/// has no client URLs until its member has announced itself.
fn is_same_node(listed: &Member, announced: &Member) -> bool {
    listed.name == announced.name
        && BTreeSet::from_iter(listed.advertised_urls())
            == BTreeSet::from_iter(announced.advertised_urls())
        && (listed.client_urls.is_empty() || listed.client_urls == announced.client_urls)
}
