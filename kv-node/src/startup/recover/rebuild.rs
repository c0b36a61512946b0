//! Creates the data directory of the new cluster's first member.
//!
//! The directory contains a backup ([`crate::node::maintenance::backup`]) of the survivor's store
//! with its whole log applied, and an identity whose cluster consists only of this member. The node
//! restores the backup at its first start, like every founder with a backup, and then skips the
//! revisions that the lost members may have issued. Until the directory is complete, it is marked
//! as [`PendingRestore`].
//!
//! A *survivor* is a remaining member of a cluster that has lost its quorum. A *founder* is an
//! initial member, and a `Ballot` is the founders' agreement to bootstrap a cluster.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use kv_archive::ParentHistory;
use kv_backup::{BeginRestoreError, PendingRestore, RevisionChange};
use kv_core::RevisionSkip;
use kv_process::private;

use super::survivor::SurvivorDir;
use crate::{
    data_dir::identity::{DataDir, DirError, Identity, Predecessor},
    format::types::{Ballot, Member},
    node::maintenance::backup::{Backup, RestoreError},
    startup::salvage::{error::Error, progress::Progress},
};

/// Why the data directory of the new member cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    #[error(transparent)]
    Dir(#[from] DirError),
    #[error("--into {}", .0.display())]
    TargetDir(PathBuf, #[source] BeginRestoreError),
    #[error(transparent)]
    Write(#[from] Error),
    #[error(transparent)]
    Backup(#[from] RestoreError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The new member.
pub(super) struct RecoveredMember {
    pub(super) name: String,
    pub(super) node_id: u64,
    pub(super) cluster_id: u64,
    pub(super) revision: i64,
}

/// Fills the data directory `target_dir` from `best`, the survivor with the most up-to-date log.
///
/// # Errors
/// When a file operation fails.
pub(super) fn rebuild(
    best: &SurvivorDir,
    skip: RevisionSkip,
    target_dir: &Path,
    pending_restore: PendingRestore,
) -> Result<RecoveredMember, RebuildError> {
    let dir = DataDir::open_for_restore(target_dir).map_err(|error| match error {
        DirError::Io { path, source } => RebuildError::TargetDir(path, source.into()),
        error => error.into(),
    })?;

    let revision = best.replayed_store.revision();
    let partial_path = pending_restore.path();
    let leases_and_auth = best.replayed_store.salvage.metadata();
    let source_cluster = best.replayed_store.origin();
    best.replayed_store.write_backup(
        leases_and_auth,
        &source_cluster,
        pending_restore.file(),
        partial_path.as_path(),
        &mut Progress::hidden(),
    )?;

    let revision_change = RevisionChange::Skip { skip };
    revision_change.save(target_dir)?;
    // A standby of the old cluster can then replace the new one by force.
    let parent = ParentHistory {
        lineage: best.replayed_store.lineage(),
        revision: best.survivor.revision,
        issued_revision: revision,
    };
    parent.save(target_dir)?;

    // The backup gets its final name only after the identity, which contains its hash, is stored.
    let hash = revision_change.identify(&Backup::hash_file(&partial_path)?);
    let member = Member {
        name: best.survivor.name.clone(),
        ..best
            .survivor
            .members
            .get(&best.survivor.node_id)
            .cloned()
            .unwrap_or_default()
    };
    let identity = recovered_identity(&best.identity, member, hash);
    dir.save(&identity)?;

    // If root runs the command, this changes the owner of the new files to that of the directory.
    private::hand_over(target_dir)?;
    pending_restore.finish()?;

    Ok(RecoveredMember {
        name: best.survivor.name.clone(),
        node_id: identity.node_id,
        cluster_id: identity.cluster_id.unwrap_or_default(),
        revision,
    })
}

/// The identity of the only member of a cluster that replaces the survivor's. It takes over the
/// name, the peer URLs and the zone of `member`, and starts from the backup with this hash.
pub fn recovered_identity(survivor: &Identity, member: Member, backup_hash: String) -> Identity {
    // 0 is not a valid ID.
    let node_id = rand::random::<u64>().max(1);
    let cluster_id = rand::random::<u64>().max(1);
    let founder = Member {
        name: member.name,
        peer_urls: member.peer_urls,
        zone: member.zone,
        ..Member::default()
    };
    let founders = BTreeMap::from([(node_id, founder)]);

    let mut identity = Identity::new(node_id);
    identity.accept_ballot(Ballot {
        author: node_id,
        cluster_id,
        founders: founders.clone(),
    });
    identity.cluster_id = Some(cluster_id);
    identity.members = founders;
    identity.restored = Some(backup_hash);

    // Predecessors are the replaced clusters, whose members are fenced if they return. Those of
    // earlier recoveries stay in the list, because their members can also still return.
    identity.predecessors = survivor.predecessors.clone();
    identity.predecessors.push(Predecessor {
        cluster_id: survivor.cluster_id.unwrap_or_default(),
        survivor_id: Some(survivor.node_id),
    });
    // An earlier recovery may have replaced the survivor's cluster. The operator has now returned
    // to the old data, so the new cluster also replaces the one that the earlier recovery created.
    // The survivor was never a member of that one.
    if let Some(cluster_id) = survivor.replaced_by {
        identity.predecessors.push(Predecessor {
            cluster_id,
            survivor_id: None,
        });
    }
    identity
}
