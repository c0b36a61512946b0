//! Applies the log to one state of a store, or to an empty one, and writes the result as a backup.
//!
//! A salvage creates a backup from the readable parts of a damaged data directory. Each state of
//! the store that is found there is a `Candidate`, and attempts are ranked by their losses.
//! `Salvage` holds the data that has been recovered so far.

use std::{
    fs::File,
    io::Write,
    ops::Range,
    path::{Path, PathBuf},
};

use kv_backup::{BackupOrigin, etcd, records_ending_at, write_with_origin};
use kv_core::{Lineage, MetadataEntry};
use kv_store::salvage::{Candidate, LossReport, Salvage, SalvageError};
use kv_wal::SalvagedLog;
use openraft::EntryPayload;

use super::{error::Error, progress::Progress};
use crate::format::{
    self,
    entry::{from_wal, position},
    types::{ClusterConfig, CommandDisposition, Entry, RaftPoint, StoredMembership},
};
use crate::node::maintenance::backup;

/// What all attempts have in common.
#[derive(Clone, Copy)]
pub(super) struct AttemptContext<'a> {
    pub(super) log: Option<&'a SalvagedLog>,
    /// The highest index that any store is known to have applied.
    pub(super) highest_applied_index: u64,
    pub(super) scratch_dir: &'a Path,
}

/// What an attempt has lost. The fields are compared in order, and lower is better.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LossRank {
    is_partial: bool,
    lacks_first_entry_or_all_keys: bool,
    lacks_applied_position: bool,
    /// Missing entries of the log, and missing records of the store.
    missing_writes: u64,
    /// Keys that are lost, or may be out of date.
    affected_keys: usize,
}

/// A store onto which the log has been replayed.
pub(crate) struct SalvageAttempt {
    /// The path of the store's key index; `None` if only the log was used.
    pub(super) index_path: Option<PathBuf>,
    pub(crate) salvage: Salvage,
    pub(crate) losses: LossReport,
    /// The last entry that the store had applied, and its revision at that entry.
    pub(crate) index_before_replay: u64,
    pub(crate) revision_before_replay: i64,
    /// The last entry that was applied, and the membership and cluster configuration at that entry.
    pub(crate) applied_state: RaftPoint,
    pub(super) replayed_entries: u64,
    pub(super) missing_entries: Vec<Range<u64>>,
    /// The index of the next entry to apply.
    next_index: u64,
    /// Whether the store has lost the record of its last applied entry.
    lacks_applied_position: bool,
    problems: Vec<String>,
}

impl SalvageAttempt {
    /// Reads `candidate`, or starts with an empty state if it is `None`, and applies the log to it.
    /// A log that conflicts with the candidate is ignored.
    pub(super) fn run(
        candidate: Option<&Candidate>,
        context: AttemptContext<'_>,
        progress: &mut Progress,
    ) -> Result<SalvageAttempt, SalvageError> {
        let applied = candidate.and_then(Candidate::applied);
        // Without a record of the last applied entry, the empty slice decodes to the initial state.
        let applied_state = RaftPoint::decode(applied.map_or(&[], |applied| &applied.raft));
        let applied_state =
            applied_state.map_err(|error| SalvageError::Unusable(error.to_string()))?;
        let salvage = Salvage::read(candidate, context.scratch_dir, &mut |done, total| {
            progress.report_percentage(done, total)
        })?;

        let index_before_replay = candidate
            .map(|candidate| applied.map_or(candidate.durable_index, |applied| applied.index));
        let mut attempt = SalvageAttempt {
            index_path: candidate.map(|candidate| candidate.path.clone()),
            index_before_replay: index_before_replay.unwrap_or(0),
            revision_before_replay: salvage.state().revision(),
            salvage,
            losses: LossReport::default(),
            applied_state,
            lacks_applied_position: candidate.is_some() && applied.is_none(),
            replayed_entries: 0,
            missing_entries: Vec::new(),
            // Without a store, replay begins at entry 0. The log of a restored cluster lacks that
            // entry, which stands for the backup, so the missing backup shows as a gap.
            next_index: index_before_replay.map_or(0, |index| index.saturating_add(1)),
            problems: Vec::new(),
        };

        let log = context.log.filter(|log| !attempt.conflicts_with_log(log));
        if let Some(log) = log {
            attempt.replay(log, progress)?;
        }
        attempt.compute_losses(log, context.highest_applied_index);
        Ok(attempt)
    }

    /// Whether the log has a different entry at the index that the store has applied last.
    fn conflicts_with_log(&self, log: &SalvagedLog) -> bool {
        let Some(applied) = self.applied_state.last_applied.as_ref().map(position) else {
            return false;
        };
        let Some(Ok(entry)) = log.entries(applied.index).next() else {
            return false;
        };
        entry.position.index == applied.index && entry.position != applied
    }

    fn replay(&mut self, log: &SalvagedLog, progress: &mut Progress) -> Result<(), SalvageError> {
        let first_index = self.next_index;
        let total = log
            .last
            .map_or(0, |last| last.index.saturating_sub(first_index));
        progress.print_line(format_args!("Applying the log from entry {first_index}"));

        let may_replay_truncated_entries =
            log.uncertain.iter().any(|range| range.end > first_index);
        if may_replay_truncated_entries {
            self.problems
                .push("a later leader may have replaced some entries of the log".into());
            self.salvage.mark_log_gap();
        }

        // An entry that cannot be read shows as a gap.
        for entry in log
            .entries(first_index)
            .filter_map(|read| read.and_then(from_wal).ok())
        {
            progress.report_percentage(entry.log_id.index - first_index, total);
            self.apply(entry)?;
        }
        Ok(())
    }

    fn apply(&mut self, entry: Entry) -> Result<(), SalvageError> {
        let index = entry.log_id.index;
        if self.record_gap_before(index) {
            self.salvage.mark_log_gap();
        }

        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(proposal) => match format::decode_command(&proposal.encoded) {
                Ok(command) => {
                    // An amendment changes the cluster configuration in `applied_state`, and may
                    // carry a command for the store. Other commands are returned unchanged.
                    if let CommandDisposition::Apply(command) =
                        self.applied_state.apply_amendment(command)
                    {
                        self.salvage.apply(&command)?;
                    }
                }
                // `next_index` does not advance, so the entry is later recorded as missing.
                Err(_) => return Ok(()),
            },
            EntryPayload::Membership(members) => {
                self.applied_state.membership = StoredMembership::new(Some(entry.log_id), members);
            }
        }

        self.applied_state.last_applied = Some(entry.log_id);
        self.replayed_entries += 1;
        self.next_index = index + 1;
        Ok(())
    }

    /// Records the entries that are missing before `index`. Returns whether there are any.
    fn record_gap_before(&mut self, index: u64) -> bool {
        let is_gap = self.next_index < index;
        if is_gap {
            self.missing_entries.push(self.next_index..index);
            self.next_index = index;
        }
        is_gap
    }

    fn compute_losses(&mut self, log: Option<&SalvagedLog>, highest_applied_index: u64) {
        let last_index = log.and_then(|log| log.last).map_or(0, |entry| entry.index);
        let highest_known_index = last_index.max(highest_applied_index);
        let lacks_last_entries = self.record_gap_before(highest_known_index.saturating_add(1));

        // The store of a sole member is ahead of its log only if the log has lost entries. With
        // other members, a snapshot or their quorum can also put it ahead.
        let is_log_stale = last_index < self.index_before_replay
            && self.applied_state.membership.nodes().count() == 1;
        let tail_problem = match log {
            None => Some("there is no log for this store, so its last writes may be missing"),
            Some(log) if !log.is_end_certain || is_log_stale => {
                Some("the end of the log may be missing")
            }
            Some(_) => None,
        };
        self.problems.extend(tail_problem.map(str::to_owned));

        for gap in &self.missing_entries {
            self.problems.push(format!(
                "entries {} to {} of the log are missing",
                gap.start,
                gap.end - 1
            ));
        }

        let is_end_certain = tail_problem.is_none() && !lacks_last_entries;
        self.losses = self.salvage.losses(is_end_certain);
        self.losses.problems.append(&mut self.problems);
    }

    /// Ranks the attempt by what it has lost. Lower is better.
    pub(super) fn loss_rank(&self) -> LossRank {
        let losses = &self.losses;
        let missing_entry_count: u64 = self
            .missing_entries
            .iter()
            .map(|gap| gap.end - gap.start)
            .sum();
        // In a restored cluster, entry 0 stands for the whole backup. So its loss weighs more than
        // any number of later entries.
        let lacks_first_entry_or_all_keys = self
            .missing_entries
            .first()
            .is_some_and(|gap| gap.start == 0)
            || losses.key_count == 0;

        LossRank {
            is_partial: !losses.is_lossless(),
            lacks_first_entry_or_all_keys,
            lacks_applied_position: self.lacks_applied_position,
            missing_writes: missing_entry_count + losses.missing_records,
            affected_keys: losses.lost_keys.len() + losses.doubtful_keys.len(),
        }
    }

    /// The revision of the backup. The compacted revision can be one above that of the last write.
    pub(crate) fn revision(&self) -> i64 {
        self.salvage.state().revision().max(self.losses.compacted)
    }

    /// What the backup records about its cluster. `incomplete` is set only if the cluster itself
    /// lacked data; losses through damage are not included.
    pub(crate) fn origin(&self) -> BackupOrigin {
        // The origin records the cluster's lineage, and depends on its role as a primary or
        // standby.
        backup::backup_origin(
            self.lineage().map(|lineage| lineage.id),
            self.salvage.state().role(),
        )
    }

    /// The cluster's lineage, if it has recorded one.
    pub(crate) fn lineage(&self) -> Option<Lineage> {
        let cluster_config = ClusterConfig::decode(&self.applied_state.cluster_config);
        cluster_config.ok()?.history
    }

    /// Writes a backup durably to an empty file. Its path is for error messages.
    pub(crate) fn write_backup(
        &self,
        metadata: Vec<MetadataEntry>,
        origin: &BackupOrigin,
        mut file: &File,
        path: &Path,
        progress: &mut Progress,
    ) -> Result<(), Error> {
        progress.print_line("Writing the backup");
        let compacted = self.losses.compacted;
        let last = self.applied_state.last_applied.as_ref().map(position);
        let applied = last.map_or((0, 0), |last| (last.index, last.term));

        let mut write_result = Ok(());
        let mut written_bytes = 0;
        write_with_origin(
            &etcd::State {
                compacted,
                applied,
                metadata,
            },
            origin,
            || records_ending_at(self.revision(), compacted, self.salvage.records(compacted)),
            // The user and client address that made each revision.
            || self.salvage.authors(compacted),
            &mut |chunk, remaining_bytes| {
                written_bytes += chunk.len() as u64;
                progress.report_percentage(written_bytes, written_bytes + remaining_bytes);
                write_result = file.write_all(&chunk);
                write_result.is_ok()
            },
        )?;

        write_result
            .and_then(|()| file.sync_all())
            .map_err(|error| Error::Write(path.to_owned(), error))
    }
}
