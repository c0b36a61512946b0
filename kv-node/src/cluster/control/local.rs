//! This node's identity: kept in memory, saved in its data directory, and reported to peers in
//! `hello` calls.

use super::messages::{Hello, Speaks};
use crate::{
    cluster::bootstrap::agree::BootstrapStatus,
    data_dir::identity::{DataDir, DirError, Identity},
    format::types::Member,
};

/// The identity of this node, shared by incoming control calls and its own bootstrap.
pub(crate) struct Local {
    dir: DataDir,
    identity: Identity,
    member: Member,
    protocol: u32,
    instance: u64,
}

impl Local {
    /// Describes a node with its data directory, which speaks the protocol up to this version.
    pub(crate) fn new(dir: DataDir, identity: Identity, member: Member, protocol: u32) -> Local {
        Local {
            dir,
            identity,
            member,
            protocol,
            instance: rand::random(),
        }
    }

    /// What this node tells other nodes about itself.
    pub(crate) fn seen(&self) -> BootstrapStatus {
        let own = self.member.clone();
        let member = match self.identity.members.get(&self.identity.node_id) {
            Some(listed) => listed.with_announcement(own),
            None => own,
        };
        BootstrapStatus {
            node_id: self.identity.node_id,
            member: Member {
                claim: self.identity.claim,
                ..member
            },
            cluster_id: self.identity.cluster_id,
            ballot: self.identity.ballot.clone(),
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

    /// See [`DataDir::heal`].
    pub(crate) fn heal(&self) {
        self.dir.heal(&self.identity);
    }

    /// Unlocks the data directory. Dropping would do that too late: a cancelled task can leave a
    /// thread behind that is still saving the identity, and a call of a peer outlives its
    /// connection for a moment.
    pub(crate) fn release(&mut self) {
        self.dir.release();
    }

    /// The response to a `hello` call.
    pub(crate) fn hello(&self) -> Hello {
        Hello {
            speaks: Speaks {
                protocol: self.protocol,
                ..Speaks::OURS
            },
            instance: self.instance,
            seen: self.seen(),
            restored: self.identity.restored.clone(),
            members: self.identity.members.clone(),
            predecessors: self.identity.predecessors.clone(),
        }
    }
}
