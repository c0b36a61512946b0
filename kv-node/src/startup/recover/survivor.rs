//! Reads the data directory of a stopped member.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use kv_process::{errln, private};
use kv_store::Store;
use kv_wal::{Position, Wal};
use openraft::EntryPayload;

use crate::{
    consensus::raft::log_store::LogStore,
    data_dir::{
        identity::{DataDir, DirError, Identity},
        log_dir::{self, LogDirError},
        storage::{self, OpenLog, StorageError},
    },
    format::{
        self, FormatError,
        types::{Member, RaftPoint, Vote},
    },
};

/// Why a cluster cannot be recovered from a data directory.
#[derive(Debug, thiserror::Error)]
pub enum SurvivorError {
    #[error("this is not a data directory: there is no identity.json")]
    NoIdentity,
    #[error("it is in use by another process, or given twice: stop its node, and specify it once")]
    InUse,
    #[error("this node never belonged to a cluster")]
    NoCluster,
    #[error("this member was removed from its cluster: its data is outdated")]
    Removed,
    #[error("the log or the store is missing")]
    Incomplete,
    #[error("the store is behind the start of the log: it cannot be completed without a peer")]
    StoreBehind,
    #[error("its log and its store are empty")]
    Empty,
    #[error("its log contains no membership")]
    NoMembership,
    #[error(transparent)]
    Dir(#[from] DirError),
    #[error(transparent)]
    LogDir(#[from] LogDirError),
    #[error(transparent)]
    Log(#[from] StorageError),
    #[error("the store cannot be used")]
    Store(#[from] kv_store::OpenError),
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The state of a stopped member.
#[derive(Debug, Clone)]
pub(super) struct Survivor {
    /// Its data directory.
    pub(super) path: PathBuf,
    /// The member's name.
    pub(super) name: String,
    /// Its ID.
    pub(super) node_id: u64,
    /// Its cluster.
    pub(super) cluster_id: u64,
    /// The highest term in which it voted or followed.
    pub(super) term: u64,
    /// The end of its log.
    pub(super) last: Position,
    /// The last entry in its store, which it therefore knew to be committed.
    pub(super) applied: u64,
    /// The revision of its store.
    pub(super) revision: i64,
    /// When the log was last written.
    pub(super) written: SystemTime,
    /// The voters of the last membership in its log; two sets while they were being changed.
    pub(super) configs: Vec<BTreeSet<u64>>,
    /// All members.
    pub(super) members: BTreeMap<u64, Member>,
}

/// A locked data directory, so that no node can start on it.
pub(super) struct Opened {
    pub(super) survivor: Survivor,
    pub(super) log: LogStore,
    pub(super) wal: Wal,
    /// The last entry that the store has applied.
    pub(super) point: RaftPoint,
    _dir: DataDir,
    // This must be the last field: fields are dropped in order, and the log must be closed first.
    _times: Times,
}

impl Opened {
    /// Reads a data directory.
    ///
    /// # Errors
    /// When it is not a data directory, a node is running on it, or its log or store is damaged.
    pub(super) fn open(path: &Path) -> Result<Opened, SurvivorError> {
        if !path.join("identity.json").is_file() {
            return Err(SurvivorError::NoIdentity);
        }
        let _new_files = HandOver(path);
        let mut dir = DataDir::open(path).map_err(|error| match error {
            DirError::InUse(_) => SurvivorError::InUse,
            error => error.into(),
        })?;
        dir.hold(log_dir::lock(path)?);
        let identity = dir.load()?.ok_or(SurvivorError::NoIdentity)?;
        let cluster_id = identity.cluster_id.ok_or(SurvivorError::NoCluster)?;
        if identity.removed {
            return Err(SurvivorError::Removed);
        }
        if !path.join("wal").is_dir() || !path.join("store").is_dir() {
            return Err(SurvivorError::Incomplete);
        }
        let times = Times::of(&path.join("wal"))?;
        let written = times.newest();
        let open: OpenLog = Arc::new(storage::open_log_in);
        let wal = storage::open_log(&open, &path.join("wal"), &identity, Arc::new(|_| {}))?;
        let store = open_store(&path.join("store"), cluster_id)?;
        let point = RaftPoint::of(&store)?;
        let (applied, revision) = (point.last_applied.map_or(0, |id| id.index), store.revision());
        drop(store);
        let log = LogStore::new(wal.clone());
        if wal.purged().is_some_and(|purged| purged.index > applied) {
            return Err(SurvivorError::StoreBehind);
        }
        let membership = last_membership(&log, &wal, &point)?;
        let vote: Option<Vote> = wal.vote().map(|vote| format::decode(&vote)).transpose()?;
        let last = wal
            .last()
            .max(applied_position(&point))
            .ok_or(SurvivorError::Empty)?;
        let survivor = Survivor {
            path: path.to_owned(),
            name: own_name(&identity, &membership),
            node_id: identity.node_id,
            cluster_id,
            term: vote.map_or(0, |vote| vote.leader_id.term).max(last.term),
            last,
            applied,
            revision,
            written,
            configs: membership.get_joint_config().clone(),
            members: membership
                .nodes()
                .map(|(id, member)| (*id, member.clone()))
                .collect(),
        };
        Ok(Opened {
            survivor,
            log,
            wal,
            point,
            _dir: dir,
            _times: times,
        })
    }

    /// The path of its store.
    pub(super) fn store_path(&self) -> PathBuf {
        self.survivor.path.join("store")
    }
}

/// Gives new files in a data directory to its owner once the store is closed: opening it creates some. Often only root can
/// read the directory, but the node runs as its owner, and must still be able to start.
struct HandOver<'p>(&'p Path);

impl Drop for HandOver<'_> {
    fn drop(&mut self) {
        if let Err(error) = private::hand_over(self.0) {
            let dir = self.0.display();
            errln!(
                "cannot change the owner of new files in {dir} to that of the directory ({error}): do so before you start the node"
            );
        }
    }
}

/// Opens a store. If it is damaged, this fails and does not set it aside.
pub(super) fn open_store(dir: &Path, cluster_id: u64) -> Result<Store, SurvivorError> {
    let options = kv_store::Options {
        cluster_id: Some(cluster_id),
        ..kv_store::Options::default()
    };
    Ok(Store::open(dir, options)?)
}

fn applied_position(point: &RaftPoint) -> Option<Position> {
    point.last_applied.map(|id| Position {
        term: **id.committed_leader_id(),
        index: id.index,
    })
}

type Members = openraft::Membership<u64, Member>;

/// The last membership in the log. It takes effect as soon as it is in the log, before it is committed.
fn last_membership(log: &LogStore, wal: &Wal, point: &RaftPoint) -> Result<Members, SurvivorError> {
    let mut membership = point.membership.membership().clone();
    let next = point.last_applied.map_or(0, |id| id.index + 1);
    let end = wal.last().map_or(next, |last| last.index + 1);
    log.each(next..end, |entry| {
        if let EntryPayload::Membership(newer) = entry.payload {
            membership = newer;
        }
        Ok::<_, io::Error>(())
    })?;
    if membership.voter_ids().next().is_none() {
        return Err(SurvivorError::NoMembership);
    }
    Ok(membership)
}

fn own_name(identity: &Identity, membership: &Members) -> String {
    let known = membership
        .get_node(&identity.node_id)
        .or_else(|| identity.members.get(&identity.node_id));
    known.map_or_else(|| format!("{:x}", identity.node_id), |member| member.name.clone())
}

/// The modification times of a log's files. Opening the log changes them, so they are restored afterwards: the next
/// run must show the same times.
struct Times(Vec<(PathBuf, SystemTime)>);

impl Times {
    fn of(dir: &Path) -> io::Result<Times> {
        let mut times = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            times.push((entry.path(), entry.metadata()?.modified()?));
        }
        Ok(Times(times))
    }

    fn newest(&self) -> SystemTime {
        self.0
            .iter()
            .map(|(_, time)| *time)
            .max()
            .unwrap_or(SystemTime::UNIX_EPOCH)
    }
}

impl Drop for Times {
    fn drop(&mut self) {
        for (path, time) in &self.0 {
            // If this fails, the next run shows a wrong time, nothing worse.
            let _ = File::options()
                .append(true)
                .open(path)
                .and_then(|file| file.set_modified(*time));
        }
    }
}
