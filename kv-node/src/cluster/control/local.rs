//! This node's identity: kept in memory, saved in its data directory, and reported to peers in
//! `hello` calls.

use super::messages::{HelloResponse, ProtocolRange};
use crate::{
    cluster::bootstrap::agree::BootstrapStatus,
    data_dir::identity::{DataDir, DirError, Identity},
    format::types::Member,
};

/// The identity of this node, shared by incoming control calls and its own bootstrap.
pub(crate) struct LocalNode {
    dir: DataDir,
    identity: Identity,
    /// The name and addresses from the current settings.
    member: Member,
    newest_protocol: u32,
    /// Chosen at random by each process, to tell apart processes that use the same data.
    instance_id: u64,
}

impl LocalNode {
    /// `newest_protocol` is the newest version of the peer protocol that the node offers.
    pub(crate) fn new(
        dir: DataDir,
        identity: Identity,
        member: Member,
        newest_protocol: u32,
    ) -> LocalNode {
        LocalNode {
            dir,
            identity,
            member,
            newest_protocol,
            instance_id: rand::random(),
        }
    }

    /// What this node tells other nodes about itself.
    pub(crate) fn bootstrap_status(&self) -> BootstrapStatus {
        let configured = self.member.clone();
        // Updates this node's entry in the member list with its current configuration.
        let member = match self.identity.members.get(&self.identity.node_id) {
            Some(listed) => listed.with_announcement(configured),
            None => configured,
        };

        BootstrapStatus {
            node_id: self.identity.node_id,
            member: Member {
                // The random number with which this node claimed a reserved member ID, or 0.
                claim: self.identity.claim,
                ..member
            },
            cluster_id: self.identity.cluster_id,
            // The proposal to bootstrap a cluster that this node agrees to.
            ballot: self.identity.ballot.clone(),
            // The lowest author ID of all such proposals that it has agreed to.
            floor: self.identity.floor,
        }
    }

    /// The stored identity.
    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Changes the identity: on disk first, then in memory.
    ///
    /// # Errors
    /// If the identity cannot be saved. Nothing has changed then.
    pub(crate) fn update(&mut self, change: impl FnOnce(&mut Identity)) -> Result<(), DirError> {
        let mut identity = self.identity.clone();
        change(&mut identity);
        if identity != self.identity {
            self.dir.save(&identity)?;
            self.identity = identity;
        }
        Ok(())
    }

    /// Saves the identity again if one of its files is damaged.
    pub(crate) fn repair_identity_files(&self) {
        self.dir.repair_identity_files(&self.identity);
    }

    /// Unlocks the data directory. Dropping would do that too late: a cancelled task can leave a
    /// thread behind that is still saving the identity, and a call of a peer outlives its
    /// connection for a moment.
    pub(crate) fn unlock_dir(&mut self) {
        self.dir.release();
    }

    /// The response to a `hello` call.
    pub(crate) fn hello(&self) -> HelloResponse {
        let supported_protocols = ProtocolRange {
            protocol: self.newest_protocol,
            ..ProtocolRange::CURRENT
        };
        let restored_backup_hash = self.identity.restored.clone();
        // The field names are part of the wire format.
        HelloResponse {
            speaks: supported_protocols,
            instance: self.instance_id,
            seen: self.bootstrap_status(),
            restored: restored_backup_hash,
            members: self.identity.members.clone(),
            // The clusters that `quorate recover` has replaced with this one.
            predecessors: self.identity.predecessors.clone(),
        }
    }
}
