//! Reads the data directory of a stopped member.
//!
//! `quorate recover` creates a new cluster from such survivors after the quorum is lost. It reads
//! them with the code of `quorate salvage`: a `SalvageAttempt` is a store onto which the log has
//! been replayed.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    time::SystemTime,
};

use kv_process::{plain::escape_controls, shell::shell_quote};
use kv_wal::Position;

use crate::{
    data_dir::{
        identity::{DataDir, Identity},
        log_dir::LOG_DIR,
    },
    format::{
        self, FormatError,
        entry::position,
        types::{LogSummary, Member, Vote},
    },
    startup::salvage::{
        attempt::SalvageAttempt,
        error::Error,
        progress::Progress,
        scratch::ScratchDir,
        search,
        source::{SalvageSource, pending_restore_error},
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
        shell_quote(.path)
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
    /// Whether it has found that an earlier recovery has replaced its cluster, or that the cluster
    /// continues with a log that conflicts with its own (a fork).
    pub(super) is_fenced: bool,
    /// The highest term in which it voted or followed.
    pub(super) term: u64,
    /// The end of its log.
    pub(super) last_position: Position,
    /// The last entry in its store, which it therefore knew to be committed.
    pub(super) applied_index: u64,
    /// The terms of its log, as far as they are known.
    pub(super) log_summary: Option<LogSummary>,
    /// The revision of its store.
    pub(super) revision: i64,
    /// When the log was last written.
    pub(super) last_written_at: SystemTime,
    /// The voters of the last membership in its log; two sets while they were being changed.
    pub(super) voter_sets: Vec<BTreeSet<u64>>,
    /// All members.
    pub(super) members: BTreeMap<u64, Member>,
}

impl Survivor {
    /// The printable name of a member, or its ID if it has never started.
    pub(super) fn member_name(&self, id: u64) -> String {
        match self.members.get(&id) {
            Some(member) if member.is_started() => escape_controls(&member.name),
            _ => format!("{id:x}"),
        }
    }

    /// The printable names of these members, sorted.
    pub(super) fn member_names(&self, ids: &BTreeSet<u64>) -> Vec<String> {
        let mut names: Vec<String> = ids.iter().map(|id| self.member_name(*id)).collect();
        names.sort();
        names
    }
}

/// A locked data directory, so that no node can start on it.
pub(super) struct SurvivorDir {
    pub(super) survivor: Survivor,
    pub(super) identity: Identity,
    /// The survivor's store, with every entry of its log applied.
    pub(super) replayed_store: SalvageAttempt,
    _locked_source: SalvageSource,
}

impl SurvivorDir {
    /// Reads a data directory.
    ///
    /// # Errors
    /// When it is not a data directory, a node is running on it, or a write was lost to damage.
    pub(super) fn open(path: &Path) -> Result<SurvivorDir, SurvivorError> {
        use SurvivorError::{Empty, NoCluster, NoIdentity, Read};

        // A directory also looks unused while a restore into it is pending. That cause gets a more
        // helpful error.
        SurvivorDir::lock_and_read(path).map_err(|error| match error {
            NoIdentity | NoCluster | Empty | Read(Error::NoData(_)) => {
                pending_restore_error(path).map_or(error, Read)
            }
            error => error,
        })
    }

    fn lock_and_read(path: &Path) -> Result<SurvivorDir, SurvivorError> {
        if !DataDir::has_identity(path) {
            return Err(SurvivorError::NoIdentity);
        }
        let wal_dir = None;
        let source = SalvageSource::lock(path, wal_dir).map_err(|error| match error {
            Error::InUse(_) => SurvivorError::InUse,
            error => error.into(),
        })?;

        let identity = source
            .identity
            .as_ref()
            .ok_or_else(|| damage_error(path, "identity.json cannot be read"))?;
        let cluster_id = identity.cluster_id.ok_or(SurvivorError::NoCluster)?;
        if identity.removed {
            return Err(SurvivorError::Removed);
        }

        let (replayed_store, vote) = read_state_and_vote(path, &source)?;
        let last_position = position(
            &replayed_store
                .applied_state
                .last_applied
                .ok_or(SurvivorError::Empty)?,
        );
        // A membership takes effect as soon as it is in the log, before it is committed.
        let membership = replayed_store.applied_state.membership.membership();
        if membership.voter_ids().next().is_none() {
            return Err(SurvivorError::NoMembership);
        }

        let is_cluster_replaced = identity.replaced_by.is_some();
        let is_log_forked = !identity.outvoted_by.is_empty();
        let survivor = Survivor {
            path: path.to_owned(),
            name: local_member_name(identity, membership),
            node_id: identity.node_id,
            cluster_id,
            is_fenced: is_cluster_replaced || is_log_forked,
            term: vote
                .map_or(0, |vote| vote.leader_id.term)
                .max(last_position.term),
            last_position,
            applied_index: replayed_store.index_before_replay,
            log_summary: summarize_log(identity, last_position, replayed_store.index_before_replay),
            revision: replayed_store.revision_before_replay,
            last_written_at: latest_modification_time(&path.join(LOG_DIR))?,
            voter_sets: membership.get_joint_config().clone(),
            members: membership
                .nodes()
                .map(|(id, member)| (*id, member.clone()))
                .collect(),
        };
        Ok(SurvivorDir {
            survivor,
            identity: identity.clone(),
            replayed_store,
            _locked_source: source,
        })
    }
}

/// Builds the summary of a log from the terms that the identity file has recorded. `None` if no
/// part of the log is known. The file can lack a term that began just before the node stopped.
fn summarize_log(identity: &Identity, last: Position, applied_index: u64) -> Option<LogSummary> {
    let mut log = identity.terms.clone()?;
    log.last = last.index;
    log.committed = Some(applied_index);
    log.truncate_after(Some(last.index));

    if !log.contains_entry(last.term, last.index) {
        // The file lacks the last term of the log, so the ends of the recorded terms are uncertain.
        // The summary is cut at the last entry that is certain: the first entry of the latest term
        // that has a `revision`, which is recorded only after that entry is committed.
        let last_known_index = log
            .terms
            .iter()
            .rfind(|record| record.revision.is_some())?
            .first;
        log.truncate_after(Some(last_known_index));
    }

    Some(log)
}

fn damage_error(path: &Path, reason: &str) -> SurvivorError {
    SurvivorError::Damaged {
        path: path.to_owned(),
        why: reason.to_owned(),
    }
}

/// Applies the whole log to the state of the store, and returns the result and the stored vote, if
/// there is one. Fails if a write was lost to damage.
fn read_state_and_vote(
    path: &Path,
    source: &SalvageSource,
) -> Result<(SalvageAttempt, Option<Vote>), SurvivorError> {
    let progress = &mut Progress::hidden();
    let log = source.read_log(progress)?.ok_or_else(|| {
        damage_error(
            path,
            "the log is missing; if the node had --wal-dir, replace the link `wal` with a copy of that log",
        )
    })?;

    // In a container, the data directory may be the only place that can be written.
    let temp_dir = std::env::temp_dir();
    let scratch = ScratchDir::create(&temp_dir)
        .or_else(|error| ScratchDir::create(path).map_err(|_| Error::Write(temp_dir, error)))?;
    let replayed_store = search::find_best_attempt(source, Some(&log), scratch.path(), progress)?;

    if replayed_store.applied_state.last_applied.is_none()
        && log.last.is_none()
        && log.is_end_certain
    {
        return Err(SurvivorError::Empty);
    }
    // Like a node, recovery tolerates missing records of who wrote a revision.
    if !replayed_store.losses.has_all_writes() {
        return Err(damage_error(
            path,
            &replayed_store.losses.problems.join("; "),
        ));
    }

    let vote: Option<Vote> = log
        .vote
        .as_ref()
        .map(|vote| format::decode(vote))
        .transpose()?;
    Ok((replayed_store, vote))
}

type Members = openraft::Membership<u64, Member>;

fn local_member_name(identity: &Identity, membership: &Members) -> String {
    let member = membership
        .get_node(&identity.node_id)
        .or_else(|| identity.members.get(&identity.node_id));
    match member {
        Some(member) => member.name.clone(),
        None => format!("{:x}", identity.node_id),
    }
}

fn latest_modification_time(log_dir: &Path) -> io::Result<SystemTime> {
    fs::read_dir(log_dir)?.try_fold(SystemTime::UNIX_EPOCH, |newest, entry| {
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
        // The arguments are the term and the term's ID of each entry, and the commit index.
        identity.terms = Some(summary_of(&[(0, 0), (1, 7), (2, 8)], 0));
        let local_log = summarize_log(&identity, Position::new(3, 9), 8).unwrap();
        assert!(local_log.conflicts_with(&summary_of(&[(0, 0), (1, 7), (1, 7)], 2)));
        assert!(!local_log.conflicts_with(&summary_of(&[(0, 0), (1, 7), (2, 8), (3, 9)], 3)));
    }
}
