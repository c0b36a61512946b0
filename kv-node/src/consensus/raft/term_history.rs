//! Keeps the [`LogSummary`] of this node, and admits only leaders whose logs agree with it.
//!
//! Nothing here needs a format that earlier releases cannot read. A leader sends its summary in a
//! header when it opens a stream. The ID of a term is stored in the blank entry that begins the
//! term, so it is durable as soon as the term's entries are. `identity.json` keeps the terms whose
//! entries are purged.
//!
//! Headers carry only the latest terms. A member that is further behind refuses the leader until
//! `cluster::log_survey` has brought the omitted terms, because a snapshot would otherwise
//! overwrite a forked history.
//!
//! The ID of the first term is the cluster's lineage ID, which its archive and backups also carry.
//! Repairs, hash comparisons and promises are rejected between conflicting logs too. Leaders before
//! release 0.1.4 send no summary, so only the checks in the log store and the state machine cover
//! them.
//!
//! A summary lists the terms of a log, each with its first index and a random ID. Promises are the
//! votes and entries that a member has acknowledged.

#[cfg(test)]
mod properties;
mod recover;
#[cfg(test)]
mod tests;

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use kv_wal::Position;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::format::{
    entry::{self, TermStart},
    types::{LogSummary, TermRecord, Vote, term_id},
};

/// The value of [`TermHistory::followed_term_id`] before this node has admitted a leader whose
/// term has an ID.
const NO_LEADER: u64 = 0;
/// Maximum number of full summaries of other members that are kept. Beyond it, the oldest is
/// dropped.
const PEER_SUMMARIES_MAX: usize = 8;

/// The log of another member does not belong to the same history as that of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the histories of the two members have forked")]
pub(crate) struct ForkError;

/// The terms of this node's log. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct TermHistory(Arc<SharedHistory>);

#[derive(Default)]
struct SharedHistory {
    state: Mutex<HistoryState>,
    /// The ID of the term that this node follows or leads. It is read for each request, so it needs
    /// no lock.
    followed_term_id: AtomicU64,
    /// Notified when the summary should be written to `identity.json` again.
    needs_save: Notify,
    /// Notified when a call has been refused because of a fork.
    conflict: Notify,
}

#[derive(Default)]
struct HistoryState {
    /// `None` until the log is open.
    node_id: Option<u64>,
    log: LogSummary,
    /// The lineage ID in the cluster's configuration. It takes precedence, because a promotion or a
    /// standby's source can change it.
    configured_lineage: Option<u64>,
    /// Whether the cluster has never been a standby.
    has_original_lineage: bool,
    /// The last entry that Raft has applied or reported as committed since this node started.
    /// `log.committed` can be higher, because it is recovered from disk.
    raft_committed: Option<u64>,
    vote: Option<Vote>,
    /// The random ID that this node has generated for its current term, if it leads that term.
    local_term_id: Option<u64>,
    /// The summary of the member that sends this node entries or a snapshot, if it has sent one.
    sender_log: Option<LogSummary>,
    /// The full summaries of members that are far ahead, until a leader is admitted.
    peer_summaries: Vec<LogSummary>,
    /// Whether this node is on the losing side of a fork: the cluster has continued with another
    /// history. It then refuses all leaders.
    is_outvoted: bool,
}

impl HistoryState {
    fn is_log_open(&self) -> bool {
        self.node_id.is_some()
    }

    fn summary(&self) -> LogSummary {
        self.with_lineage(self.log.shortened())
    }

    fn full_summary(&self) -> LogSummary {
        self.with_lineage(self.log.clone())
    }

    /// The short summary, or the full one if the member whose log is `remote` needs it.
    fn summary_for(&self, remote: Option<&LogSummary>) -> LogSummary {
        let short = self.summary();
        if remote.is_some_and(|remote| short.is_too_short_for(remote)) {
            self.full_summary()
        } else {
            short
        }
    }

    fn with_lineage(&self, log: LogSummary) -> LogSummary {
        LogSummary {
            lineage: self.configured_lineage.or(log.lineage),
            has_original_lineage: self.has_original_lineage,
            ..log
        }
    }

    /// Adds the terms that another member's summary omits, if a stored summary has them.
    fn with_earlier_terms(&self, mut remote: LogSummary) -> LogSummary {
        for stored in self
            .peer_summaries
            .iter()
            .chain(&self.sender_log)
            .chain([&self.log])
        {
            remote.prepend_earlier_terms(stored);
        }
        remote
    }

    fn has_voted_for_itself(&self, term: u64) -> bool {
        let voted = self.vote.map(|vote| vote.leader_id);
        voted.is_some_and(|voted| voted.term == term && Some(voted.voted_for) == self.node_id)
    }

    /// Returns the ID of the term in which this node was elected. The first such ID becomes the
    /// cluster's lineage ID, so all its bits are random.
    fn ensure_local_term_id(&mut self) -> u64 {
        let id = *self.local_term_id.get_or_insert_with(|| {
            let random_bits = rand::random::<u64>().max(1);
            match self.log.lineage {
                None => random_bits,
                Some(_) => term_id::with_tag(random_bits),
            }
        });
        self.log.lineage.get_or_insert(id);
        id
    }

    /// The ID of a term whose entries are being appended: this node's own if it is the candidate or
    /// leader, and otherwise the one in `sender_log`. `None` if it is unknown.
    fn term_id(&self, term: u64) -> Option<u64> {
        if self.has_voted_for_itself(term) {
            return self.local_term_id;
        }
        self.sender_log.as_ref()?.record_for_term(term)?.id
    }

    /// Notes that the store has applied the log up to an entry. If the entry came with a snapshot
    /// and is not in the summary, the summary is replaced with `sender_log` up to that entry, or
    /// else with one that knows only that entry.
    fn advance_to(&mut self, applied: Position) {
        let Position { term, index } = applied;
        // After a crash, the store can be so far behind the log that its last applied entry
        // precedes the oldest term in the summary. Such an entry is no reason to replace the
        // summary.
        if !self.log.contains_entry(term, index) && !self.log.may_have_forgotten(term, index) {
            let source = self
                .sender_log
                .clone()
                .filter(|source| source.contains_entry(term, index));
            let mut log = source.unwrap_or_else(|| LogSummary::from_last_entry(term, index));
            log.truncate_after(Some(index));
            log.lineage = self.log.lineage.or(log.lineage);
            log.omitted_from = None;
            self.log = log;
        }

        self.log.committed = self.log.committed.max(Some(index));
        self.raft_committed = self.raft_committed.max(Some(index));
    }
}

impl TermHistory {
    /// The short summary of this node's log; `None` until the log is open.
    pub(crate) fn summary(&self) -> Option<LogSummary> {
        let state = self.0.state.lock();
        state.is_log_open().then(|| state.summary())
    }

    /// Like [`TermHistory::summary`], with all remembered terms. It is too large for a header.
    pub(crate) fn full_summary(&self) -> Option<LogSummary> {
        let state = self.0.state.lock();
        state.is_log_open().then(|| state.full_summary())
    }

    /// The short summary, or the full one if the member whose log is `remote` needs it.
    pub(crate) fn summary_for(&self, remote: Option<&LogSummary>) -> Option<LogSummary> {
        let state = self.0.state.lock();
        state.is_log_open().then(|| state.summary_for(remote))
    }

    /// Keeps the summary of another member if it has terms that this node needs, and that a leader
    /// would omit from its header.
    pub(crate) fn record_peer_summary(&self, remote: &LogSummary) {
        let mut state = self.0.state.lock();
        let is_shortened = remote.omitted_from.is_some();
        if is_shortened || !remote.shortened().is_too_short_for(&state.log) {
            return;
        }

        let summaries = &mut state.peer_summaries;
        summaries.retain(|stored| stored.terms != remote.terms);
        if summaries.len() >= PEER_SUMMARIES_MAX {
            summaries.remove(0);
        }
        summaries.push(remote.clone());
    }

    /// The ID of this member; `None` until the log is open.
    pub(crate) fn node_id(&self) -> Option<u64> {
        self.0.state.lock().node_id
    }

    /// The ID of the cluster's history. `None` until this node has had a leader that runs release
    /// 0.1.4 or later.
    pub(crate) fn lineage(&self) -> Option<u64> {
        let state = self.0.state.lock();
        state.configured_lineage.or(state.log.lineage)
    }

    /// The ID of a term that has entries in this node's log.
    pub(crate) fn id_of_term(&self, term: u64) -> Option<u64> {
        self.0.state.lock().log.record_for_term(term)?.id
    }

    /// Whether the log has the term with this ID, and the IDs of all later terms have the tag.
    pub(crate) fn has_only_tagged_terms_after(&self, id: u64) -> bool {
        let state = self.0.state.lock();
        let mut ids_from_latest = state.log.terms.iter().rev().map(|record| record.id);
        let end = ids_from_latest
            .find(|later| *later == Some(id) || !later.is_some_and(term_id::has_tag));
        end == Some(Some(id))
    }

    /// The summary that describes this node's log for the whole of a term that it leads. `None` if
    /// its term is over.
    pub(crate) fn summary_as_leader(&self, term: u64) -> Option<LogSummary> {
        let mut state = self.0.state.lock();
        if !state.has_voted_for_itself(term) {
            return None;
        }

        // openraft starts to replicate before it stores its election, and before it appends the
        // first entry of the term.
        let id = Some(state.ensure_local_term_id());
        let mut log = state.full_summary();
        if log
            .last_term_and_index()
            .is_none_or(|(last_term, _)| last_term < term)
        {
            let first = log.last_term_and_index().map_or(0, |(_, index)| index + 1);
            log.push(TermRecord {
                id,
                ..TermRecord::new(term, first)
            });
        }
        // The summary also covers the entries that this leader has yet to append.
        log.last = LogSummary::OPEN_ENDED;
        Some(log.shortened())
    }

    /// The ID of the term that this node follows or leads.
    pub(crate) fn followed_term_id(&self) -> u64 {
        self.0.followed_term_id.load(Ordering::Relaxed)
    }

    /// Checks the log of another member before this node exchanges data with it.
    ///
    /// # Errors
    /// If the logs conflict.
    pub(crate) fn check_for_fork(&self, remote: &LogSummary) -> Result<(), ForkError> {
        let conflicts = self
            .0
            .state
            .lock()
            .summary_for(Some(remote))
            .conflicts_with(remote);
        if conflicts {
            Err(self.report_conflict())
        } else {
            Ok(())
        }
    }

    /// Decides whether Raft may see a request from a leader. `remote` is `None` if the leader runs
    /// an earlier release.
    ///
    /// # Errors
    /// If following that leader would mix two histories, or lose a committed entry, or if its
    /// summary omits the terms that are needed to rule this out.
    pub(crate) fn admit_leader(
        &self,
        vote: &Vote,
        remote: Option<&LogSummary>,
    ) -> Result<(), ForkError> {
        let term_id = remote.and_then(|remote| remote.terms.last()?.id);
        if term_id == Some(self.followed_term_id()) {
            // This leader has already been admitted.
            return Ok(());
        }

        let mut state = self.0.state.lock();
        let local = state.summary_for(remote);
        let extended = remote.map(|remote| state.with_earlier_terms(remote.clone()));
        let remote = extended.as_ref();
        if state.is_outvoted || remote.is_some_and(|remote| local.conflicts_with(remote)) {
            return Err(self.report_conflict());
        }

        let stored_vote = state.vote.unwrap_or(*vote);
        if stored_vote.leader_id.term > vote.leader_id.term {
            // A replaced leader may lack committed entries. Raft rejects it, and tells it the
            // current term.
            return Ok(());
        }

        let is_second_leader = stored_vote.committed
            && stored_vote.leader_id.term == vote.leader_id.term
            && stored_vote.leader_id.voted_for != vote.leader_id.voted_for;
        if is_second_leader || remote.is_some_and(|remote| remote.lacks_committed_entry_of(&local))
        {
            return Err(self.report_conflict());
        }
        if let Some(remote) = remote
            && let Some(index) = local.committed
            && remote.omits(index)
        {
            // The leader's summary omits the term of the last entry that is committed here, so the
            // logs cannot be compared. The refusal makes both members exchange their summaries.
            return Err(self.report_conflict());
        }

        state.peer_summaries.clear();
        self.0
            .followed_term_id
            .store(term_id.unwrap_or(NO_LEADER), Ordering::Relaxed);
        state.sender_log = remote.cloned();
        if let Some(remote) = remote {
            state.log.lineage = remote.lineage.or(local.lineage);
            state.log.fill_missing_from(remote);
        }

        let has_summary_changed = state.summary() != local.shortened();
        if has_summary_changed {
            self.0.needs_save.notify_one();
        }
        Ok(())
    }

    /// Notes the log of the member whose snapshot replaces the store before Raft starts.
    pub(crate) fn set_snapshot_source(&self, source: Option<LogSummary>) {
        let mut state = self.0.state.lock();
        state.sender_log = source.map(|source| state.with_earlier_terms(source));
    }

    /// Makes this node refuse all leaders, or admit them again.
    pub(crate) fn set_outvoted(&self, is_outvoted: bool) {
        self.0.state.lock().is_outvoted = is_outvoted;
        if is_outvoted {
            self.0.followed_term_id.store(NO_LEADER, Ordering::Relaxed);
        }
    }

    /// Whether the cluster has continued with another history than that of this node.
    pub(crate) fn is_outvoted(&self) -> bool {
        self.0.state.lock().is_outvoted
    }

    /// Notes that this node or a peer has refused a call because of a fork.
    pub(crate) fn report_conflict(&self) -> ForkError {
        self.0.conflict.notify_one();
        ForkError
    }

    /// Resolves after [`TermHistory::report_conflict`].
    pub(crate) async fn wait_for_conflict(&self) {
        self.0.conflict.notified().await;
    }

    /// Resolves when the summary has gained something that the log on disk does not hold.
    pub(crate) async fn wait_for_unsaved_changes(&self) {
        self.0.needs_save.notified().await;
    }
}

/// What the log store and the state machine report.
impl TermHistory {
    pub(crate) fn record_vote(&self, vote: &Vote) {
        let mut state = self.0.state.lock();
        if state.vote.map(|stored| stored.leader_id) != Some(vote.leader_id) {
            state.local_term_id = None;
        }
        state.vote = Some(*vote);

        if vote.committed && state.has_voted_for_itself(vote.leader_id.term) {
            self.0
                .followed_term_id
                .store(state.ensure_local_term_id(), Ordering::Relaxed);
        }
    }

    /// Notes entries that are being appended, and adds the IDs to those that begin a term.
    pub(crate) fn record_appended(&self, entries: &mut [kv_wal::Entry]) {
        let mut state = self.0.state.lock();
        for appended in entries {
            let Position { term, index } = appended.position;
            // The entries that follow a snapshot can arrive before it is installed. The last known
            // term must not extend over the gap.
            let follows_gap = index > state.log.last + 1;
            test_only_bug!("unknown-terms-differ" => let follows_gap = false);
            if follows_gap {
                state.log.terms.clear();
            }

            if state
                .log
                .last_term_and_index()
                .is_none_or(|(last_term, _)| last_term != term)
            {
                let id = state.term_id(term);
                state.log.push(TermRecord {
                    id,
                    ..TermRecord::new(term, index)
                });
                if let Some(id) = id
                    && let Some(lineage) = state.configured_lineage.or(state.log.lineage)
                {
                    entry::set_term_start(appended, TermStart { id, lineage });
                }
            }
            state.log.last = index;
        }
    }

    pub(crate) fn record_committed(&self, index: u64) {
        let mut state = self.0.state.lock();
        state.raft_committed = state.raft_committed.max(Some(index));
        // The index of a snapshot is committed before the summary has its terms.
        if index <= state.log.last {
            state.log.committed = state.log.committed.max(Some(index));
        }
    }

    /// Notes that the entries after `last_kept` are about to be removed.
    ///
    /// # Errors
    /// If one of them is committed. This requires a leader with another history that runs an
    /// earlier release, because `admit_leader` refuses those that send a summary.
    pub(crate) fn record_truncation(&self, last_kept: Option<Position>) -> io::Result<()> {
        let last_index = last_kept.map(|position| position.index);
        let mut state = self.0.state.lock();
        let committed = state
            .raft_committed
            .filter(|committed| Some(*committed) > last_index);
        test_only_bug!("terms-trusted" => let committed = None);
        if let Some(committed) = committed {
            return Err(fork_io_error(&format!(
                "the leader asks to remove entry {committed}, which is committed"
            )));
        }

        state.log.truncate_after(last_index);
        // A summary without terms would describe an empty log.
        if let Some(last_kept) = last_kept
            && state.log.terms.is_empty()
        {
            state
                .log
                .push(TermRecord::new(last_kept.term, last_kept.index));
            state.log.last = last_kept.index;
        }
        Ok(())
    }

    /// Notes that a snapshot is about to replace a store that has applied the log up to `applied`.
    ///
    /// # Errors
    /// If the snapshot does not extend the history of the store.
    pub(crate) fn record_snapshot(
        &self,
        applied: Option<Position>,
        snapshot: Position,
    ) -> io::Result<()> {
        let mut state = self.0.state.lock();
        let local = state.summary();
        let is_snapshot_stale = applied
            .is_some_and(|applied| applied.index >= snapshot.index || applied.term > snapshot.term);
        if is_snapshot_stale
            || state
                .sender_log
                .as_ref()
                .is_some_and(|source| source.lacks_committed_entry_of(&local))
        {
            return Err(fork_io_error(&format!(
                "the leader's snapshot at {snapshot} lacks entries that the store has applied"
            )));
        }

        state.advance_to(snapshot);
        self.0.needs_save.notify_one();
        Ok(())
    }

    /// Notes the last entry in the store, before Raft starts.
    pub(crate) fn record_applied(&self, applied: Position) {
        self.0.state.lock().advance_to(applied);
    }

    /// Notes the revision of the store before the first entry of a term is applied.
    pub(crate) fn record_term_revision(&self, term: u64, revision: i64) {
        let mut state = self.0.state.lock();
        if let Some(record) = state
            .log
            .terms
            .iter_mut()
            .find(|record| record.term == term)
        {
            record.revision = Some(revision);
            self.0.needs_save.notify_one();
        }
    }

    /// Notes whether the cluster is or was a standby, whose lineage ID can change.
    pub(crate) fn set_was_standby(&self, was_standby: bool) {
        self.0.state.lock().has_original_lineage = !was_standby;
    }

    /// Notes the lineage ID in the applied cluster configuration.
    pub(crate) fn set_configured_lineage(&self, lineage: Option<u64>) {
        let mut state = self.0.state.lock();
        if std::mem::replace(&mut state.configured_lineage, lineage) != lineage {
            self.0.needs_save.notify_one();
        }
    }
}

fn fork_io_error(reason: &str) -> io::Error {
    io::Error::other(format!(
        "{reason}, so the histories have forked. This data directory may hold the only copy of some writes: keep it, and see \
         \"Restoring machines from disk snapshots\" in the manual"
    ))
}
