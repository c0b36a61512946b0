//! What a node with data checks about its peers before it continues as a member.
//!
//! The stored membership takes precedence over the flags, which may name machines that now belong
//! to another cluster. So another cluster stops this node only if it is a successor.
//!
//! A *successor* is a cluster that has replaced this node's cluster. `fence` records that in the
//! data directory, and returns the error with which the node stops. A *hello* asks a node who it
//! is: in the response, `seen` has its ID, addresses and cluster, and `instance` is a random ID of
//! its process. A node of another *lineage* has the same IDs, but unrelated data.

use super::{Running, error::RunError, fencing::fence};
use crate::{
    cluster::{
        bootstrap::{BootstrapError, discover},
        control::{ControlClient, HelloResponse},
        duplicates::DuplicateCheck,
        fencing,
    },
    data_dir::identity::Identity,
};

impl Running {
    /// Creates the check that detects another process running as this member.
    pub(super) fn duplicate_check(&self, client: &ControlClient) -> DuplicateCheck {
        let (_, election_timeout) = self.settings.raft_timing();
        DuplicateCheck {
            client: client.clone(),
            local: self.local_node.clone(),
            history: self.term_history.clone(),
            election_timeout,
        }
    }

    /// Asks the nodes at the members' addresses, and at those in the flags, to identify themselves.
    /// Ignores nodes that do not respond.
    ///
    /// # Errors
    /// If the cluster was replaced, a member runs an incompatible release, or this member is
    /// already running.
    pub(super) async fn check_peers(&self, client: &ControlClient) -> Result<(), RunError> {
        let identity = self.local_node.lock().identity().clone();
        let (_, election_timeout) = self.settings.raft_timing();
        let urls = self.settings.bootstrap.discovery_urls().await;
        let duplicate_check = self.duplicate_check(client);
        let all_members = |_: u64| true;
        let (listed_peers, mut responses, duplicate_result) = tokio::join!(
            discover::send_hellos(client, &urls),
            fencing::query_members(client, &identity, all_members, election_timeout),
            duplicate_check.check_stored_address(),
        );

        // Unlike a static list, discovery says where the members are now. After containers have
        // been recreated at new addresses, there is no other way to find them. A cluster of one
        // knows no addresses but those in its flags.
        if self.settings.bootstrap.uses_discovery() || fencing::is_only_member(&identity) {
            responses.extend(listed_peers.iter().map(|(_, hello)| hello.clone()));
        }
        if let Some(successor) = fencing::find_successor(&identity, &responses) {
            return Err(fence(&self.local_node, successor));
        }

        duplicate_result?;
        for (url, hello) in &listed_peers {
            self.check_listed_peer(client, &identity, url, hello)
                .await?;
        }
        Ok(())
    }

    /// Checks a node that the flags name. Fails if it is a member with an incompatible release, or
    /// another process that runs as this member.
    async fn check_listed_peer(
        &self,
        client: &ControlClient,
        identity: &Identity,
        url: &str,
        peer: &HelloResponse,
    ) -> Result<(), RunError> {
        // A node that has no cluster yet cannot conflict with this one.
        let Some((local_cluster, peer_cluster)) = identity.cluster_id.zip(peer.seen.cluster_id)
        else {
            return Ok(());
        };
        if local_cluster != peer_cluster {
            test_only_bug!("stranger-stops-majority" => return Err(RunError::Removed));
            tracing::warn!(
                "the data directory belongs to cluster {local_cluster:x}, but the node at {url} belongs to cluster {peer_cluster:x}: \
                 ignoring it. If both should be in one cluster, stop the node with the wrong data, move its data \
                 directory aside, and let it join"
            );
            return Ok(());
        }

        if identity.members.contains_key(&peer.seen.node_id) {
            discover::check_version(url, peer)?;
        }

        let local_process_id = self.local_node.lock().hello().instance;
        let is_other_process = peer.instance != local_process_id;
        let has_same_id = peer.seen.node_id == identity.node_id;
        // Another process with this ID has taken the place of this member only if its own
        // membership lists the member at the address of that process.
        let member_entry = peer.members.get(&identity.node_id);
        let is_listed = member_entry
            .is_some_and(|member_entry| member_entry.shares_url(&peer.seen.member.peer_urls));
        if is_other_process
            && has_same_id
            && is_listed
            && !self.duplicate_check(client).has_other_lineage(url).await
        {
            let url = url.to_owned();
            let name = peer.seen.member.name.clone();
            return Err(BootstrapError::RunsElsewhere { url, name }.into());
        }
        Ok(())
    }
}
