//! Reads the data directory of a stopped member.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    time::SystemTime,
};

use kv_process::shell;
use kv_wal::Position;

use crate::{
    data_dir::{
        identity::{DataDir, Identity},
        log_dir::LOG,
    },
    format::{
        self, FormatError,
        entry::position,
        types::{LogSummary, Member, Vote},
    },
    startup::salvage::{
        attempt::Attempt,
        error::Error,
        progress::Progress,
        scratch::Scratch,
        search,
        site::{Site, pending_restore},
    },
};

/// Why a cluster cannot be recovered from a data directory.
#[derive(Debug, thiserror::Error)]
pub enum SurvivorError {
    #[error(
        "this is not a data directory: there is no identity.json. If only that is lost, `quorate salvage` makes a backup of the data"
    )]
    NoIdentity,
    #[error(
        "it is in use by another process, or given twice: stop its node, and specify it once. If it is a copy whose `wal` \
         links to another node's log, replace the link with a copy of its own log"
    )]
    InUse,
    #[error("this node never belonged to a cluster")]
    NoCluster,
    #[error("this member was removed from its cluster: its data is outdated")]
    Removed,
    #[error(
        "its data is damaged or incomplete ({why}). Leave it out if another survivor is as recent, or make a backup of what can be \
         read: quorate salvage {} --to FILE",
        shell::word(.path)
    )]
    Damaged { path: PathBuf, why: String },
    #[error("its log and its store are empty")]
    Empty,
    #[error("its log contains no membership")]
    NoMembership,
    #[error(transparent)]
    Read(#[from] Error),
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The state of a stopped member.
#[derive(Debug, Clone)]
pub(super) struct Survivor {
    /// The member's data directory.
    pub(super) path: PathBuf,
    /// The member's name.
    pub(super) name: String,
    pub(super) node_id: u64,
    pub(super) cluster_id: u64,
    /// Whether it has found that an earlier recovery has replaced its cluster, or has yielded to
    /// the other side of a fork.
    pub(super) is_fenced: bool,
    /// The highest term in which it voted or followed.
    pub(super) term: u64,
    /// The end of its log.
    pub(super) last: Position,
    /// The last entry in its store, which it therefore knew to be committed.
    pub(super) applied: u64,
    /// The terms of its log, as far as they are known.
    pub(super) log: Option<LogSummary>,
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
    pub(super) identity: Identity,
    /// The survivor's store, with every entry of its log applied.
    pub(super) data: Attempt,
    _site: Site,
}

impl Opened {
    /// Reads a data directory.
    ///
    /// # Errors
    /// When it is not a data directory, a node is running on it, or damage has cost it any write.
    pub(super) fn open(path: &Path) -> Result<Opened, SurvivorError> {
        use SurvivorError::{Empty, NoCluster, NoIdentity, Read};
        Opened::lock_and_read(path).map_err(|error| match error {
            NoIdentity | NoCluster | Empty | Read(Error::NoData(_)) => {
                pending_restore(path).map_or(error, Read)
            }
            error => error,
        })
    }

    fn lock_and_read(path: &Path) -> Result<Opened, SurvivorError> {
        if !DataDir::is_used(path) {
            return Err(SurvivorError::NoIdentity);
        }
        let site = Site::lock(path, None).map_err(|error| match error {
            Error::InUse(_) => SurvivorError::InUse,
            error => error.into(),
        })?;
        let identity = site
            .identity
            .as_ref()
            .ok_or_else(|| damaged(path, "identity.json cannot be read"))?;
        let cluster_id = identity.cluster_id.ok_or(SurvivorError::NoCluster)?;
        if identity.removed {
            return Err(SurvivorError::Removed);
        }
        let (data, vote) = read(path, &site)?;
        let last = position(&data.point.last_applied.ok_or(SurvivorError::Empty)?);
        // A membership takes effect as soon as it is in the log, before it is committed.
        let membership = data.point.membership.membership();
        if membership.voter_ids().next().is_none() {
            return Err(SurvivorError::NoMembership);
        }
        let survivor = Survivor {
            path: path.to_owned(),
            name: own_name(identity, membership),
            node_id: identity.node_id,
            cluster_id,
            is_fenced: identity.replaced_by.is_some() || !identity.outvoted_by.is_empty(),
            term: vote.map_or(0, |vote| vote.leader_id.term).max(last.term),
            last,
            applied: data.stored_index,
            log: summary(identity, last, data.stored_index),
            revision: data.stored_revision,
            written: last_written(&path.join(LOG))?,
            configs: membership.get_joint_config().clone(),
            members: membership
                .nodes()
                .map(|(id, member)| (*id, member.clone()))
                .collect(),
        };
        Ok(Opened {
            survivor,
            identity: identity.clone(),
            data,
            _site: site,
        })
    }
}

/// The terms that the identity has kept of a log. It lacks a term that began just before the node
/// stopped.
fn summary(identity: &Identity, last: Position, applied: u64) -> Option<LogSummary> {
    let mut log = identity.terms.clone()?;
    log.last = last.index;
    log.committed = Some(applied);
    log.truncate_after(Some(last.index));
    if !log.has(last.term, last.index) {
        // A term has a revision once its first entry is committed. It is unknown where the last
        // such term ends.
        let certain = log
            .terms
            .iter()
            .rfind(|record| record.revision.is_some())?
            .first;
        log.truncate_after(Some(certain));
    }
    Some(log)
}

fn damaged(path: &Path, why: &str) -> SurvivorError {
    SurvivorError::Damaged {
        path: path.to_owned(),
        why: why.to_owned(),
    }
}

fn read(path: &Path, site: &Site) -> Result<(Attempt, Option<Vote>), SurvivorError> {
    let progress = &mut Progress::hidden();
    let log = site.read_log(progress)?.ok_or_else(|| {
        damaged(
            path,
            "the log is missing; if the node had --wal-dir, replace the link `wal` with a copy of that log",
        )
    })?;
    // In a container, the data directory may be the only place that can be written.
    let temporary = std::env::temp_dir();
    let scratch = Scratch::create(&temporary)
        .or_else(|error| Scratch::create(path).map_err(|_| Error::Write(temporary, error)))?;
    let data = search::best(site, Some(&log), scratch.path(), progress)?;
    if data.point.last_applied.is_none() && log.last.is_none() && log.is_end_certain {
        return Err(SurvivorError::Empty);
    }
    // Like a node, recovery tolerates missing author records.
    if !data.losses.has_all_writes() {
        return Err(damaged(path, &data.losses.problems.join("; ")));
    }
    Ok((
        data,
        log.vote
            .as_ref()
            .map(|vote| format::decode(vote))
            .transpose()?,
    ))
}

type Members = openraft::Membership<u64, Member>;

fn own_name(identity: &Identity, membership: &Members) -> String {
    let known = membership
        .get_node(&identity.node_id)
        .or_else(|| identity.members.get(&identity.node_id));
    known.map_or_else(
        || format!("{:x}", identity.node_id),
        |member| member.name.clone(),
    )
}

fn last_written(log: &Path) -> io::Result<SystemTime> {
    fs::read_dir(log)?.try_fold(SystemTime::UNIX_EPOCH, |newest, entry| {
        Ok(newest.max(entry?.metadata()?.modified()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::types::log_summary::tests::summary as summary_of;

    #[test]
    fn a_fork_is_found_although_the_identity_lacks_the_last_term() {
        let mut identity = Identity::new(1);
        identity.terms = Some(summary_of(&[(0, 0), (1, 7), (2, 8)], 0));
        let own = summary(&identity, Position::new(3, 9), 8).unwrap();
        assert!(own.conflicts_with(&summary_of(&[(0, 0), (1, 7), (1, 7)], 2)));
        assert!(!own.conflicts_with(&summary_of(&[(0, 0), (1, 7), (2, 8), (3, 9)], 3)));
    }
}
