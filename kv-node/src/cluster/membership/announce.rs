//! Registers this node's current name and addresses with the cluster, and detects when the node was
//! removed. Other members no longer contact a removed member, so it has to ask.
//!
//! A *duplicate* is a second process that runs as the same member.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Membership;
use crate::{
    cluster::{
        bootstrap::{Bootstrap, discover},
        control::{ControlError, LocalNode, MemberRequest, MemberResponse},
        log_survey::LogSurvey,
    },
    consensus::{
        peer::network::Network,
        raft::leader::{Leader, LeaderContact},
    },
    data_dir::identity::DirError,
    format::types::Member,
    runtime::blocking::block_in_place,
};

/// Pause between attempts to register this node.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// A node that has not heard from a leader for this long asks whether it is still a member.
const LEADER_SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the cluster rejects this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum JoinRejection {
    /// The node was a member, but has been removed.
    Removed,
    /// The node cannot become a member, for this reason.
    Denied(String),
}

/// Why an announcement did not reach the leader.
#[derive(Debug, thiserror::Error)]
enum AnnounceError {
    #[error("no leader, and no member to ask")]
    NoKnownPeer,
    #[error("the leader has no address")]
    NoAddress,
    #[error("the node at this address is not a member")]
    NotMember,
    #[error(transparent)]
    Control(#[from] ControlError),
}

/// Keeps this node registered with the cluster.
pub(crate) struct Announcer {
    /// The membership of the running node.
    pub membership: Membership,
    /// The request with this node's name and addresses.
    pub request: MemberRequest,
    /// Contains the last known addresses of the members.
    pub local: Arc<Mutex<LocalNode>>,
    /// Provides the addresses for discovery, in case all known members have been replaced.
    pub bootstrap: Bootstrap,
    /// When this node last heard from a leader.
    pub leader_contact: LeaderContact,
    /// Receives the new addresses of members that have moved.
    pub network: Network,
    /// Finds out whether a refusal comes from another history.
    pub survey: LogSurvey,
}

impl Announcer {
    /// Announces the node when it starts, and again whenever there is no leader for a while.
    /// Returns only if the cluster rejects the node, with the reason. Meanwhile, it tracks members
    /// whose addresses change.
    pub(crate) async fn run(self) -> JoinRejection {
        let move_tracking = self.membership.clone().track_moves(self.network.clone());
        let duplicates = self.membership.duplicates.clone();
        let peer_logs = self.membership.peer_logs.clone();
        let bootstrap = self.bootstrap.clone();
        let duplicate_check = Box::pin(duplicates.check_with_peers(&bootstrap, &peer_logs));
        let mut announce = Box::pin(self.announce());

        tokio::select! {
            biased;
            rejection = &mut announce => rejection,
            Err(duplicate) = duplicate_check => JoinRejection::Denied(duplicate.to_string()),
            // Tracking moves ends only when Raft has stopped, which is no rejection.
            () = move_tracking => announce.await,
        }
    }

    async fn announce(mut self) -> JoinRejection {
        let mut attempt = 0usize;
        let mut last_logged_cluster_id = None;
        let mut is_admitted = false;

        loop {
            // An admitted node announces itself again only if it is told to check its membership,
            // or if it is a follower that has lost its leader or its entry in the membership.
            if is_admitted {
                let notified = self.membership.recheck_membership.notified();
                let is_notified = tokio::time::timeout(LEADER_SILENCE_TIMEOUT, notified)
                    .await
                    .is_ok();
                let is_leader = self.membership.leadership.current() == Leader::Local;
                if !is_notified
                    && (is_leader
                        || (self.is_listed_as_announced() && self.has_recent_leader_contact()))
                {
                    continue;
                }
            }

            // The response to an earlier attempt may have been lost. A member must stop asking to
            // join, or it would be added again after its removal.
            if self.request.join && self.membership.member(self.request.node_id).is_some() {
                self.record_admission();
            }
            self.request.receives_heartbeats =
                self.leader_contact.activity().is_connected && self.has_recent_leader_contact();

            match self.announce_once(attempt).await {
                Ok(MemberResponse::Done) => {
                    if !is_admitted {
                        is_admitted = true;
                        self.record_admission();
                    }
                }
                // A rejection by members with a forked log is not final.
                Ok(MemberResponse::Refused(_) | MemberResponse::Removed)
                    if self.has_forked_peer().await => {}
                Ok(MemberResponse::Refused(reason)) => return JoinRejection::Denied(reason),
                Ok(MemberResponse::Removed) => match self.mark_as_possible_last_copy() {
                    Ok(()) => return JoinRejection::Removed,
                    Err(error) => {
                        return JoinRejection::Denied(format!("it was removed, and {error}"));
                    }
                },
                Ok(MemberResponse::OtherCluster(other_cluster_id)) => {
                    if last_logged_cluster_id.replace(other_cluster_id) != Some(other_cluster_id) {
                        tracing::error!(
                            ours = format!("{:x}", self.request.cluster_id),
                            theirs = format!("{other_cluster_id:x}"),
                            "a peer's address belongs to another cluster: if this is the wrong data directory, give the node its own (--data-dir)"
                        );
                    }
                }
                Ok(MemberResponse::Leader(_)) => {}
                Err(error) => tracing::debug!(%error, "cannot announce this instance yet"),
            }

            attempt += 1;
            // A change of the leader ends the pause early, because clients are not served before
            // the first announcement has succeeded.
            let leadership = &mut self.membership.leadership;
            leadership
                .wait_for_change(Instant::now() + RETRY_INTERVAL)
                .await;
        }
    }

    fn has_recent_leader_contact(&self) -> bool {
        self.leader_contact.since_last_contact() < LEADER_SILENCE_TIMEOUT
    }

    /// Whether the response may have come from members with another history. This node then keeps
    /// running, so that `status` can explain the fork, and does not mark its data as those of a
    /// removed member.
    async fn has_forked_peer(&self) -> bool {
        self.survey.query_all().await;
        // A rival is a member with a forked log that has not yielded to this node's history.
        self.survey.peers.has_rival()
    }

    /// Marks the directory of a member that was removed while it was down as the possible last copy
    /// of some writes, unless the cluster is known to have them. The other members may have been
    /// rolled back meanwhile.
    fn mark_as_possible_last_copy(&self) -> Result<(), DirError> {
        let peers = &self.survey.peers;
        // A node that has caught up since its start was not removed while it was down.
        if !peers.is_starting() || peers.is_committed_log_replicated() {
            return Ok(());
        }

        block_in_place(|| {
            // A member that has asked to leave has agreed to discard its data.
            self.local
                .lock()
                .update(|identity| identity.may_be_last_copy |= !identity.leaving)
        })
    }

    async fn announce_once(&self, attempt: usize) -> Result<MemberResponse, AnnounceError> {
        let target_url = match self.membership.leadership.current() {
            Leader::Local => {
                return Ok(self.membership.admit_as_leader(self.request.clone()).await);
            }
            Leader::Remote(_, leader) => leader.address().cloned(),
            Leader::Unknown => {
                self.discover_member_addresses().await;
                let url = self
                    .next_peer_url(attempt)
                    .await
                    .ok_or(AnnounceError::NoKnownPeer)?;
                // A non-member with the same cluster ID would claim that this node was removed.
                if self.survey.has_outsider_at(&url).await? {
                    return Err(AnnounceError::NotMember);
                }
                Some(url)
            }
        };
        let target_url = target_url.ok_or(AnnounceError::NoKnownPeer)?;

        let client = &self.membership.client;
        match client.announce_member(&target_url, &self.request).await? {
            // That member is not the leader, and has named the one to ask instead.
            MemberResponse::Leader(Some(leader)) => {
                let target_url = leader.address().ok_or(AnnounceError::NoAddress)?;
                Ok(client.announce_member(target_url, &self.request).await?)
            }
            other => Ok(other),
        }
    }

    /// Records that this node is a member. If the cluster does not know it later, it was removed.
    fn record_admission(&mut self) {
        self.request.join = false;
        let result = block_in_place(|| {
            self.local.lock().update(|identity| {
                identity.joining = false;
                identity.leaving = false;
            })
        });
        if let Err(error) = result {
            tracing::warn!(%error, "cannot record that this node is a member");
        }
    }

    /// Whether the membership contains this node with its zone and its version, which leaders of
    /// older releases may leave out. Addresses are not compared, because a client may change them
    /// before the node does.
    fn is_listed_as_announced(&self) -> bool {
        let announced = &self.request.member;
        let listed = self.membership.member(self.request.node_id);
        listed.is_some_and(|listed| {
            listed.zone == announced.zone && listed.protocol == announced.protocol
        })
    }

    /// Finds the current addresses of the other members. All of them may have new addresses, as
    /// recreated containers do, and without a leader nothing can update the membership. So this
    /// node asks the nodes at its addresses for discovery.
    async fn discover_member_addresses(&self) {
        let discovery_urls = self.bootstrap.discovery_urls().await;
        let client = &self.membership.client;
        let responses = discover::send_hellos(client, &discovery_urls).await;

        let members = block_in_place(|| self.local.lock().identity().members.clone());
        let peer_statuses = responses
            .into_iter()
            .map(|(_, hello)| hello.bootstrap_status().clone())
            .filter(|status| {
                status.cluster_id == Some(self.request.cluster_id)
                    && status.node_id != self.request.node_id
            });

        let updates = peer_statuses.map(|status| {
            self.update_address(status.node_id, members.get(&status.node_id), status.member)
        });
        join_all(updates).await;
    }

    /// Directs the calls for a member to the address that it has announced, unless it still
    /// responds at the listed one.
    async fn update_address(&self, id: u64, listed_member: Option<&Member>, announced: Member) {
        let member = listed_member.map_or(announced.clone(), |listed_member| {
            listed_member.with_announcement(announced)
        });
        // `member update` has given it new addresses, and it has not been reached there yet. So it
        // does not know at which address it can be reached.
        if member.is_moving() {
            return;
        }

        if let Some(listed_member) =
            listed_member.filter(|listed_member| listed_member.address() != member.address())
            && self
                .membership
                .duplicates
                .find_listed_process(id, listed_member)
                .await
                .is_some()
        {
            self.network
                .record_discovered_urls(id, listed_member.addresses().to_vec());
        } else {
            self.network.record_discovered_urls(id, member.peer_urls);
        }
    }

    /// Returns the addresses of the other members in turn, and then those for discovery: all
    /// members that this node knew may have been replaced while it was disconnected.
    async fn next_peer_url(&self, attempt: usize) -> Option<String> {
        let members = block_in_place(|| self.local.lock().identity().members.clone());
        let others = members
            .into_iter()
            .filter(|(id, _)| *id != self.request.node_id);
        let mut urls: Vec<String> = others
            .flat_map(|(_, member)| [member.former_peer_urls, member.peer_urls].concat())
            .collect();
        urls.extend(self.bootstrap.discovery_urls().await);

        let round_robin_index = attempt.checked_rem(urls.len())?;
        urls.get(round_robin_index).cloned()
    }
}
