//! Keeps a node from taking the ID or the name of a member that still responds. See
//! [`crate::cluster::duplicates`].

use std::collections::BTreeSet;

use tokio::time::timeout;

use super::Membership;
use crate::{
    cluster::{
        control::{MemberAnswer, MemberRequest},
        duplicates::Process,
    },
    format::types::Member,
};

impl Membership {
    /// The answer to an announcement that would change a member, unless it comes from that member
    /// or the member is gone.
    pub(super) async fn objection_to(&self, request: &MemberRequest) -> Option<MemberAnswer> {
        planted!("copy-displaces-member" => return None);
        let id = request.node_id;
        let peer = self.roster().peers.remove(&id)?;
        let listed = &peer.member;
        if !listed.is_started() || is_same_node(listed, &request.member) {
            return None;
        }

        let url = self.network.peer_url(id, listed)?;
        let incumbent = if id == *self.raft.node_id() {
            Process {
                url,
                hello: self.duplicates.own_hello(),
            }
        } else if peer.answers && !request.receives_heartbeats {
            // Some process has just answered a heartbeat, so one lost call does not show that it is
            // gone. The node asks again.
            let Ok(hello) = self.client.hello(&url).await else {
                return Some(MemberAnswer::Leader(None));
            };
            self.duplicates.as_member(&url, hello, id)?
        } else {
            // Heartbeats use an open connection, which can lead to the sender even though the
            // listed host name no longer does.
            self.duplicates.listed_process(id, listed).await?
        };

        let is_sender = is_same_node(&incumbent.hello.seen.member, &request.member);
        (!is_sender).then(|| MemberAnswer::Refused(incumbent.into_refusal().to_string()))
    }

    /// A running member with the name of a joining node. It need not answer heartbeats: it may be
    /// starting, or its history may have forked.
    pub(super) async fn running_namesake(&self, request: &MemberRequest) -> Option<(u64, Member)> {
        let name = &request.member.name;
        for (id, peer) in self.roster().peers {
            if id != request.node_id
                && peer.member.name == *name
                && let Some(url) = self.network.peer_url(id, &peer.member)
                && let Ok(Some(process)) = timeout(
                    self.leadership.election_timeout() / 2,
                    self.duplicates.process_at(&url, id),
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

/// Whether both descriptions have the same name and URLs. A member has no client URLs until it has
/// announced itself.
fn is_same_node(known: &Member, announced: &Member) -> bool {
    known.name == announced.name
        && BTreeSet::from_iter(known.advertised_urls())
            == BTreeSet::from_iter(announced.advertised_urls())
        && (known.client_urls.is_empty() || known.client_urls == announced.client_urls)
}
