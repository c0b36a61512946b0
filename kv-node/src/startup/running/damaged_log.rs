//! Opens the log, and repairs it if it is damaged.
//!
//! Entries that the store has applied can be dropped, as in a purge. The vote and all other entries
//! must be kept, because other members rely on them. If the damage may hide one of those, the log
//! is left unchanged, and the member has to be replaced like one whose disk was rolled back.
//!
//! Salvaging reads the intact parts of a log. A `RaftPoint` is the store's last applied entry and
//! membership.

use std::{io, path::Path};

use bytes::Bytes;
use kv_store::{Scrub, Store, StoreFault};
use kv_wal::{OpenError, RealDisk, RewriteError, SalvagedLog, Wal, salvage_with_id};

use super::{Running, error::RunError};
use crate::{
    consensus::raft::log_store::wait_until_durable,
    data_dir::{
        identity::Identity,
        log_dir,
        storage::{self, OpenStore, StorageError},
    },
    format::{
        self, FormatError,
        entry::{is_membership, position},
        types::{RaftPoint, Vote},
    },
    node::env::Env,
    runtime::blocking::spawn_blocking,
    telemetry::metrics,
};

/// Bytes of the store that are verified at a time.
const VERIFY_STEP_BYTES: u64 = 16 << 20;

/// Why a log was not repaired.
#[derive(Debug, thiserror::Error)]
enum RepairError {
    /// A repair could lose the vote, or an entry that the store has not applied.
    #[error(transparent)]
    WouldLoseData(#[from] RewriteError),
    #[error("the store is damaged or incomplete as well")]
    StoreDamaged,
    /// A storage error, which may not recur at the next start.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl From<StoreFault> for RepairError {
    fn from(fault: StoreFault) -> RepairError {
        match fault {
            StoreFault::Damaged(_) => RepairError::StoreDamaged,
            StoreFault::NoSpace { .. } => {
                StorageError::LogDisk(io::ErrorKind::StorageFull.into()).into()
            }
            fault => StorageError::LogDisk(io::Error::other(fault)).into(),
        }
    }
}

impl RunError {
    /// Whether the member may have lost a vote or an acknowledged entry, so that only a new member
    /// can take its place.
    pub(super) fn requires_member_replacement(&self) -> bool {
        matches!(
            self,
            RunError::RolledBack(_)
                | RunError::Storage(StorageError::Log(OpenError::Damaged { .. }))
        )
    }
}

impl Running {
    /// Opens the log of this node. The store must not be open.
    pub(super) async fn open_log(&self, env: &Env) -> Result<Wal, RunError> {
        let identity = self.local_node.lock().identity().clone();
        let log_path = self.settings.data_dir.join(log_dir::LOG_DIR);
        let open =
            || storage::open_log(&env.log, &log_path, &identity, metrics::wal_sync_observer());
        let error = match open() {
            Err(StorageError::Log(error)) if may_indicate_corruption(&error) => error,
            result => return Ok(result?),
        };

        self.startup_status
            .send_replace("repairing the log".to_owned());
        let repair_task = spawn_blocking({
            let dir = self.settings.data_dir.clone();
            let identity = identity.clone();
            let open_store = env.store.clone();
            move || repair_log(&dir, &identity, &open_store)
        });

        match repair_task.await? {
            Ok(()) => {
                self.last_error.record(
                    "the log was damaged, and has been repaired".to_owned(),
                    (env.unix_time)(),
                );
                Ok(open()?)
            }
            // `env.log` can keep the log outside the data directory, as the simulation does. There
            // are no files to repair then, so the original error is returned.
            Err(RepairError::Storage(StorageError::Log(OpenError::Missing))) => {
                Err(StorageError::Log(error).into())
            }
            Err(RepairError::Storage(failure)) => {
                tracing::error!(
                    "the log is damaged, and its repair has failed: start again, or run `quorate salvage`"
                );
                Err(failure.into())
            }
            Err(reason) => {
                tracing::error!(
                    "the log cannot be repaired, and is left unchanged for `quorate salvage`: {reason}"
                );
                Err(StorageError::Log(error).into())
            }
        }
    }

    /// Prevents the sole member of a cluster from reusing a term if its log is older than its
    /// store. It has no peer to learn the term from.
    pub(super) async fn advance_vote_past_applied_term(
        &self,
        wal: &Wal,
        store: &Store,
    ) -> Result<(), StorageError> {
        let identity = &self.local_node.lock().identity().clone();
        let applied_state = RaftPoint::from_store(store)?;
        let term = applied_term(&applied_state);
        if !is_sole_member(&applied_state, identity) || vote_term(wal.vote().as_ref())? >= term {
            return Ok(());
        }

        tracing::error!(
            "the log is older than the store: writes that had not reached the store are lost"
        );
        let vote = format::encode(&Vote::new(term + 1, identity.node_id))?;
        let saved = wait_until_durable(|done| wal.save_vote(vote, done));
        saved.await.map_err(StorageError::LogDisk)
    }
}

/// Whether an error may indicate corruption. A bad sector causes an I/O error instead of wrong
/// bytes.
fn may_indicate_corruption(error: &OpenError) -> bool {
    match error {
        OpenError::Io { source, .. } => {
            rustix::io::Errno::from_io_error(source) == Some(rustix::io::Errno::IO)
        }
        error => matches!(error, OpenError::Damaged { .. }),
    }
}

/// Writes back the bits that could be corrected, if that is all the damage. Otherwise purges the
/// log up to the last entry that the store has applied, provided that nothing else is lost.
fn repair_log(
    data_dir: &Path,
    identity: &Identity,
    open_store: &OpenStore,
) -> Result<(), RepairError> {
    let dir = data_dir.join(log_dir::LOG_DIR);
    // The log's ID is the node's, so the salvage needs no intact header to read it from.
    let log = salvage_with_id(&dir, identity.node_id).map_err(StorageError::Log)?;
    let disk = RealDisk::new(&dir).map_err(StorageError::LogDisk)?;

    if log.damage.is_empty() {
        let corrected_bits = log
            .write_corrections(&disk)
            .map_err(StorageError::LogDisk)?;
        tracing::error!(
            corrected_bits,
            "the log did not open, but has lost nothing: check the disk"
        );
        return Ok(());
    }

    for damage in &log.damage {
        tracing::error!("damage in the log: {damage}");
    }

    // The store has to replace the damaged entries, so it has to be intact, and must have
    // applied all entries that the log has purged. It cannot be opened without the cluster ID.
    let cluster_id = identity.cluster_id.ok_or(RepairError::StoreDamaged)?;
    let store = open_store(&data_dir.join("store"), cluster_id)?;
    let applied_state = RaftPoint::from_store(&store).map_err(StorageError::Format)?;
    let applied = applied_state.last_applied.as_ref().map(position);
    let lacks_purged_entries =
        applied.map(|entry| entry.index) < log.purged.map(|entry| entry.index);
    if store.damage().is_some() || lacks_purged_entries {
        return Err(RepairError::StoreDamaged);
    }

    let rewrite = log.plan_rewrite(applied, replacement_vote(&log, &applied_state, identity)?)?;
    verify_and_sync(&store)?;
    rewrite.run(&disk).map_err(StorageError::LogDisk)?;
    tracing::error!(
        upto = applied.map(|entry| entry.index),
        "purged the damaged part of the log, whose entries the store has: check the disk"
    );
    Ok(())
}

/// Verifies and syncs the store before the log is repaired, because the log may hold the last
/// intact copy of a value.
fn verify_and_sync(store: &Store) -> Result<(), StoreFault> {
    let mut scrub = Scrub::default();
    while store.scrub_step(&mut scrub, VERIFY_STEP_BYTES)? {}
    store.sync().map(drop)
}

/// Whether no other member can rely on the vote of this one.
fn is_sole_member(applied_state: &RaftPoint, identity: &Identity) -> bool {
    let member_ids = applied_state.membership.nodes().map(|(id, _)| *id);
    member_ids.eq([identity.node_id]) && identity.members.keys().all(|id| *id == identity.node_id)
}

fn vote_term(vote: Option<&Bytes>) -> Result<u64, FormatError> {
    let vote: Option<Vote> = vote.map(|vote| format::decode(vote)).transpose()?;
    Ok(vote.map_or(0, |vote| vote.leader_id.term))
}

fn applied_term(applied_state: &RaftPoint) -> u64 {
    applied_state
        .last_applied
        .as_ref()
        .map_or(0, |id| position(id).term)
}

/// A vote for this node in a new term, to be stored if the damage has destroyed the latest vote.
/// `None` if another member may rely on that vote: the cluster has other members, or an entry that
/// is not applied yet changes the membership.
fn replacement_vote(
    log: &SalvagedLog,
    applied_state: &RaftPoint,
    identity: &Identity,
) -> Result<Option<Bytes>, StorageError> {
    if !is_sole_member(applied_state, identity) {
        return Ok(None);
    }

    let mut term = vote_term(log.vote.as_ref())?.max(applied_term(applied_state));
    let first_unapplied_index = applied_state.last_applied.map_or(0, |id| id.index + 1);
    for entry in log.entries(first_unapplied_index) {
        let entry = entry.map_err(StorageError::LogDisk)?;
        if is_membership(&entry) {
            return Ok(None);
        }
        term = term.max(entry.position.term);
    }

    let vote = Vote::new(term + 1, identity.node_id);
    Ok(Some(format::encode(&vote)?))
}
