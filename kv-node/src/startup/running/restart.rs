//! What a node with data checks about its peers before it continues as a member.
//!
//! The stored membership outranks the flags, which may name machines that have long been given to
//! another cluster. So a node of another cluster stops this one only if it is its successor.

use super::{Running, error::RunError, fencing::fence};
use crate::{
    cluster::{
        bootstrap::{Bootstrap, BootstrapError, discover},
        control::{ControlClient, Hello},
        duplicates::DuplicateCheck,
        fencing,
    },
    data_dir::identity::Identity,
};

impl Running {
    pub(super) fn duplicate_check(&self, client: &ControlClient) -> DuplicateCheck {
        DuplicateCheck {
            client: client.clone(),
            local: self.local.clone(),
            history: self.history.clone(),
            election: self.settings.timing().1,
        }
    }

    /// Asks who runs at the addresses of the members and at those in the flags. Ignores those that
    /// do not respond.
    ///
    /// # Errors
    /// If the cluster was replaced, a member runs an incompatible release, or this member is
    /// already running.
    pub(super) async fn check_peers(&self, client: &ControlClient) -> Result<(), RunError> {
        let own = self.local.lock().identity().clone();
        let (_, election) = self.settings.timing();
        let urls = self.settings.bootstrap.discovery_urls().await;
        let duplicates = self.duplicate_check(client);
        let (listed, mut responses, is_unique) = tokio::join!(
            discover::ask_each(client, &urls),
            fencing::ask_members(client, &own, |_| true, election),
            duplicates.check_stored_address(),
        );

        // Unlike a static list, discovery says where the members are now. Recreated containers have
        // no other link.
        if !matches!(self.settings.bootstrap, Bootstrap::Static { .. }) {
            responses.extend(listed.iter().map(|(_, hello)| hello.clone()));
        }
        if let Some(successor) = fencing::successor(&own, &responses) {
            return Err(fence(&self.local, successor));
        }

        is_unique?;
        for (url, hello) in &listed {
            self.check_listed_peer(client, &own, url, hello).await?;
        }
        Ok(())
    }

    async fn check_listed_peer(
        &self,
        client: &ControlClient,
        own: &Identity,
        url: &str,
        peer: &Hello,
    ) -> Result<(), RunError> {
        let Some((ours, theirs)) = own.cluster_id.zip(peer.seen.cluster_id) else {
            return Ok(());
        };
        if ours != theirs {
            planted!("stranger-stops-majority" => return Err(RunError::Removed));
            tracing::warn!(
                "the data directory belongs to cluster {ours:x}, but the node at {url} belongs to cluster {theirs:x}: \
                 ignoring it. If both should be in one cluster, stop the node with the wrong data, move its data \
                 directory aside, and let it join"
            );
            return Ok(());
        }

        if own.members.contains_key(&peer.seen.node_id) {
            discover::check_version(url, peer)?;
        }

        let instance = self.local.lock().hello().instance;
        let has_own_id = peer.seen.node_id == own.node_id && peer.instance != instance;
        // A copy that its own membership expects at another address has not taken this member's
        // place.
        let listed = peer.members.get(&own.node_id);
        let is_accepted =
            listed.is_some_and(|listed| listed.shares_url(&peer.seen.member.peer_urls));
        if has_own_id && is_accepted && !self.duplicate_check(client).has_other_lineage(url).await {
            let url = url.to_owned();
            let name = peer.seen.member.name.clone();
            return Err(BootstrapError::RunsElsewhere { url, name }.into());
        }
        Ok(())
    }
}
