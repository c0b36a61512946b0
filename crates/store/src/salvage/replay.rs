//! Replays log entries on a possibly incomplete state, and tracks which results depend on lost or
//! doubtful data.

use std::{collections::BTreeSet, path::Path, sync::Arc};

use bytes::Bytes;
use kv_core::{
    Authorship, Caller, Command, Effects, KeyRange, KeyValue, Record, Revision, State, Values,
    internals::LogCommand,
};

use super::{
    base::{self, Blanks, Findings},
    dependence::{Dependence, Needs},
    error::{Result, SalvageError, tolerate, unusable},
    remains::Candidate,
    spill::Spill,
    stored::Stored,
};
use crate::MemEngine;

/// How well a state matches the one that the node had.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fidelity {
    /// Even a plain put may have had another result.
    Unknown,
    /// Users, leases and alarms are right. Keys and the numbers of revisions may differ.
    Metadata,
    /// Everything is right, although some values may be unreadable.
    Exact,
}

impl Fidelity {
    /// Whether a command that can be applied at all has the effect that it had on the node.
    fn suffices_for(self, needs: Needs) -> bool {
        match self {
            Fidelity::Unknown => false,
            Fidelity::Metadata => needs == Needs::Metadata,
            Fidelity::Exact => true,
        }
    }
}

/// The records of the store, and those that the log has added.
pub(super) struct Sources {
    pub(super) stored: Stored,
    pub(super) spill: Spill,
}

impl Values for Sources {
    type Error = SalvageError;

    fn get(&self, at: Revision) -> Result<KeyValue> {
        match self
            .spill
            .get(at)
            .unwrap_or_else(|| self.stored.record(at))?
        {
            Record::Put(kv) => Ok(kv),
            Record::Delete { .. } => Err(unusable("a deletion in place of a value")),
        }
    }
}

/// What could be read of a store, and the entries that were applied to it.
pub struct Salvage {
    pub(super) state: State,
    pub(super) sources: Sources,
    pub(super) findings: Findings,
    pub(super) authors: Vec<Authorship>,
    pub(super) fidelity: Fidelity,
    /// Keys that may have another value, or exist although they do not here.
    pub(super) doubts: BTreeSet<Bytes>,
    pub(super) uncertain_entries: u64,
    /// Whether a user has logged in, so that authentication was enabled.
    pub(super) has_seen_user: bool,
}

impl Salvage {
    /// Reads all values of a candidate, or begins with an empty state. `progress` gets the work
    /// that is done, and all of it.
    pub fn read(
        candidate: Option<&Candidate>,
        scratch: &Path,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Salvage> {
        let mut stored = match candidate {
            Some(candidate) => Stored::list(candidate.engine.clone())?,
            None => Stored::list(Arc::new(MemEngine::default()))?,
        };
        let (state, mut findings) = match candidate {
            Some(found) => base::read(
                &mut stored,
                found.meta.as_ref(),
                found.engine.is_complete,
                progress,
            )?,
            None => Default::default(),
        };
        let fidelity = if findings.lacks_metadata {
            Fidelity::Unknown
        } else if findings.unknown.is_empty() {
            Fidelity::Exact
        } else {
            Fidelity::Metadata
        };
        Ok(Salvage {
            state,
            sources: Sources {
                stored,
                spill: Spill::create(scratch)?,
            },
            doubts: std::mem::take(&mut findings.corrected_keys),
            findings,
            authors: Vec::new(),
            fidelity,
            uncertain_entries: 0,
            has_seen_user: false,
        })
    }

    /// The state so far. It includes keys whose values are lost.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Notes that entries are missing here, which may have changed anything.
    pub fn skip(&mut self) {
        self.fidelity = Fidelity::Unknown;
    }

    /// Applies the next entry. One that needs a lost value is left out.
    pub fn apply(&mut self, logged: &LogCommand<'_>) -> Result<()> {
        let command = &*logged.resolve_command(&self.state);
        self.has_seen_user |= matches!(command.split().0, Caller::User { .. });
        // What a standby accepts depends on its revision.
        if self.uncertain_entries > 0 && matches!(command.bare(), Command::Standby(_)) {
            self.skip();
        }
        let dependence = Dependence::of(command, self.state.auth().is_enabled());
        let Some(records) = tolerate(self.execute(logged, command, dependence.needs))? else {
            self.doubt(&dependence, &[]);
            return Ok(());
        };
        let has_stand_in = dependence
            .puts
            .iter()
            .any(|put| self.findings.stand_in_leases.contains(&put.lease));
        if has_stand_in || !self.fidelity.suffices_for(dependence.needs) {
            self.doubt(&dependence, &records);
        } else if dependence.needs < Needs::Values {
            self.settle(command, &records);
        }
        for (at, record) in &records {
            self.sources.spill.push(*at, record)?;
        }
        Ok(())
    }

    fn execute(
        &mut self,
        logged: &LogCommand<'_>,
        command: &Command,
        needs: Needs,
    ) -> Result<Vec<(Revision, Record)>> {
        let attribution = self.state.attribute(command);
        let before = self.state.revision();
        let mut effects = Effects::default();
        let outcome = if needs == Needs::Values {
            self.state.apply(&self.sources, command, &mut effects)?
        } else {
            self.state.apply(&Blanks, command, &mut effects)?
        };
        if let Some(authors) = logged.copied_authors() {
            let written = before + 1..=outcome.revision;
            self.authors.extend(
                authors
                    .iter()
                    .filter(|one| written.contains(&one.revision))
                    .cloned(),
            );
        } else if let Some(origin) = logged.origin() {
            attribution.finish(origin, &outcome, &mut self.authors);
        }
        Ok(effects.records)
    }

    /// Doubts every key that a command has written, or might have.
    fn doubt(&mut self, dependence: &Dependence<'_>, records: &[(Revision, Record)]) {
        self.uncertain_entries += 1;
        self.fidelity = self.fidelity.min(Fidelity::Metadata);
        let written = records.iter().map(|(_, record)| record.key());
        let keys = written.chain(dependence.puts.iter().map(|put| &put.key));
        self.doubts
            .extend(keys.map(|key| Bytes::copy_from_slice(key)));
        for range in &dependence.deletions {
            visit_live(&self.state, *range, |key, _| {
                self.doubts.insert(Bytes::copy_from_slice(key));
            });
        }
    }

    /// Trusts the keys again that a command has certainly written.
    fn settle(&mut self, command: &Command, records: &[(Revision, Record)]) {
        let ends_lease = matches!(
            command.bare(),
            Command::LeaseRevoke(_) | Command::LeaseExpire(_)
        );
        for (at, record) in records {
            let key = record.key();
            if !ends_lease {
                self.doubts.remove(key);
            } else if self
                .state
                .previous(key, *at)
                .is_some_and(|put| put < self.findings.outdated_before)
            {
                // A lost write may have taken the key off the lease.
                self.doubts.insert(key.clone());
            }
        }
    }
}

/// Shows `visit` the keys of a range that exist, with the revisions of their values.
pub(super) fn visit_live(
    state: &State,
    keys: KeyRange<'_>,
    mut visit: impl FnMut(&[u8], Revision),
) {
    state.visit_writes(keys, usize::MAX, i64::MAX, |key, write| {
        if write.version > 0 {
            visit(key, write.at);
        }
        false
    });
}
