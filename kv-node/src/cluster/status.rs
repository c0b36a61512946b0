//! The state of a node as clients and probes see it.

use std::time::Duration;

use kv_core::{Alarm, AlarmKind};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    consensus::raft::Raft,
    format::types::{Member, MemberRole},
};

/// A node with more committed entries than this left to apply is not ready.
const BEHIND_MAX: u64 = 5000;
/// Nor is one that has not applied the next entry after this time.
const APPLY_MAX: Duration = Duration::from_secs(10);

/// A member as clients see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInfo {
    /// Its ID.
    pub id: u64,
    /// Its name; empty until it has started once.
    pub name: String,
    /// Where peers reach it.
    pub peer_urls: Vec<String>,
    /// Where clients reach it.
    pub client_urls: Vec<String>,
    /// Whether it has no vote and was not added as a voter.
    pub is_learner: bool,
}

impl MemberInfo {
    /// The members as a node knows them, sorted by ID.
    pub(crate) fn all(raft: &Raft) -> Vec<MemberInfo> {
        let metrics = raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let info = |(id, member): (&u64, &Member)| MemberInfo {
            id: *id,
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            client_urls: member.client_urls.clone(),
            is_learner: !voters.contains(id) && member.role != MemberRole::Voter,
        };
        membership.nodes().map(info).collect()
    }
}

/// The state of a node at a moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The leader, if known.
    pub leader: Option<u64>,
    /// Raft's term; never decreases.
    pub term: u64,
    /// Index of the last entry in the log.
    pub last_log_index: u64,
    /// Index of the last committed entry.
    pub committed_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Whether this node has no vote.
    pub is_learner: bool,
    /// Bytes of the store on disk.
    pub db_size_bytes: u64,
    /// Bytes of the store that are in use, as the quota counts them: before compression.
    pub db_used_bytes: u64,
    /// Maximum number of bytes in use.
    pub quota_bytes: u64,
    /// The store's revision.
    pub revision: i64,
    /// Current problems, such as alarms.
    pub errors: Vec<String>,
}

impl Status {
    /// What etcd calls the size of the database. Tools and alerts compare it with the quota, and expect it to include
    /// the bytes in use, which compressed files do not.
    pub(crate) fn etcd_db_size_bytes(&self) -> u64 {
        self.db_size_bytes.max(self.db_used_bytes)
    }
}

/// A condition for being ready.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// Its name.
    pub name: &'static str,
    /// Why it is not met, if so.
    pub failure: Option<String>,
}

/// Notices when a node stops applying entries. The leader cannot: it only learns what is in the log.
#[derive(Default)]
pub(crate) struct Applying {
    /// The last applied entry when the next one was first seen waiting, and that time.
    waiting: Mutex<Option<(u64, Instant)>>,
}

impl Applying {
    /// Why the store does not keep up with the log, if so.
    pub(crate) fn failure(&self, status: &Status) -> Option<String> {
        self.failure_at(status.committed_index, status.applied_index)
    }

    fn failure_at(&self, committed: u64, applied: u64) -> Option<String> {
        let behind = committed.checked_sub(applied).filter(|behind| *behind > 0)?;
        let mut waiting = self.waiting.lock();
        waiting.take_if(|(after, _)| *after != applied);
        let waited = waiting.get_or_insert((applied, Instant::now())).1.elapsed();
        if waited >= APPLY_MAX {
            return Some(format!("it has applied no entry for {} s", waited.as_secs()));
        }
        (behind > BEHIND_MAX).then(|| format!("{behind} entries behind"))
    }
}

/// An alarm in the format of etcd's status response.
pub(crate) fn alarm_text(alarm: &Alarm) -> String {
    let kind = match alarm.kind {
        AlarmKind::NoSpace => "NOSPACE",
        AlarmKind::Corrupt => "CORRUPT",
    };
    format!("memberID:{} alarm:{kind} ", alarm.member_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_store_is_behind_if_many_entries_wait_or_one_waits_for_long() {
        let applying = Applying::default();
        for (committed, applied, expected) in [
            (7, 7, None),
            (7, 7, None),
            (8, 7, None),
            (8, 7, Some("it has applied no entry for 10 s")),
            (9, 8, None),
            (6009, 9, Some("6000 entries behind")),
        ] {
            assert_eq!(applying.failure_at(committed, applied).as_deref(), expected);
            tokio::time::advance(APPLY_MAX).await;
        }
    }
}
