//! Applies the log to one state of a store, or to an empty one, and writes the result as a backup.

use std::{
    fs::File,
    io::Write,
    ops::Range,
    path::{Path, PathBuf},
};

use kv_backup::{
    etcd,
    internals::{BackupOrigin, write_with_origin},
};
use kv_core::{MetadataEntry, internals::role};
use kv_store::internals::salvage::{Candidate, LossReport, Salvage, SalvageError};
use kv_wal::internals::SalvagedLog;
use openraft::EntryPayload;

use super::{error::Error, progress::Progress};
use crate::format::{
    self,
    entry::{from_wal, position},
    types::{Admission, ClusterConfig, Entry, RaftPoint, StoredMembership},
};
use crate::node::maintenance::backup;

/// What all attempts have in common.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) log: Option<&'a SalvagedLog>,
    /// The highest index that any store is known to have applied.
    pub(super) reached: u64,
    pub(super) scratch: &'a Path,
}

/// A store onto which the log has been replayed.
pub(crate) struct Attempt {
    /// The index of the store; `None` if only the log was used.
    pub(super) source: Option<PathBuf>,
    pub(crate) salvage: Salvage,
    pub(crate) losses: LossReport,
    /// The last entry in the store, and the revision there.
    pub(crate) stored_index: u64,
    pub(crate) stored_revision: i64,
    /// The last entry that was applied, and the members then.
    pub(crate) point: RaftPoint,
    pub(super) replayed: u64,
    pub(super) missing: Vec<Range<u64>>,
    /// The index of the entry that has to follow.
    next: u64,
    /// Whether the store has lost the record that says what it should contain.
    is_guessed: bool,
    problems: Vec<String>,
}

impl Attempt {
    pub(super) fn make(
        candidate: Option<&Candidate>,
        context: Context<'_>,
        progress: &mut Progress,
    ) -> Result<Attempt, SalvageError> {
        let applied = candidate.and_then(Candidate::applied);
        let point = RaftPoint::decode(applied.map_or(&[], |applied| &applied.raft));
        let point = point.map_err(|error| SalvageError::Unusable(error.to_string()))?;
        let salvage = Salvage::read(candidate, context.scratch, &mut |done, all| {
            progress.advance(done, all)
        })?;
        let stored_index =
            candidate.map(|found| applied.map_or(found.durable_index, |applied| applied.index));
        let mut attempt = Attempt {
            source: candidate.map(|found| found.path.clone()),
            stored_index: stored_index.unwrap_or(0),
            stored_revision: salvage.state().revision(),
            salvage,
            losses: LossReport::default(),
            point,
            is_guessed: candidate.is_some() && applied.is_none(),
            replayed: 0,
            missing: Vec::new(),
            // The log of a restored cluster lacks entry 0, which stands for the backup.
            next: stored_index.map_or(0, |index| index.saturating_add(1)),
            problems: Vec::new(),
        };
        let log = context.log.filter(|log| !attempt.contradicts(log));
        if let Some(log) = log {
            attempt.replay(log, progress)?;
        }
        attempt.conclude(log, context.reached);
        Ok(attempt)
    }

    /// Whether the log has another entry than the one that the store has applied last.
    fn contradicts(&self, log: &SalvagedLog) -> bool {
        self.point
            .last_applied
            .as_ref()
            .map(position)
            .is_some_and(|applied| {
                let logged = log.entries(applied.index).next().and_then(Result::ok);
                logged.is_some_and(|entry| {
                    entry.position.index == applied.index && entry.position != applied
                })
            })
    }

    fn replay(&mut self, log: &SalvagedLog, progress: &mut Progress) -> Result<(), SalvageError> {
        let first = self.next;
        let all = log.last.map_or(0, |last| last.index.saturating_sub(first));
        progress.say(format_args!("Applying the log from entry {first}"));
        if log.uncertain.iter().any(|range| range.end > first) {
            self.problems
                .push("a later leader may have replaced some entries of the log".into());
            self.salvage.mark_log_gap();
        }
        // An entry that cannot be read shows as a gap.
        for entry in log
            .entries(first)
            .filter_map(|read| read.and_then(from_wal).ok())
        {
            progress.advance(entry.log_id.index - first, all);
            self.apply(entry)?;
        }
        Ok(())
    }

    fn apply(&mut self, entry: Entry) -> Result<(), SalvageError> {
        let index = entry.log_id.index;
        if self.miss_until(index) {
            self.salvage.mark_log_gap();
        }
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(proposal) => match format::decode_command(&proposal.encoded) {
                Ok(logged) => {
                    if let Admission::Apply(logged) = self.point.admit(logged) {
                        self.salvage.apply(&logged)?;
                    }
                }
                Err(_) => return Ok(()),
            },
            EntryPayload::Membership(members) => {
                self.point.membership = StoredMembership::new(Some(entry.log_id), members);
            }
        }
        self.point.last_applied = Some(entry.log_id);
        self.replayed += 1;
        self.next = index + 1;
        Ok(())
    }

    /// Notes the entries that are missing before an index; false if there are none.
    fn miss_until(&mut self, index: u64) -> bool {
        let is_gap = self.next < index;
        if is_gap {
            self.missing.push(self.next..index);
            self.next = index;
        }
        is_gap
    }

    fn conclude(&mut self, log: Option<&SalvagedLog>, reached: u64) {
        let last = log.and_then(|log| log.last).map_or(0, |last| last.index);
        let lacks_end = self.miss_until(last.max(reached).saturating_add(1));
        // With other members, a snapshot or their quorum can put the store ahead of the log.
        let is_old = last < self.stored_index && self.point.membership.nodes().count() == 1;
        let open_end = match log {
            None => Some("there is no log for this store, so its last writes may be missing"),
            Some(log) if !log.is_end_certain || is_old => Some("the end of the log may be missing"),
            Some(_) => None,
        };
        self.problems.extend(open_end.map(str::to_owned));
        for gap in &self.missing {
            self.problems.push(format!(
                "entries {} to {} of the log are missing",
                gap.start,
                gap.end - 1
            ));
        }
        self.losses = self.salvage.losses(open_end.is_none() && !lacks_end);
        self.losses.problems.append(&mut self.problems);
    }

    /// Ranks the attempt by what it has lost. Lower is better.
    pub(super) fn cost(&self) -> (bool, bool, bool, u64, usize) {
        let losses = &self.losses;
        let entries: u64 = self.missing.iter().map(|gap| gap.end - gap.start).sum();
        // A single entry can stand for a whole backup.
        let lacks_start =
            self.missing.first().is_some_and(|gap| gap.start == 0) || losses.key_count == 0;
        (
            !losses.is_lossless(),
            lacks_start,
            self.is_guessed,
            entries + losses.missing_records,
            losses.lost_keys.len() + losses.doubtful_keys.len(),
        )
    }

    /// The revision of the backup.
    pub(crate) fn revision(&self) -> i64 {
        self.salvage.state().revision().max(self.losses.compacted)
    }

    /// The source of the backup. It is incomplete only if the cluster was, and not because of
    /// damage.
    pub(crate) fn origin(&self) -> BackupOrigin {
        let history = ClusterConfig::decode(&self.point.cluster_config)
            .ok()
            .and_then(|cluster_config| cluster_config.history);
        backup::origin(
            history.map(|history| history.id),
            role(self.salvage.state()),
        )
    }

    /// Writes a backup durably to an empty file. Its path is for error messages.
    pub(crate) fn write(
        &self,
        metadata: Vec<MetadataEntry>,
        origin: &BackupOrigin,
        (mut file, path): (&File, &Path),
        progress: &mut Progress,
    ) -> Result<(), Error> {
        progress.say("Writing the backup");
        let unwritable = |error| Error::Write(path.to_owned(), error);
        let compacted = self.losses.compacted;
        let last = self.point.last_applied.as_ref().map(position);
        let applied = last.map_or((0, 0), |last| (last.index, last.term));
        let mut written = Ok(());
        let mut bytes = 0;
        write_with_origin(
            &etcd::State {
                compacted,
                applied,
                metadata,
            },
            origin,
            || self.salvage.records(compacted),
            || self.salvage.authors(compacted),
            &mut |piece, left| {
                bytes += piece.len() as u64;
                progress.advance(bytes, bytes + left);
                written = file.write_all(&piece);
                written.is_ok()
            },
        )?;
        written.and_then(|()| file.sync_all()).map_err(unwritable)
    }
}
