//! Registers this node's current name and addresses with the cluster, and detects when the node was
//! removed. Other members no longer contact a removed member, so it has to ask.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Membership;
use crate::{
    cluster::{
        bootstrap::{Bootstrap, discover},
        control::{ControlError, Local, MemberAnswer, MemberRequest},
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
const ANNOUNCE_PAUSE: Duration = Duration::from_millis(250);
/// A node that has not heard from a leader for this long asks whether it is still a member.
const SILENCE: Duration = Duration::from_secs(2);

/// Why the cluster rejects this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Refused {
    /// The node was a member, but has been removed.
    Removed,
    /// The node cannot become a member, for this reason.
    Never(String),
}

/// Why an announcement did not reach the leader.
#[derive(Debug, thiserror::Error)]
enum NotAnnounced {
    #[error("no leader, and no member to ask")]
    NoKnownPeer,
    #[error("the leader has no address")]
    NoAddress,
    #[error("the node at this address is not a member")]
    Outsider,
    #[error(transparent)]
    Control(#[from] ControlError),
}

/// Keeps this node registered with the cluster.
pub(crate) struct Announced {
    /// The membership of the running node.
    pub membership: Membership,
    /// The request with this node's name and addresses.
    pub request: MemberRequest,
    /// Contains the last known addresses of the members.
    pub local: Arc<Mutex<Local>>,
    /// Provides the addresses for discovery, in case none of the known members is left.
    pub bootstrap: Bootstrap,
    /// When this node last heard from a leader.
    pub heard: LeaderContact,
    /// Receives the new addresses of members that have moved.
    pub network: Network,
    /// Finds out whether a refusal comes from another history.
    pub survey: LogSurvey,
}

impl Announced {
    /// Announces the node when it starts, and again whenever there is no leader for a while.
    /// Returns only if the cluster rejects the node, with the reason. Meanwhile, it follows members
    /// that move.
    pub(crate) async fn keep(self) -> Refused {
        let moves = self.membership.clone().follow_moves(self.network.clone());
        let duplicates = self.membership.duplicates.clone();
        let peer_logs = self.membership.peer_logs.clone();
        let bootstrap = self.bootstrap.clone();
        let checked = Box::pin(duplicates.check_with_peers(&bootstrap, &peer_logs));
        let mut announce = Box::pin(self.announce());
        tokio::select! {
            biased;
            refused = &mut announce => refused,
            Err(duplicate) = checked => Refused::Never(duplicate.to_string()),
            () = moves => announce.await,
        }
    }

    async fn announce(mut self) -> Refused {
        let mut round = 0usize;
        let mut stranger = None;
        let mut is_known = false;
        loop {
            if is_known {
                let notified = self.membership.recheck_membership.notified();
                let is_notified = tokio::time::timeout(SILENCE, notified).await.is_ok();
                let leads = self.membership.leadership.current() == Leader::Local;
                if !is_notified
                    && (leads || (self.is_listed() && self.heard.since_last_contact() < SILENCE))
                {
                    continue;
                }
            }
            if self.request.join && self.membership.member(self.request.node_id).is_some() {
                self.note_admission();
            }
            self.request.receives_heartbeats =
                self.heard.activity().is_connected && self.heard.since_last_contact() < SILENCE;
            match self.once(round).await {
                Ok(MemberAnswer::Done) => {
                    if !std::mem::replace(&mut is_known, true) {
                        self.note_admission();
                    }
                }
                Ok(MemberAnswer::Refused(_) | MemberAnswer::Removed) if self.has_rival().await => {}
                Ok(MemberAnswer::Refused(why)) => return Refused::Never(why),
                Ok(MemberAnswer::Removed) => match self.protect_uncompared_data() {
                    Ok(()) => return Refused::Removed,
                    Err(error) => return Refused::Never(format!("it was removed, and {error}")),
                },
                Ok(MemberAnswer::OtherCluster(other)) => {
                    if stranger.replace(other) != Some(other) {
                        tracing::error!(
                            ours = format!("{:x}", self.request.cluster_id),
                            theirs = format!("{other:x}"),
                            "a peer's address belongs to another cluster: if this is the wrong data directory, give the node its own (--data-dir)"
                        );
                    }
                }
                Ok(MemberAnswer::Leader(_)) => {}
                Err(error) => tracing::debug!(%error, "cannot announce this instance yet"),
            }
            round += 1;
            // Clients are not served before the first announcement, so it does not wait if a leader
            // is found.
            let leadership = &mut self.membership.leadership;
            leadership
                .wait_for_change(Instant::now() + ANNOUNCE_PAUSE)
                .await;
        }
    }

    /// Whether the response may have come from members with another history. This node then keeps
    /// running, so that `status` can explain the fork, and does not mark its data as those of a
    /// removed member.
    async fn has_rival(&self) -> bool {
        self.survey.round().await;
        self.survey.peers.has_rival()
    }

    /// Keeps the directory of a member that was removed while it was down, unless the cluster is
    /// known to have its writes. The others may have been rolled back meanwhile.
    fn protect_uncompared_data(&self) -> Result<(), DirError> {
        let peers = &self.survey.peers;
        if !peers.is_starting() || peers.has_other_copy() {
            return Ok(());
        }
        block_in_place(|| {
            // A member that has asked to leave has given its data up.
            self.local
                .lock()
                .update(|identity| identity.may_be_last_copy |= !identity.leaving)
        })
    }

    async fn once(&self, round: usize) -> Result<MemberAnswer, NotAnnounced> {
        let at = match self.membership.leadership.current() {
            Leader::Local => return Ok(self.membership.admit(self.request.clone()).await),
            Leader::Remote(_, leader) => leader.address().cloned(),
            Leader::Unknown => {
                self.find_members().await;
                let url = self
                    .next_peer_url(round)
                    .await
                    .ok_or(NotAnnounced::NoKnownPeer)?;
                if self.survey.finds_outsider(&url).await? {
                    return Err(NotAnnounced::Outsider);
                }
                Some(url)
            }
        };
        let at = at.ok_or(NotAnnounced::NoKnownPeer)?;
        let client = &self.membership.client;
        match client.members(&at, &self.request).await? {
            MemberAnswer::Leader(Some(leader)) => {
                let at = leader.address().ok_or(NotAnnounced::NoAddress)?;
                Ok(client.members(at, &self.request).await?)
            }
            other => Ok(other),
        }
    }

    /// Records that this node is a member. If the cluster does not know it later, it was removed.
    fn note_admission(&mut self) {
        self.request.join = false;
        if let Err(error) = block_in_place(|| {
            self.local.lock().update(|identity| {
                identity.joining = false;
                identity.leaving = false;
            })
        }) {
            tracing::warn!(%error, "cannot record that this node is a member");
        }
    }

    /// Whether the membership contains this node with its zone, which leaders of older releases
    /// leave out. Addresses are not compared, because a client may change them before the node
    /// does.
    fn is_listed(&self) -> bool {
        let listed = self.membership.member(self.request.node_id);
        listed.is_some_and(|listed| listed.zone == self.request.member.zone)
    }

    /// Finds the current addresses of the other members. All of them may have new addresses, as
    /// recreated containers do, and without a leader nothing can update the membership. So this
    /// node asks the nodes at its addresses for discovery.
    async fn find_members(&self) {
        let discovery_urls = self.bootstrap.discovery_urls().await;
        let client = &self.membership.client;
        let answers = discover::ask_each(client, &discovery_urls).await;
        let members = block_in_place(|| self.local.lock().identity().members.clone());
        let of_cluster = answers
            .into_iter()
            .map(|(_, hello)| hello.seen)
            .filter(|seen| {
                seen.cluster_id == Some(self.request.cluster_id)
                    && seen.node_id != self.request.node_id
            });
        let updates = of_cluster
            .map(|seen| self.note_address(seen.node_id, members.get(&seen.node_id), seen.member));
        join_all(updates).await;
    }

    /// Directs the calls for a member to the address that it has announced, unless it still
    /// responds at the listed one.
    async fn note_address(&self, id: u64, listed: Option<&Member>, said: Member) {
        let member = listed.map_or(said.clone(), |listed| listed.with_announcement(said));
        // A member that is moving does not know at which of its addresses it can be reached.
        if member.is_moving() {
            return;
        }

        if let Some(listed) = listed.filter(|listed| listed.address() != member.address())
            && self
                .membership
                .duplicates
                .listed_process(id, listed)
                .await
                .is_some()
        {
            self.network
                .record_discovered_urls(id, listed.addresses().to_vec());
        } else {
            self.network.record_discovered_urls(id, member.peer_urls);
        }
    }

    /// Returns the addresses of the other members in turn, and then those for discovery: all
    /// members that this node knew may have been replaced while it was disconnected.
    async fn next_peer_url(&self, round: usize) -> Option<String> {
        let members = block_in_place(|| self.local.lock().identity().members.clone());
        let others = members
            .into_iter()
            .filter(|(id, _)| *id != self.request.node_id);
        let mut urls: Vec<String> = others
            .flat_map(|(_, member)| [member.former_peer_urls, member.peer_urls].concat())
            .collect();
        urls.extend(self.bootstrap.discovery_urls().await);
        urls.get(round.checked_rem(urls.len())?).cloned()
    }
}
