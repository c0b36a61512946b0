//! Creates backups, and starts a cluster from one.
//!
//! A backup is the state of the store at a single revision, as a database of etcd ([`kv_backup`]).
//!
//! To restore it, it is copied into the data directory of every founder of a new cluster. Its hash
//! is part of the IDs of the cluster and its members, so founders without the backup, or with a
//! different one, belong to another cluster and are rejected. Each founder loads the data before it
//! takes part, as if the first entry of the log had contained it. The founders are those of the
//! node's flags, unless the restore has named them ([`Founder`]).
//!
//! A founder is an initial member of a cluster. A backup also records the authors of revisions
//! (user, address and time), and the lineage ID, which identifies the cluster's history of writes.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufReader},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::Stream;
use kv_backup::{
    BackupError, BackupOrigin, Changes as RestoreChanges, Founder, LogTerms, RESTORE_FILE,
    RevisionChange, Term,
    etcd::{self, Database, Summary},
    legacy::Decoder,
    records_ending_at, write_with_origin,
};
use kv_core::{MetadataEntry, Position, Record, Revision, Role};
use kv_process::{durable, panics::inherit_panic_handling, plain::EscapeControls};
use kv_store::{AppliedPoint, Install, SnapshotError, SnapshotView, Store, StoreFault};
use openraft::{Membership, errors::NodeNotFound};
use tokio::{
    runtime::Handle,
    sync::{
        Semaphore,
        mpsc::{self, error::TrySendError},
        oneshot,
    },
};

use crate::{
    consensus::raft::term_history::TermHistory,
    format::{
        self, FormatError,
        types::{ClusterConfig, LogId, Member, RaftPoint, StoredMembership},
    },
    node::Node,
    telemetry::metrics,
};

/// Number of chunks buffered for a slow client.
const QUEUED_CHUNKS_MAX: usize = 2;
/// A backup is aborted if its client reads nothing for this long. Until a backup ends, nothing that
/// it contains can be compacted, so the store would grow up to its quota.
const BACKUP_CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A chunk of a backup that is being sent.
#[derive(Debug)]
pub(crate) struct BackupChunk {
    /// The contents of this chunk.
    pub bytes: Bytes,
    /// Number of bytes that follow this chunk; 0 only for the last one.
    pub remaining_bytes: u64,
}

/// Streams a backup of the current state of a store. A separate thread reads the store, no faster
/// than the client receives it.
///
/// Returns as soon as the contents of the backup are fixed. The first chunk comes only after all of
/// them have been counted, which for a large store takes longer than clients wait for a response to
/// begin.
///
/// The position is that of the contents, unless the stream has nothing but an error. The stream
/// ends if nothing is read for `idle_timeout`.
pub(crate) async fn stream_from_store(
    store: Store,
    idle_timeout: Duration,
) -> (
    Option<Position>,
    impl Stream<Item = Result<BackupChunk, StoreFault>> + Send + 'static,
) {
    let term_history = None;
    start_stream(store, term_history, idle_timeout).await
}

/// Like [`stream_from_store`] for the store of a node. The backup has the terms of the log, and the
/// lineage ID even if the cluster has no configuration.
pub(crate) async fn stream_from_node(
    node: &Node,
) -> (
    Option<Position>,
    impl Stream<Item = Result<BackupChunk, StoreFault>> + Send + 'static + use<>,
) {
    let history = node.inner.peer_logs.history().clone();
    start_stream(
        node.store().clone(),
        Some(history),
        BACKUP_CLIENT_IDLE_TIMEOUT,
    )
    .await
}

/// The terms of a node's log, in the form that backups record.
pub(crate) fn log_terms(history: &TermHistory) -> Option<LogTerms> {
    let log = history.summary()?;
    let terms = log.terms.iter().map(|record| Term {
        number: record.term,
        first_index: record.first,
        id: record.id,
    });
    Some(LogTerms {
        terms: terms.collect(),
        last_index: log.last,
    })
}

/// Implements `stream_from_store` and `stream_from_node`. Without `term_history`, the backup
/// records no terms, and a lineage ID only if the cluster configuration has one.
async fn start_stream(
    store: Store,
    term_history: Option<TermHistory>,
    idle_timeout: Duration,
) -> (
    Option<Position>,
    impl Stream<Item = Result<BackupChunk, StoreFault>> + Send + 'static,
) {
    // A simulation has only one thread, and its stores are small. So the queue takes the whole
    // backup there.
    let is_simulated = store.is_driven_by_caller();
    let (sender, receiver) = mpsc::channel(if is_simulated {
        Semaphore::MAX_PERMITS
    } else {
        QUEUED_CHUNKS_MAX
    });
    let (position_sender, position_receiver) = oneshot::channel();
    let runtime = Handle::current();

    let produce_chunks = move || {
        // Sending fails once the client has disconnected or stopped reading, which leaves the
        // backup truncated.
        let send = |chunk| match sender.try_send(chunk) {
            Err(TrySendError::Full(chunk)) => runtime
                .block_on(sender.send_timeout(chunk, idle_timeout))
                .is_ok(),
            sent => sent.is_ok(),
        };

        let started = Instant::now();
        let view = store.snapshot();
        let header = view.as_ref().ok().map(SnapshotView::header);
        // The caller may have gone.
        let _ = position_sender.send(header.map(|header| Position {
            revision: header.revision,
            index: header.index,
        }));

        let result = view.and_then(|view| {
            encode_snapshot(
                &view,
                term_history.as_ref(),
                || !sender.is_closed(),
                &mut |chunk| send(Ok(chunk)),
            )
        });
        match result {
            Ok(()) => metrics::record_backup_duration(started.elapsed()),
            Err(fault) => {
                send(Err(fault));
            }
        }
    };

    if is_simulated {
        produce_chunks();
    } else {
        tokio::task::spawn_blocking(inherit_panic_handling(produce_chunks));
    }
    (
        position_receiver.await.ok().flatten(),
        tokio_stream::wrappers::ReceiverStream::new(receiver),
    )
}

/// Passes the chunks of a backup to `send` until it returns `false`.
/// Also stops, even before the first chunk, once `has_receiver` returns `false`.
fn encode_snapshot(
    view: &SnapshotView,
    term_history: Option<&TermHistory>,
    has_receiver: impl Fn() -> bool,
    send: &mut impl FnMut(BackupChunk) -> bool,
) -> Result<(), StoreFault> {
    let header = view.header();
    let point =
        RaftPoint::decode(&header.raft).map_err(|error| StoreFault::Damaged(error.to_string()))?;
    // The index and the term of the last applied entry.
    let applied = point
        .last_applied
        .map_or((0, 0), |id| (id.index, **id.committed_leader_id()));
    let state = etcd::State {
        compacted: header.compacted,
        applied,
        metadata: view.metadata().to_vec(),
    };

    let cluster_config = ClusterConfig::decode(&point.cluster_config).unwrap_or_default();
    // The cluster that this one replicates, if it is a standby.
    let source = state.metadata.iter().find_map(|entry| match entry {
        MetadataEntry::Source(source) => Some(*source),
        _ => None,
    });
    let lineage_id = cluster_config
        .history
        .map(|lineage| lineage.id)
        .or_else(|| term_history?.lineage());
    let origin = BackupOrigin {
        terms: term_history
            .and_then(log_terms)
            .and_then(|terms| terms.truncate_to(header.index)),
        encrypt_to: cluster_config
            .is_encrypted
            .then(|| cluster_config.encrypt_to.join(",")),
        ..backup_origin(lineage_id, Role::from_source(source, header.revision))
    };

    // `Err(None)` ends the backup early because nobody reads it any more, which is not a failure.
    let records = || {
        records_ending_at(header.revision, header.compacted, view.records()).map(|record| {
            if has_receiver() {
                record.map_err(Some)
            } else {
                Err(None)
            }
        })
    };
    let written = write_with_origin(
        &state,
        &origin,
        records,
        || view.authors().map(|group| group.map_err(Some)),
        &mut |bytes, remaining_bytes| {
            send(BackupChunk {
                bytes: bytes.into(),
                remaining_bytes,
            })
        },
    );
    match written {
        Ok(()) | Err(None) => Ok(()),
        Err(Some(fault)) => Err(fault),
    }
}

/// What a backup records about a cluster in this role.
pub(crate) fn backup_origin(lineage_id: Option<u64>, role: Role) -> BackupOrigin {
    // A seeding standby is still copying a full backup of its source.
    let incomplete = match role {
        Role::Seeding {
            backup_revision, ..
        } => Some(format!(
            "its cluster was copying another one, and had not reached revision {backup_revision}, so keys may be missing or out of date"
        )),
        _ => None,
    };
    BackupOrigin {
        lineage_id,
        incomplete,
        is_standby: role != Role::Primary,
        ..BackupOrigin::default()
    }
}

/// Why a backup in a data directory cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("{}", .0.display())]
    File(PathBuf, #[source] io::Error),
    #[error("{} cannot be restored", .0.display())]
    Unreadable(PathBuf, #[source] BackupError),
    #[error(transparent)]
    Contents(#[from] BackupError),
    #[error("the backup contains no snapshot")]
    Empty,
    #[error("the backup to start from is missing from {}: move that directory aside, and restore the backup again", .0.display())]
    Missing(PathBuf),
    #[error(
        "a backup must be restored on all members of a new cluster: start them with --initial-cluster and --initial-cluster-state new, or give --name, --initial-cluster and --initial-advertise-peer-urls to `snapshot restore`"
    )]
    NotAnInitialMember,
    #[error("{} has been used before: move it aside, and restore the backup into a new data directory", .0.display())]
    DataDirAlreadyUsed(PathBuf),
    #[error(transparent)]
    Founders(#[from] NodeNotFound<u64>),
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error(transparent)]
    Store(#[from] SnapshotError),
}

/// A complete backup in a data directory.
#[derive(Debug, Clone)]
pub(crate) struct Backup {
    dir: PathBuf,
    /// How the revision of the restored data is to differ from that of the backup.
    revision_change: RevisionChange,
    /// The result of [`Backup::check`], if the backup is an etcd database.
    scan: Option<DatabaseScan>,
}

/// Facts about a whole database that are needed before its first record is imported.
#[derive(Debug, Clone)]
struct DatabaseScan {
    summary: Summary,
    /// The keys whose last write names a lease that does not exist. Some bugs of etcd have left
    /// such keys behind, which it then keeps forever.
    keys_with_missing_lease: BTreeMap<Vec<u8>, Revision>,
}

impl DatabaseScan {
    /// Reads and checks the whole database.
    fn from_database(database: &Database<File>) -> Result<DatabaseScan, BackupError> {
        // If the leases are unreadable, the check below fails too, with a better error.
        let leases = database.lease_ids().unwrap_or_default();
        let mut keys_with_missing_lease = BTreeMap::new();
        let summary = database.check_each(|revision, record| match record {
            Record::Put(kv) if kv.lease != 0 && !leases.contains(&kv.lease) => {
                keys_with_missing_lease.insert(kv.key.to_vec(), revision);
            }
            record => {
                keys_with_missing_lease.remove(&record.key()[..]);
            }
        })?;
        Ok(DatabaseScan {
            summary,
            keys_with_missing_lease,
        })
    }
}

impl Backup {
    /// Finds the backup in a data directory, if there is one.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub(crate) fn find(dir: &Path) -> Result<Option<Backup>, RestoreError> {
        let path = dir.join(RESTORE_FILE);
        if !path
            .try_exists()
            .map_err(|error| RestoreError::File(path, error))?
        {
            return Ok(None);
        }

        let revision_change = RevisionChange::load(dir)
            .map_err(|error| RestoreError::File(RestoreChanges::file(dir), error))?;
        Ok(Some(Backup {
            dir: dir.to_owned(),
            revision_change,
            scan: None,
        }))
    }

    /// Reads and checks all of the backup. Returns its hash, extended by
    /// [`RevisionChange::identify`].
    ///
    /// # Errors
    /// When it cannot be read, or is damaged.
    pub(crate) fn check(&mut self) -> Result<String, RestoreError> {
        let path = self.dir.join(RESTORE_FILE);
        tracing::info!(file = %path.display(), "checking the backup");

        let to_restore_error = |error| RestoreError::Unreadable(path.clone(), error);
        let hash = match kv_backup::Backup::open(&path).map_err(to_restore_error)? {
            kv_backup::Backup::Etcd(database) => {
                let scan = self
                    .scan
                    .insert(DatabaseScan::from_database(&database).map_err(to_restore_error)?);
                if let Some(warning) = BackupOrigin::from_database(&database)
                    .map_err(to_restore_error)?
                    .warning()
                {
                    tracing::warn!("{}", EscapeControls(warning));
                }
                scan.summary.hash.to_string()
            }
            kv_backup::Backup::Legacy(_) => Backup::hash_file(&path)?,
        };

        Ok(self.revision_change.identify(&hash))
    }

    /// The hash of a backup. Reads all of it.
    ///
    /// # Errors
    /// As [`Backup::check`].
    pub(crate) fn hash_file(path: &Path) -> Result<String, RestoreError> {
        let hash = kv_backup::Backup::hash_of(path);
        let hash = hash.map_err(|error| RestoreError::Unreadable(path.to_owned(), error))?;
        Ok(hash.to_string())
    }

    /// Restores the backup durably into an empty store, as the initial state of a cluster with
    /// these founders.
    ///
    /// # Errors
    /// When the store cannot be written, or a newer release created the backup.
    pub(crate) fn restore(
        &self,
        store: &Store,
        founders: BTreeMap<u64, Member>,
    ) -> Result<(), RestoreError> {
        // The store starts as if it had applied the first log entry (term 0, index 0), which makes
        // all founders voters.
        let first_log_id = LogId::new_term_index(0, 0);
        let membership = Membership::new(vec![founders.keys().copied().collect()], founders)?;
        let point = RaftPoint {
            last_applied: Some(first_log_id),
            membership: StoredMembership::new(Some(first_log_id), membership),
            cluster_config: Bytes::new(),
        };
        let point = AppliedPoint {
            index: 0,
            raft: format::encode(&point)?,
        };

        let mut install = match kv_backup::Backup::open(&self.dir.join(RESTORE_FILE))? {
            kv_backup::Backup::Etcd(database) => self.import(&database, store, point)?,
            kv_backup::Backup::Legacy(decoder) => install_legacy(*decoder, store, point)?,
        };
        if let RevisionChange::Skip { skip } = self.revision_change {
            install.import_metadata(&MetadataEntry::Source(skip.source()))?;
        }

        let revision = install.header().revision;
        store.install(install.finish()?)?;
        tracing::info!(revision, "restored the backup");
        Ok(())
    }

    /// Imports an etcd database. The returned `Install` holds the new state, which replaces the
    /// store's contents once the caller finishes and installs it.
    fn import(
        &self,
        database: &Database<File>,
        store: &Store,
        point: AppliedPoint,
    ) -> Result<Install, RestoreError> {
        let DatabaseScan {
            summary,
            keys_with_missing_lease,
        } = match self.scan.clone() {
            Some(scan) => scan,
            None => DatabaseScan::from_database(database)?,
        };
        let (revision, compacted) = match self.revision_change {
            // All revisions up to the new one count as compacted, so that clients read everything
            // again.
            RevisionChange::Bump(changes) if changes.revisions_skipped != 0 => {
                let bumped = summary.revision + changes.revisions_skipped;
                (bumped, bumped)
            }
            _ => (summary.revision, summary.compacted),
        };

        let mut install = store.begin_import(revision, compacted, point)?;
        for entry in database.metadata()? {
            install.import_metadata(&entry)?;
        }

        if !keys_with_missing_lease.is_empty() {
            tracing::warn!(
                keys = keys_with_missing_lease.len(),
                "the backup contains keys whose lease is missing: keeping them without a lease"
            );
        }

        let mut progress_logged_at = Instant::now();
        for (record, imported_count) in database.records().zip(0_u64..) {
            let (record_revision, mut record) = record?;
            if progress_logged_at.elapsed() >= PROGRESS_LOG_INTERVAL {
                progress_logged_at = Instant::now();
                tracing::info!(
                    percent = 100 * imported_count / summary.entries.max(1),
                    "restoring the backup"
                );
            }

            // Detach a key from its missing lease. Only its last write is changed.
            if let Record::Put(kv) = &mut record
                && keys_with_missing_lease.get(&kv.key[..]) == Some(&record_revision)
            {
                kv.lease = 0;
            }
            install.import_record(record_revision, &record)?;
        }

        for group in database.authors() {
            let mut group = group?;
            // Keep only the authors of revisions that the restored store can still read.
            group.retain(|author| (compacted..=summary.revision).contains(&author.revision));
            install.import_authors(&group)?;
        }
        Ok(install)
    }

    /// Removes the backup from the data directory, once its contents are in the store.
    ///
    /// # Errors
    /// When the file cannot be removed.
    pub(crate) fn remove(&self) -> Result<(), RestoreError> {
        let backup = self.dir.join(RESTORE_FILE);
        // Make this removal durable first. If a crash brought the backup back without its companion
        // files, it would count as a different backup.
        let removed = fs::remove_file(&backup).and_then(|()| durable::sync_dir(&self.dir));
        removed.map_err(|error| RestoreError::File(backup, error))?;

        for file in [RestoreChanges::file(&self.dir), Founder::file(&self.dir)] {
            if let Err(error) = fs::remove_file(&file)
                && error.kind() != io::ErrorKind::NotFound
            {
                return Err(RestoreError::File(file, error));
            }
        }
        Ok(())
    }
}

/// Restores a backup that release 0.1 wrote: a snapshot of the store.
fn install_legacy(
    mut decoder: Decoder<BufReader<File>>,
    store: &Store,
    point: AppliedPoint,
) -> Result<Install, RestoreError> {
    let header = decoder.next()?.ok_or(RestoreError::Empty)?;
    let mut install = store.begin_restore(format::decode(&header)?, point)?;
    while let Some(chunk) = decoder.next()? {
        install.push(&chunk.into())?;
    }
    Ok(install)
}

/// The token from which the IDs of a static cluster are derived. If the cluster is restored from a
/// backup, it includes the hash of the backup.
pub(crate) fn bootstrap_token(token: &str, backup_hash: Option<&str>) -> String {
    match backup_hash {
        Some(hash) => format!("{token} restored from {hash}"),
        None => token.to_owned(),
    }
}
