//! Replays log entries on a possibly incomplete state, and tracks which results depend on lost or
//! doubtful data.
//!
//! The replay starts from a `Candidate`: the state according to one copy of the store's index.

use std::{collections::BTreeSet, path::Path, sync::Arc};

use bytes::Bytes;
use kv_core::{
    Authorship, Caller, Command, Effects, KeyRange, KeyValue, LogCommand, Record, Revision, State,
    Values, requests_ttl,
};

use super::{
    base_state::{self, DamageReport, EmptyValues},
    candidates::Candidate,
    dependencies::{CommandDependencies, RequiredState},
    error::{Result, SalvageError, ignore_damage, unusable_error},
    reader::SalvageReader,
    spill::SpillFile,
};
use crate::MemEngine;

/// How well a state matches the one that the node had.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StateAccuracy {
    /// Even a plain put may have had another result.
    Unknown,
    /// Users, leases and alarms are correct. Keys and revision numbers may differ.
    MetadataOnly,
    /// Everything is right, although some values may be unreadable.
    Exact,
}

impl StateAccuracy {
    /// Whether a command that can be applied at all has the effect that it had on the node.
    fn is_sufficient_for(self, required: RequiredState) -> bool {
        match self {
            StateAccuracy::Unknown => false,
            StateAccuracy::MetadataOnly => required == RequiredState::Metadata,
            StateAccuracy::Exact => true,
        }
    }
}

/// The records of the store, and those that the log has added.
pub(super) struct RecordSources {
    pub(super) reader: SalvageReader,
    /// A temporary file with the records of replayed entries.
    pub(super) spill: SpillFile,
}

impl Values for RecordSources {
    type Error = SalvageError;

    fn get(&self, revision: Revision) -> Result<KeyValue> {
        let record = match self.spill.get(revision) {
            Some(spilled) => spilled?,
            None => self.reader.read_record(revision)?,
        };
        match record {
            Record::Put(kv) => Ok(kv),
            Record::Delete { .. } => Err(unusable_error("a deletion in place of a value")),
        }
    }
}

/// What could be read of a store, and the entries that were applied to it.
pub struct Salvage {
    pub(super) state: State,
    pub(super) sources: RecordSources,
    pub(super) report: DamageReport,
    /// The user and client address that made each revision.
    pub(super) authors: Vec<Authorship>,
    pub(super) accuracy: StateAccuracy,
    /// Keys that may have had another value on the node, or existed there although they are absent
    /// from `state`.
    pub(super) doubtful_keys: BTreeSet<Bytes>,
    /// The number of entries that were left out, or may have had another effect on the node.
    pub(super) uncertain_entries: u64,
    /// Whether an entry came from a logged-in user, which shows that authentication was enabled.
    pub(super) has_seen_user: bool,
}

impl Salvage {
    /// Reads all values of a candidate, or begins with an empty state if there is none. `progress`
    /// receives the amount of work that is done, and the total.
    pub fn read(
        candidate: Option<&Candidate>,
        scratch: &Path,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Salvage> {
        let Some(candidate) = candidate else {
            let reader = SalvageReader::open(Arc::new(MemEngine::default()))?;
            return Salvage::new(reader, State::default(), DamageReport::default(), scratch);
        };

        let mut reader = SalvageReader::open(candidate.engine.clone())?;
        let (state, report) = base_state::read_state(
            &mut reader,
            candidate.meta.as_ref(),
            candidate.engine.is_complete,
            progress,
        )?;
        Salvage::new(reader, state, report, scratch)
    }

    pub(super) fn new(
        reader: SalvageReader,
        state: State,
        mut report: DamageReport,
        scratch: &Path,
    ) -> Result<Salvage> {
        // `unknown_spans` are ranges of revisions in which writes of unknown keys are missing.
        let accuracy = if report.lacks_metadata {
            StateAccuracy::Unknown
        } else if report.unknown_spans.is_empty() {
            StateAccuracy::Exact
        } else {
            StateAccuracy::MetadataOnly
        };

        let salvage = Salvage {
            state,
            sources: RecordSources {
                reader,
                spill: SpillFile::create(scratch)?,
            },
            // These are the keys whose last write is in a damaged block that was corrected.
            doubtful_keys: std::mem::take(&mut report.corrected_keys),
            report,
            authors: Vec::new(),
            accuracy,
            uncertain_entries: 0,
            has_seen_user: false,
        };
        salvage.check_backup_revision()?;
        Ok(salvage)
    }

    /// The state so far. It includes keys whose values are lost.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Notes that entries are missing here, which may have changed anything.
    pub fn mark_log_gap(&mut self) {
        self.accuracy = StateAccuracy::Unknown;
    }

    /// Applies the next entry. One that needs a lost value is left out.
    pub fn apply(&mut self, log_command: &LogCommand<'_>) -> Result<()> {
        // The plain command to which the entry amounts in the current state.
        let command = &*log_command.resolve_command(&self.state);
        // `split` separates a command from its caller, and `bare` returns it without the caller.
        let (caller, _) = command.split();
        self.has_seen_user |= matches!(caller, Caller::User { .. });
        // What a standby accepts depends on its revision, which an uncertain entry may have
        // changed. The effect of this entry is then as unknown as that of a missing one.
        if self.uncertain_entries > 0 && matches!(command.bare(), Command::Standby(_)) {
            self.mark_log_gap();
        }

        let mut dependencies =
            CommandDependencies::from_command(command, self.state.auth().is_enabled());
        if log_command.has_quotas()
            || matches!(log_command, LogCommand::RevokeLeases { .. })
            || requests_ttl(command)
        {
            // Whether a write stays within a prefix quota depends on all other keys with that
            // prefix. Whether `RevokeLeases` revokes a lease depends on the keys attached to it.
            // The ID of a derived lease depends on the revision.
            dependencies.require(RequiredState::Keys);
        }

        let Some(records) =
            ignore_damage(self.execute(log_command, command, dependencies.required))?
        else {
            self.mark_keys_doubtful(&dependencies, &[]);
            return Ok(());
        };

        // A placeholder stands in for a lease that keys are attached to, but that is lost or has
        // ended.
        let uses_placeholder_lease = dependencies
            .puts
            .iter()
            .any(|put| self.report.placeholder_leases.contains(&put.lease));
        if uses_placeholder_lease || !self.accuracy.is_sufficient_for(dependencies.required) {
            self.mark_keys_doubtful(&dependencies, &records);
        } else if dependencies.required < RequiredState::Values {
            // This command depends only on metadata or on keys. One that depends on values may have
            // read a doubtful one, so keys that were doubtful before it stay doubtful.
            self.update_doubtful_keys(command, &records);
        }

        for (revision, record) in &records {
            self.sources.spill.push(*revision, record)?;
        }
        Ok(())
    }

    /// Applies a command, and returns its records. Stored values are only read if the command's
    /// writes depend on them, so that a lost value does not fail other commands.
    fn execute(
        &mut self,
        log_command: &LogCommand<'_>,
        command: &Command,
        required: RequiredState,
    ) -> Result<Vec<(Revision, Record)>> {
        let mut effects = Effects::default();
        let (state, authors) = (&mut self.state, &mut self.authors);
        if required == RequiredState::Values {
            log_command.apply_resolved(state, &self.sources, command, &mut effects, authors)?;
        } else {
            log_command.apply_resolved(state, &EmptyValues, command, &mut effects, authors)?;
        }
        Ok(effects.records)
    }

    /// Marks as doubtful every key that a command has written, or might have.
    fn mark_keys_doubtful(
        &mut self,
        dependencies: &CommandDependencies<'_>,
        records: &[(Revision, Record)],
    ) {
        self.uncertain_entries += 1;
        self.accuracy = self.accuracy.min(StateAccuracy::MetadataOnly);

        let written = records.iter().map(|(_, record)| record.key());
        let keys = written.chain(dependencies.puts.iter().map(|put| &put.key));
        self.doubtful_keys
            .extend(keys.map(|key| Bytes::copy_from_slice(key)));

        for range in &dependencies.deletions {
            visit_live_keys(&self.state, *range, |key, _| {
                self.doubtful_keys.insert(Bytes::copy_from_slice(key));
            });
        }
    }

    /// Updates `doubtful_keys` after a command whose effect is certain. The keys that it wrote are
    /// no longer doubtful. The exception is the end of a lease: a key that it deletes becomes
    /// doubtful if a later write of that key may have been lost.
    fn update_doubtful_keys(&mut self, command: &Command, records: &[(Revision, Record)]) {
        let ends_lease = matches!(
            command.bare(),
            Command::LeaseRevoke(_) | Command::LeaseExpire(_)
        );

        for (revision, record) in records {
            let key = record.key();
            if !ends_lease {
                self.doubtful_keys.remove(key);
            } else if self
                .state
                .previous(key, *revision)
                .is_some_and(|put_revision| put_revision < self.report.outdated_before)
            {
                // After a put older than `outdated_before`, a lost write may have taken the key off
                // the lease.
                self.doubtful_keys.insert(key.clone());
            }
        }
    }
}

/// Calls `visit` for the keys of a range that exist, with the revisions of their values.
pub(super) fn visit_live_keys(
    state: &State,
    keys: KeyRange<'_>,
    mut visit: impl FnMut(&[u8], Revision),
) {
    let max_keys = usize::MAX;
    let through_revision = i64::MAX;
    state.visit_writes(keys, max_keys, through_revision, |key, write| {
        let is_put = write.version > 0;
        if is_put {
            visit(key, write.at);
        }
        // Skip the key's older writes.
        false
    });
}
