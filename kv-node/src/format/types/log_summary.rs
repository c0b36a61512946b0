//! A short description of a log, from which two members can tell whether their logs agree. No I/O.
//!
//! Raft takes two entries with the same term and index for the same entry. That holds only while no
//! member forgets its vote: after disks were lost or restored, a term can have a second leader. So
//! each leader draws a random ID for its term, and an entry is identified by its term, that ID and
//! its index. A leader writes each index once, so equal entries again imply equal logs before them.
//!
//! A chain of checksums would prove the same, but only for entries that both members still have.
//! The list of terms is short enough to outlive the log, and it shows where two histories have
//! forked.
//!
//! A summary does not know every entry. An unknown entry counts neither as different nor as equal.
//!
//! A standby shares the lineage of its source.

use serde::{Deserialize, Serialize};

/// The number of terms in a short summary, which must fit into a header of HTTP/2. Release 0.1.4
/// remembers no others.
pub(crate) const SHORT_SUMMARY_TERMS_MAX: usize = 64;
/// The number of terms that a member remembers. Each takes about 100 bytes in `identity.json`.
const REMEMBERED_TERMS_MAX: usize = 4096;
/// The index at which the first leader of a cluster begins, after the entry with the initial
/// members.
const FIRST_LEADER_INDEX: u64 = 1;

/// A term that has entries in a log. It is stored and sent as an array of its fields, with 0 for an
/// unknown value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "TermFields", into = "TermFields")]
pub(crate) struct TermRecord {
    pub term: u64,
    /// The index of its first entry. The oldest term of a summary may have begun earlier.
    pub first: u64,
    /// A random ID that its leader has generated. Leaders before release 0.1.4 have none.
    pub id: Option<u64>,
    /// The revision of the store before its first entry, once that is applied.
    pub revision: Option<i64>,
}

type TermFields = (u64, u64, u64, i64);

impl From<TermFields> for TermRecord {
    fn from(fields: TermFields) -> TermRecord {
        let (term, first_index, id, revision) = fields;
        TermRecord {
            term,
            first: first_index,
            id: Some(id).filter(|id| *id != 0),
            revision: Some(revision).filter(|revision| *revision != 0),
        }
    }
}

impl From<TermRecord> for TermFields {
    fn from(record: TermRecord) -> TermFields {
        let id = record.id.unwrap_or(0);
        (record.term, record.first, id, record.revision.unwrap_or(0))
    }
}

impl TermRecord {
    /// A term of which only one entry is known.
    pub(crate) fn new(term: u64, first_index: u64) -> TermRecord {
        TermRecord {
            term,
            first: first_index,
            id: None,
            revision: None,
        }
    }

    /// Whether both can describe the same term of the same leader.
    fn matches(&self, other: &TermRecord) -> bool {
        self.term == other.term && !are_known_and_different(self.id, other.id)
    }
}

/// Whether two IDs are both known, and not the same.
fn are_known_and_different(left: Option<u64>, right: Option<u64>) -> bool {
    left.zip(right).is_some_and(|(left, right)| left != right)
}

/// The terms of a log, including those whose entries are purged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "SummaryFields", into = "SummaryFields")]
pub(crate) struct LogSummary {
    /// The ID of the cluster's history, see [`kv_core::Lineage`].
    pub lineage: Option<u64>,
    /// The latest terms in ascending order, without a gap. Empty for an empty log.
    pub terms: Vec<TermRecord>,
    /// The index of the last entry; [`LogSummary::OPEN_ENDED`] if the last term may get further
    /// entries.
    pub last: u64,
    /// The index of the last entry that is known to be committed.
    pub committed: Option<u64>,
    /// Whether the cluster is known to have had no other lineage ID, because it has never been a
    /// standby. Release 0.1.4 does not say.
    pub has_original_lineage: bool,
    /// The first index of the oldest term that the member remembers, if this summary omits that
    /// term.
    pub omitted_from: Option<u64>,
}

/// The encoding of a [`LogSummary`]. Release 0.1.4 copies all of `terms` into headers, so terms
/// that would not fit are stored in `earlier_terms`, which it ignores.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct SummaryFields {
    lineage: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    earlier_terms: Vec<TermRecord>,
    terms: Vec<TermRecord>,
    last: u64,
    committed: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    has_original_lineage: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    omitted_from: Option<u64>,
}

impl From<SummaryFields> for LogSummary {
    fn from(fields: SummaryFields) -> LogSummary {
        LogSummary {
            lineage: fields.lineage,
            terms: [fields.earlier_terms, fields.terms].concat(),
            last: fields.last,
            committed: fields.committed,
            has_original_lineage: fields.has_original_lineage,
            omitted_from: fields.omitted_from,
        }
    }
}

impl From<LogSummary> for SummaryFields {
    fn from(log: LogSummary) -> SummaryFields {
        let (earlier, recent) = log.earlier_and_recent_terms();
        SummaryFields {
            lineage: log.lineage,
            earlier_terms: earlier.to_vec(),
            terms: recent.to_vec(),
            last: log.last,
            committed: log.committed,
            has_original_lineage: log.has_original_lineage,
            omitted_from: log.omitted_from,
        }
    }
}

impl LogSummary {
    /// The value of [`LogSummary::last`] for a leader, whose summary describes its log for the rest
    /// of its term.
    pub(crate) const OPEN_ENDED: u64 = u64::MAX;

    /// A log of which only the last entry is known.
    pub(crate) fn from_last_entry(term: u64, index: u64) -> LogSummary {
        LogSummary {
            terms: vec![TermRecord::new(term, index)],
            last: index,
            ..LogSummary::default()
        }
    }

    /// The term and the index of the last entry, by which Raft orders logs.
    pub(crate) fn last_term_and_index(&self) -> Option<(u64, u64)> {
        self.terms.last().map(|record| (record.term, self.last))
    }

    /// The term of an entry, unless that is beyond the log or before the oldest remembered term.
    pub(crate) fn term_record_at(&self, index: u64) -> Option<&TermRecord> {
        let record = self.terms[..self.count_terms_up_to(index)].last();
        record.filter(|_| index <= self.last)
    }

    /// Whether the log has, or had, an entry with this term and index.
    pub(crate) fn contains_entry(&self, term: u64, index: u64) -> bool {
        self.term_record_at(index)
            .is_some_and(|record| record.term == term)
    }

    /// Whether an entry can be one of those before the oldest remembered term.
    pub(crate) fn may_have_forgotten(&self, term: u64, index: u64) -> bool {
        test_only_bug!("unknown-terms-differ" => return false);
        let oldest = self.terms.first();
        oldest.is_some_and(|oldest| index < oldest.first && term <= oldest.term)
    }

    /// Like [`LogSummary::term_record_at`], but only if the result is reliable enough for a
    /// comparison.
    ///
    /// If the store was [`SHORT_SUMMARY_TERMS_MAX`] terms behind the log at a start, release 0.1.4
    /// dropped the terms in between. Such summaries are stored and passed on with snapshots, so the
    /// end of a term before a gap of that size is unknown.
    fn reliable_record_at(&self, index: u64) -> Option<&TermRecord> {
        let record = self.term_record_at(index)?;
        test_only_bug!("unknown-terms-differ" => return Some(record));
        let term_gap = self
            .record_after(index)
            .map_or(0, |next| next.term.saturating_sub(record.term));
        (index == record.first || term_gap < SHORT_SUMMARY_TERMS_MAX as u64).then_some(record)
    }

    /// The first term that begins after an index.
    fn record_after(&self, index: u64) -> Option<&TermRecord> {
        self.terms.get(self.count_terms_up_to(index))
    }

    /// The number of terms that begin at or before an index.
    fn count_terms_up_to(&self, index: u64) -> usize {
        self.terms.partition_point(|record| record.first <= index)
    }

    pub(crate) fn record_for_term(&self, term: u64) -> Option<&TermRecord> {
        let found = self.terms.binary_search_by_key(&term, |record| record.term);
        found.ok().map(|position| &self.terms[position])
    }

    fn earlier_and_recent_terms(&self) -> (&[TermRecord], &[TermRecord]) {
        self.terms
            .split_at(self.terms.len().saturating_sub(SHORT_SUMMARY_TERMS_MAX))
    }

    /// The short form of this summary, with the latest [`SHORT_SUMMARY_TERMS_MAX`] terms.
    pub(crate) fn shortened(&self) -> LogSummary {
        let (earlier, recent) = self.earlier_and_recent_terms();
        LogSummary {
            terms: recent.to_vec(),
            omitted_from: self
                .omitted_from
                .or(earlier.first().map(|record| record.first)),
            ..*self
        }
    }

    /// Whether the member remembers the term of an entry, but has left it out of this summary.
    pub(crate) fn omits(&self, index: u64) -> bool {
        self.omitted_from.is_some_and(|from| from <= index) && self.count_terms_up_to(index) == 0
    }

    /// Whether another member needs the omitted terms, either to compare its last committed entry
    /// or because it has none.
    pub(crate) fn is_too_short_for(&self, other: &LogSummary) -> bool {
        self.omitted_from.is_some() && other.committed.is_none_or(|index| self.omits(index))
    }

    /// Adds the earlier terms of another log if the two share a term ID, which proves that they
    /// agree before that term.
    pub(crate) fn prepend_earlier_terms(&mut self, other: &LogSummary) {
        let has_shared_term = self.terms.iter().any(|local| {
            local.id.is_some()
                && other
                    .record_for_term(local.term)
                    .and_then(|remote| remote.id)
                    == local.id
        });
        if !has_shared_term {
            return;
        }

        let oldest = &mut self.terms[0];
        let Some(position) = other.terms.iter().position(|remote| remote.matches(oldest)) else {
            return;
        };

        // The oldest term may have begun earlier than this summary knows.
        oldest.first = oldest.first.min(other.terms[position].first);
        self.terms
            .splice(..0, other.terms[..position].iter().copied());
        self.forget_excess_terms();
    }

    /// Adds a term, and forgets the oldest one if there are too many.
    pub(crate) fn push(&mut self, record: TermRecord) {
        self.terms.push(record);
        self.forget_excess_terms();
    }

    fn forget_excess_terms(&mut self) {
        let excess = self.terms.len().saturating_sub(REMEMBERED_TERMS_MAX);
        test_only_bug!("unknown-terms-differ" => let excess = self.terms.len().saturating_sub(SHORT_SUMMARY_TERMS_MAX));
        self.terms.drain(..excess);
    }

    /// Removes the entries after an index, or all.
    pub(crate) fn truncate_after(&mut self, last: Option<u64>) {
        self.terms.retain(|record| Some(record.first) <= last);
        self.last = self.last.min(last.unwrap_or(0));
        self.committed = self.committed.min(last);
    }

    /// Takes the IDs and revisions that are unknown here from a log that agrees with this one.
    pub(crate) fn fill_missing_from(&mut self, other: &LogSummary) {
        for local in &mut self.terms {
            let Some(remote) = other
                .record_for_term(local.term)
                .filter(|remote| remote.matches(local))
            else {
                continue;
            };

            local.id = local.id.or(remote.id);
            // `revision` is the store's revision before the entry at index `first`, so it can be
            // copied only if both records have the same `first`.
            if local.first == remote.first {
                local.revision = local.revision.or(remote.revision);
            }
        }
    }

    /// Whether this log certainly lacks an entry that the other one knows to be committed.
    pub(crate) fn lacks_committed_entry_of(&self, other: &LogSummary) -> bool {
        other
            .committed
            .is_some_and(|index| self.lacks_entry_at(other, index))
    }

    /// Whether this log is known to have committed everything that the other one has. Only that
    /// justifies discarding the other one.
    pub(crate) fn covers_commits_of(&self, other: &LogSummary) -> bool {
        let Some(index) = other.committed else {
            return true;
        };

        let records = self
            .reliable_record_at(index)
            .zip(other.reliable_record_at(index));
        self.committed >= other.committed
            && records.is_some_and(|(local, remote)| local.matches(remote))
    }

    /// Whether the two cannot belong to one history: they have committed different entries at one
    /// index, or one term had two leaders. Neither can happen while all disks are intact, however
    /// old the summaries are.
    pub(crate) fn conflicts_with(&self, other: &LogSummary) -> bool {
        test_only_bug!("terms-trusted" => return false);
        let has_reused_term = self.terms.iter().any(|local| {
            let remote = other.record_for_term(local.term);
            remote.is_some_and(|remote| are_known_and_different(remote.id, local.id))
        });

        let common_commit_index = self.committed.min(other.committed);
        has_reused_term
            || common_commit_index.is_some_and(|index| {
                self.lacks_entry_at(other, index) || other.lacks_entry_at(self, index)
            })
    }

    /// Whether this log certainly lacks the entry that the other one has at an index.
    fn lacks_entry_at(&self, other: &LogSummary, index: u64) -> bool {
        test_only_bug!("terms-trusted" => return false);
        if index > self.last {
            return true;
        }
        let Some(remote) = other.reliable_record_at(index) else {
            return false;
        };
        if let Some(local) = self.reliable_record_at(index) {
            return !local.matches(remote);
        }

        // The entry is unknown here, but its term cannot be later than the next known term.
        match self.record_after(index) {
            Some(next) if remote.term >= next.term => !next.matches(remote),
            // The other log's term is plausible, so only the origins of the logs can be compared.
            Some(_) => self.has_different_first_leader(other),
            // The log is empty, unless release 0.1.4 has truncated all the terms that it
            // remembered.
            None => self.last == 0,
        }
    }

    /// Whether the two logs began with different first leaders. Different lineage IDs alone do not
    /// show that: a member may have been down while its cluster was promoted, or may have the ID of
    /// a leader that never committed anything.
    ///
    /// A new cluster takes its first leader's term ID as its lineage ID. So a lineage that has
    /// never changed stands in for the first term, which this log no longer has.
    fn has_different_first_leader(&self, other: &LogSummary) -> bool {
        test_only_bug!("unknown-terms-differ" => return are_known_and_different(self.lineage, other.lineage));
        let other_first_term_id = other
            .term_record_at(FIRST_LEADER_INDEX)
            .and_then(|record| record.id);
        // The other log's lineage ID is that of its first leader, who has committed an entry.
        let is_other_lineage_original =
            other_first_term_id == other.lineage && other.committed >= Some(FIRST_LEADER_INDEX);
        self.has_original_lineage
            && is_other_lineage_original
            && are_known_and_different(self.lineage, other.lineage)
    }

    /// The last revision that two conflicting logs have in common, if one of them still knows it.
    pub(crate) fn last_common_revision(&self, other: &LogSummary) -> Option<i64> {
        // `None` if either summary does not know the entry.
        let agree_at = |index| {
            let records = self
                .reliable_record_at(index)
                .zip(other.reliable_record_at(index));
            records.map(|(local, remote)| local.matches(remote))
        };

        // Two logs begin to differ where one of them begins a term.
        let records = || self.terms.iter().chain(&other.terms);
        let differing = records().filter(|record| agree_at(record.first) == Some(false));
        let fork_index = differing.map(|record| record.first).min()?;
        // Unless the entry before is known to be equal, the logs may have forked earlier.
        if agree_at(fork_index.checked_sub(1)?) != Some(true) {
            return None;
        }
        records().find_map(|record| record.revision.filter(|_| record.first == fork_index))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The summary of a log, from the term and the term's ID of each entry, where 0 means no ID.
    /// `committed` is its commit index. The revision before an entry is 100 plus its index.
    pub(crate) fn summary(entries: &[(u64, u64)], committed: u64) -> LogSummary {
        let mut log = LogSummary {
            committed: Some(committed),
            ..LogSummary::default()
        };
        for (index, &(term, id)) in (0_u64..).zip(entries) {
            if log
                .last_term_and_index()
                .is_none_or(|(last, _)| last != term)
            {
                log.push((term, index, id, 100 + index.cast_signed()).into());
            }
            log.last = index;
        }
        log
    }

    #[test]
    fn a_reused_term_conflicts_although_terms_and_indexes_are_equal() {
        let old = summary(&[(0, 0), (1, 7), (2, 8), (2, 8)], 1);
        let new = summary(&[(0, 0), (1, 7), (2, 9), (2, 9)], 1);
        assert!(old.conflicts_with(&new));
        assert_eq!(old.last_common_revision(&new), Some(102));

        let without_ids = summary(&[(0, 0), (1, 0), (2, 0), (2, 0)], 3);
        assert!(!old.conflicts_with(&without_ids));
    }

    #[test]
    fn only_committed_entries_conflict_with_a_later_term() {
        let entries = [(0, 0), (1, 7), (1, 7), (1, 7)];
        let successor = summary(&[(0, 0), (1, 7), (2, 8)], 2);
        assert!(!summary(&entries, 1).conflicts_with(&successor));
        assert!(summary(&entries, 2).conflicts_with(&successor));
    }

    #[test]
    fn a_forgotten_term_differs_only_if_the_first_leaders_do() {
        let entries: Vec<_> = (0..100).map(|term| (term, term)).collect();
        for (case, has_original_lineage, first_term_id, lineage, conflicts) in [
            ("same cluster", true, 1, Some(1), false),
            ("earlier release", true, 0, None, false),
            ("lineage drawn during an upgrade", true, 0, Some(2), false),
            ("promoted since", false, 2, Some(2), false),
            ("founded again", true, 2, Some(2), true),
        ] {
            let current = LogSummary {
                lineage: Some(1),
                has_original_lineage,
                ..summary(&entries, 99).shortened()
            };
            let returning = LogSummary {
                lineage,
                ..summary(&[(0, 0), (1, first_term_id)], 1)
            };

            assert_eq!(returning.conflicts_with(&current), conflicts, "{case}");
            assert_eq!(returning.last_common_revision(&current), None);
            assert!(!current.covers_commits_of(&returning), "{case}");
        }
    }

    #[test]
    fn terms_that_release_0_1_4_has_dropped_are_unknown() {
        let entries: Vec<_> = (0..160).map(|index| (index / 2, 7)).collect();
        // A summary of the same log, in which terms 3 to 77 are missing.
        let with_gap: LogSummary = serde_json::from_str(
            r#"{"terms":[[2,5,0,0],[78,157,7,0],[79,158,7,0]],"last":159,"committed":159}"#,
        )
        .unwrap();

        for committed in 0..entries.len() {
            let intact = summary(&entries[..=committed], committed as u64);
            assert!(!with_gap.conflicts_with(&intact), "{committed}");
            assert!(!with_gap.lacks_committed_entry_of(&intact), "{committed}");
        }
        for common in [100, 158] {
            let forked = summary(&[&entries[..common], &[(80, 9)]].concat(), common as u64);
            assert!(with_gap.conflicts_with(&forked), "{common}");
        }
    }

    /// A log in which each entry is committed, and begins a term.
    pub(crate) fn summary_with_terms(count: u64) -> LogSummary {
        let entries: Vec<_> = (0..count).map(|term| (term, term)).collect();
        summary(&entries, count - 1)
    }

    #[test]
    fn earlier_terms_are_bounded_and_hidden_from_release_0_1_4() {
        let log = summary_with_terms(5000);
        assert_eq!(log.terms.len(), REMEMBERED_TERMS_MAX);

        let json = serde_json::to_value(&log).unwrap();
        assert_eq!(json["terms"], serde_json::json!(log.shortened().terms));
        assert_eq!(serde_json::from_value::<LogSummary>(json).unwrap(), log);

        // Terms 904 to 4999 are remembered, and the short form has those from 4936.
        let omitted = [903, 904, 4935, 4936].map(|index| log.shortened().omits(index));
        assert_eq!(omitted, [false, true, true, false]);
    }

    #[test]
    fn earlier_terms_are_taken_only_from_a_log_with_a_common_term_id() {
        let full = summary_with_terms(100);
        let without_ids: Vec<_> = (0..100).map(|term| (term, 0)).collect();
        let mut log = full.shortened();
        // The short form begins with term 36, so a log needs 37 terms to share one with it.
        for unproven in [summary_with_terms(36), summary(&without_ids, 99)] {
            log.prepend_earlier_terms(&unproven);
            assert_eq!(log, full.shortened());
        }

        log.prepend_earlier_terms(&summary_with_terms(37));
        assert_eq!(log.terms, full.terms);
    }

    #[test]
    fn the_stored_form_does_not_change() {
        let log = summary(&[(0, 0), (3, 7)], 1);
        let json = r#"{"lineage":null,"terms":[[0,0,0,100],[3,1,7,101]],"last":1,"committed":1}"#;
        assert_eq!(serde_json::to_string(&log).unwrap(), json);
        assert_eq!(serde_json::from_str::<LogSummary>(json).unwrap(), log);
    }

    /// Appends one entry for each step, which is the increase of the term. New terms get the ID
    /// `new_term_id`.
    fn extend_log(mut log: Vec<(u64, u64)>, steps: &[u64], new_term_id: u64) -> Vec<(u64, u64)> {
        for step in steps {
            let (term, id) = log[log.len() - 1];
            log.push(if *step == 0 {
                (term, id)
            } else {
                (term + step, new_term_id)
            });
        }
        log
    }

    proptest! {
        #[test]
        fn summaries_compare_like_whole_logs(
            steps in prop::array::uniform3(prop::collection::vec(0..3u64, 0..8)),
            committed: [prop::sample::Index; 2],
        ) {
            // Two logs continue a shared prefix, under leaders with different term IDs.
            let [shared_steps, one_steps, other_steps] = &steps;
            let shared = extend_log(vec![(0, 1)], shared_steps, 1);
            let logs = [extend_log(shared.clone(), one_steps, 2), extend_log(shared, other_steps, 3)];
            let committed = [0, 1].map(|side| committed[side].index(logs[side].len()));
            let [one, other] = [0, 1].map(|side| summary(&logs[side], committed[side] as u64));
            let [one_log, other_log] = &logs;
            let [one_committed, other_committed] = committed;
            let has_other_commits = one_log.starts_with(&other_log[..=other_committed]);
            prop_assert_eq!(one.lacks_committed_entry_of(&other), !has_other_commits);

            // The logs conflict if a term has two IDs, or if both have committed past the fork.
            let fork_index = one_log.iter().zip(other_log).take_while(|(one, other)| one == other).count();
            let has_reused_term = one_log.iter().any(|(term, id)| {
                other_log.iter().any(|(other_term, other_id)| term == other_term && id != other_id)
            });
            let conflicts = has_reused_term || fork_index <= one_committed.min(other_committed);
            prop_assert_eq!(one.conflicts_with(&other), conflicts);
            prop_assert_eq!(other.conflicts_with(&one), conflicts);
            if conflicts {
                prop_assert_eq!(one.last_common_revision(&other), Some(100 + fork_index as i64));
            }
        }
    }
}
