//! Recovers the summary of the log at a start, from the log itself and from what `identity.json`
//! has kept.
//!
//! The summary lists the first index and the ID of each term, so that members can tell whether
//! their logs have diverged. The commit mark is the last position that the log has recorded as
//! committed.

use kv_wal::{Position, Wal};

use super::{HistoryState, TermHistory};
use crate::format::{
    self, FormatError,
    entry::{self, TermStart},
    types::{LogSummary, TermRecord},
};

impl TermHistory {
    /// Reads the terms of a log that has just been opened. `saved` is an earlier summary of it.
    ///
    /// # Errors
    /// If the vote cannot be decoded.
    pub(crate) fn recover(
        &self,
        node_id: u64,
        wal: &Wal,
        saved: Option<LogSummary>,
    ) -> Result<(), FormatError> {
        // The log may have changed since the summary was saved, so its last index and its commit
        // index are not used.
        let saved = LogSummary {
            last: LogSummary::OPEN_ENDED,
            committed: None,
            ..saved.unwrap_or_default()
        };
        let state = HistoryState {
            node_id: Some(node_id),
            log: rebuild_summary(wal, &saved),
            vote: wal.vote().map(|vote| format::decode(&vote)).transpose()?,
            // After a crash, a store that came from a snapshot can be ahead of the log. Its terms
            // are then taken from the saved summary.
            sender_log: Some(saved),
            ..HistoryState::default()
        };

        *self.0.state.lock() = state;
        Ok(())
    }
}

fn rebuild_summary(wal: &Wal, saved: &LogSummary) -> LogSummary {
    let mut log = LogSummary {
        lineage: saved.lineage,
        ..LogSummary::default()
    };
    let Some(last) = wal.last() else { return log };

    // Start at the last purged entry, or at the first entry if none is purged. Only the saved
    // summary has the terms up to there.
    let first_entry = || wal.position(last.index + 1 - wal.stats().entries);
    let mut next = wal.purged().or_else(first_entry);
    if let Some(start) = next.filter(|start| saved.contains_entry(start.term, start.index)) {
        let purged_terms = saved
            .terms
            .iter()
            .filter(|record| record.first <= start.index);
        log.terms = purged_terms.copied().collect();
        next = find_next_term(wal, start, last);
    }

    // Read the remaining terms from the log.
    while let Some(first) = next {
        let ids = read_term_start(wal, first.index);
        log.lineage = ids.map(|ids| ids.lineage).or(log.lineage);
        log.push(TermRecord {
            id: ids.map(|ids| ids.id),
            ..TermRecord::new(first.term, first.index)
        });
        next = find_next_term(wal, first, last);
    }
    log.last = last.index;
    log.fill_missing_from(saved);

    let commit_mark = wal
        .committed()
        .and_then(|mark| entry::from_commit_mark(&mark));
    // The mark counts only if the log has its entry. Purged entries are committed in any case.
    let committed =
        commit_mark.filter(|commit_mark| log.contains_entry(commit_mark.term, commit_mark.index));
    log.committed = committed.max(wal.purged()).map(|position| position.index);
    log
}

/// The IDs in the first entry of a term. `None` also if the entry cannot be read: the damage is
/// reported later, when its contents are needed.
fn read_term_start(wal: &Wal, index: u64) -> Option<TermStart> {
    // The first entry is returned whatever its size.
    let bytes_max = 0;
    let entries = wal.read(index..index + 1, bytes_max).ok()?;
    entry::term_start(entries.first()?)
}

/// The first entry with a later term than `from`. Terms never decrease, so it is found by
/// bisection.
fn find_next_term(wal: &Wal, from: Position, last: Position) -> Option<Position> {
    if last.term <= from.term {
        return None;
    }

    let mut before = from;
    let mut after = last;
    while after.index - before.index > 1 {
        let middle = wal.position(before.index.midpoint(after.index))?;
        if middle.term > from.term {
            after = middle;
        } else {
            before = middle;
        }
    }
    Some(after)
}
