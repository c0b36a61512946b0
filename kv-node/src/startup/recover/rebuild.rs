//! Creates the data directory of the new cluster's first member.
//!
//! The directory contains a backup ([`crate::node::maintenance::backup`]) of the survivor's store with its whole log
//! applied, and an identity whose cluster consists only of this member. The node restores the backup at its first
//! start, like every founder with a backup. A crash in between does no harm.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
};

use kv_backup::RESTORE_FILE;
use kv_process::private;
use kv_store::{Store, StoreFault};
use openraft::EntryPayload;

use super::survivor::{Opened, SurvivorError, open_store};
use crate::{
    data_dir::identity::{DataDir, DirError, Identity},
    format::{
        self, FormatError,
        types::{Ballot, Member, StoredMembership},
    },
    node::maintenance::backup::{self, Backup, RestoreError},
};

/// Entries that are applied at a time.
const BATCH_ENTRIES: usize = 512;

/// Why the data directory of the new member cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    #[error(transparent)]
    Dir(#[from] DirError),
    #[error("--into {}", .0.display())]
    Into(PathBuf, #[source] io::Error),
    #[error("the store cannot be copied")]
    Copy(#[source] io::Error),
    #[error(transparent)]
    Open(#[from] SurvivorError),
    #[error("entry {0} is missing from the log")]
    Gap(u64),
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error(transparent)]
    Store(#[from] StoreFault),
    #[error("{}", .0.display())]
    Write(PathBuf, #[source] io::Error),
    #[error(transparent)]
    Backup(#[from] RestoreError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The new member.
pub(super) struct Made {
    pub(super) name: String,
    pub(super) node_id: u64,
    pub(super) cluster_id: u64,
    pub(super) revision: i64,
}

/// Creates the data directory `into` from a survivor.
///
/// # Errors
/// When a file operation fails, or the log does not fit the store.
pub(super) fn rebuild(best: &Opened, into: &Path) -> Result<Made, RebuildError> {
    let dir = DataDir::open(into).map_err(|error| match error {
        DirError::Io { path, source } => RebuildError::Into(path, source),
        error => error.into(),
    })?;
    // The survivor's own store must not change: its log may contain entries that were never committed.
    let copy = into.join("copy");
    copy_dir(&best.store_path(), &copy).map_err(RebuildError::Copy)?;
    let store = open_store(&copy, best.survivor.cluster_id)?;
    apply_log(best, &store)?;
    let revision = store.revision();
    let ready = into.join("backup.new");
    write_backup(&store, &ready)?;
    drop(store);
    fs::remove_dir_all(&copy)?;
    // The backup gets its final name only after the identity, which contains its hash, is stored.
    let hash = Backup::hash_of(&ready)?;
    let old = best.survivor.members.get(&best.survivor.node_id);
    let member = Member {
        name: best.survivor.name.clone(),
        peer_urls: old.map(|member| member.peer_urls.clone()).unwrap_or_default(),
        zone: old.map(|member| member.zone.clone()).unwrap_or_default(),
        ..Member::default()
    };
    let (node_id, cluster_id) = (rand::random::<u64>().max(1), rand::random::<u64>().max(1));
    let founders: BTreeMap<u64, Member> = [(node_id, member)].into();
    let mut identity = Identity::new(node_id);
    identity.hold(Ballot {
        author: node_id,
        cluster_id,
        founders: founders.clone(),
    });
    identity.cluster_id = Some(cluster_id);
    identity.members = founders;
    identity.restored = Some(hash);
    dir.save(&identity)?;
    fs::rename(&ready, into.join(RESTORE_FILE))?;
    private::hand_over(into)?;
    File::open(into)?.sync_all()?;
    Ok(Made {
        name: best.survivor.name.clone(),
        node_id,
        cluster_id,
        revision,
    })
}

/// Applies the log entries that the store does not have yet.
fn apply_log(best: &Opened, store: &Store) -> Result<(), RebuildError> {
    let mut point = best.point.clone();
    let next = point.last_applied.map_or(0, |id| id.index + 1);
    let end = best.wal.last().map_or(next, |last| last.index + 1);
    let mut batch = Vec::with_capacity(BATCH_ENTRIES);
    let mut applied = next;
    best.log.each(next..end, |entry| {
        if entry.log_id.index != applied {
            return Err(RebuildError::Gap(applied));
        }
        applied += 1;
        let command = match entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Normal(proposal) => Some(proposal.command()?),
            EntryPayload::Membership(membership) => {
                point.membership = StoredMembership::new(Some(entry.log_id), membership);
                None
            }
        };
        point.last_applied = Some(entry.log_id);
        batch.push((entry.log_id.index, command));
        if batch.len() == BATCH_ENTRIES {
            store.apply(&batch, format::encode(&point)?)?;
            batch.clear();
        }
        Ok(())
    })?;
    if !batch.is_empty() {
        store.apply(&batch, format::encode(&point)?)?;
    }
    Ok(())
}

fn write_backup(store: &Store, path: &Path) -> Result<(), RebuildError> {
    let mut file = BufWriter::new(File::create(path)?);
    let mut failed = None;
    backup::write(store, &mut |piece| {
        failed = file.write_all(&piece.bytes).err();
        failed.is_none()
    })?;
    if let Some(error) = failed {
        return Err(RebuildError::Write(path.to_owned(), error));
    }
    file.into_inner()
        .map_err(|error| error.into_error())?
        .sync_all()?;
    Ok(())
}

fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
