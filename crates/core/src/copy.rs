//! Applies the commands that make a cluster a standby, copy data to it, and promote it.
//!
//! A standby accepts no writes from clients. It only applies batches of another cluster's data
//! (`Copied`), which keep their revisions. So a client cannot tell the clusters apart after the
//! promotion. Leases do not expire in the meantime, because the other cluster decides when they
//! end.
//!
//! When the other cluster is etcd, `quorate migrate` stops its writes by raising etcd's CORRUPT
//! alarm. The alarm is an entry in etcd's log, so every write either precedes it and is copied, or
//! is rejected. Forwarding writes from the standby to etcd would avoid this pause, but both
//! clusters would then decide the outcome of a write.
//!
//! The `Source` is the cluster that is copied, and a *cutover* is an attempt to take over from it.
//! A *redirect* sets a new source, which can also stop a primary's writes. A former primary has
//! *diverged* if its standby was promoted by force.

use crate::auth::AuthRestorer;
use crate::history::REVISION_MAX;
use crate::metadata::{MetadataEntry, MetadataKey};
use crate::quota::QuotaTable;
use crate::restore;
use crate::{
    AuthMetadata, Command, Copied, Effects, Error, Record, Response, Revision, Source,
    StandbyChange, StandbyError, State,
};

/// The TTL of a lease that is only known from a key, in seconds. The last batch before the
/// promotion corrects it.
pub(crate) const UNKNOWN_TTL_S: i64 = 60;
/// The value of [`Source::cutover`] while no cutover is in progress.
const NO_CUTOVER: u64 = 0;

impl State {
    /// The cluster that this one copies, if it is a standby.
    pub fn source(&self) -> Option<&Source> {
        self.source.as_ref()
    }

    /// Rejects commands that a standby does not execute, from clients and nodes alike.
    pub(crate) fn check_standby(&self, command: &Command) -> Result<(), Error> {
        // `As` wraps a command with its caller. It is unwrapped before this check.
        let is_rejected = match command {
            Command::Put(_)
            | Command::DeleteRange(_)
            | Command::Txn(_)
            | Command::Auth(_)
            | Command::LeaseGrant(_)
            | Command::LeaseRevoke(_)
            | Command::LeaseExpire(_) => true,
            Command::Compact(_)
            | Command::LeaseRenew(_)
            | Command::Alarm(_)
            | Command::Standby(_)
            | Command::As { .. } => false,
        };
        if self.source.is_some() && is_rejected {
            return Err(StandbyError::NotPromoted.into());
        }
        Ok(())
    }

    pub(crate) fn apply_standby(
        &mut self,
        change: &StandbyChange,
        effects: &mut Effects,
    ) -> Result<Response, Error> {
        if let Some(new_source) = change.redirection() {
            return self.redirect(new_source, effects);
        }

        // A cluster that is not a standby can only become one, and only if nothing was ever written
        // to it (`is_unused`).
        let Some(source) = self.source else {
            let StandbyChange::Begin(source) = change else {
                return Err(StandbyError::NotStandby.into());
            };
            if !self.is_unused() {
                return Err(StandbyError::NotEmpty.into());
            }
            self.set_source(Some(*source), effects);
            return Ok(Response::Standby);
        };

        match change {
            // `Begin` is idempotent, because it is retried if its response was lost.
            StandbyChange::Begin(repeated) if *repeated == source => {}
            StandbyChange::Begin(_) => return Err(StandbyError::NotEmpty.into()),
            StandbyChange::Copy(copied) => self.apply_copy(copied, effects)?,
            StandbyChange::Cutover { id } => {
                let source = Source {
                    cutover: *id,
                    ..source
                };
                self.set_source(Some(source), effects);
            }
            // `Abandon`, which cancels a cutover, may be retried too.
            StandbyChange::Abandon { .. } if source.cutover == NO_CUTOVER => {}
            StandbyChange::Abandon { id } | StandbyChange::Promote { id, .. }
                if *id != source.cutover =>
            {
                return Err(StandbyError::OtherCutover.into());
            }
            StandbyChange::Abandon { .. } => {
                let source = Source {
                    cutover: NO_CUTOVER,
                    ..source
                };
                self.set_source(Some(source), effects);
            }
            StandbyChange::Promote { revision, .. } if *revision != self.revision => {
                return Err(StandbyError::OtherRevision.into());
            }
            StandbyChange::Promote { .. } => self.set_source(None, effects),
        }
        Ok(Response::Standby)
    }

    /// Sets a new source, see [`StandbyChange::redirect`]. A cutover in progress is kept.
    fn redirect(&mut self, new_source: Source, effects: &mut Effects) -> Result<Response, Error> {
        // The new source can be this cluster's successor: one that is about to take over from it,
        // or has done so by force. This cluster must then stop accepting writes.
        let stops_writes = new_source.awaits_successor() || new_source.has_diverged();
        let cutover = match self.source {
            None if stops_writes || self.is_unused() => NO_CUTOVER,
            // The command was addressed to a standby, but this cluster has since been promoted.
            None => return Err(StandbyError::NotStandby.into()),
            // A diverged cluster may have writes that its successor lacks, so it cannot follow any
            // source.
            Some(source) if source.has_diverged() => {
                return Err(StandbyError::OtherCutover.into());
            }
            // A cluster that already has a source accepts only that cluster as its successor, and
            // none while its own cutover is in progress.
            Some(source)
                if stops_writes
                    && (source.cluster_id != new_source.cluster_id
                        || source.cutover != NO_CUTOVER) =>
            {
                return Err(StandbyError::OtherCutover.into());
            }
            Some(source) => source.cutover,
        };

        self.set_source(
            Some(Source {
                cutover,
                ..new_source
            }),
            effects,
        );
        Ok(Response::Standby)
    }

    fn set_source(&mut self, source: Option<Source>, effects: &mut Effects) {
        match source {
            Some(source) => effects.set_metadata(&MetadataEntry::Source(source)),
            None => effects.remove_metadata(&MetadataKey::Source),
        }
        self.source = source;
    }

    /// Applies a batch from the source, skipping the revisions that this cluster already has. An
    /// invalid batch changes nothing.
    fn apply_copy(&mut self, copied: &Copied, effects: &mut Effects) -> Result<(), Error> {
        let applied_count = copied
            .records
            .partition_point(|(at, _)| at.main <= self.revision);
        let records = &copied.records[applied_count..];

        let has_zero_lease_id = copied
            .leases
            .as_ref()
            .is_some_and(|leases| leases.contains_key(&0));
        let mut auth_entries = copied
            .auth
            .iter()
            .flatten()
            .cloned()
            .map(MetadataEntry::Auth);
        if !are_valid_records(self.revision, records)
            || copied.revision > REVISION_MAX
            || has_zero_lease_id
            || !auth_entries.all(|entry| entry.is_within_size_limit())
        {
            return Err(StandbyError::Invalid.into());
        }

        for (at, record) in records {
            if let Record::Put(kv) = record
                && kv.lease != 0
                && !self.leases.exists(kv.lease)
            {
                self.leases.upsert(kv.lease, UNKNOWN_TTL_S, effects);
            }
            let without_value = record.head();
            let (key, entry) =
                restore::history_entry(*at, without_value).expect("the records were checked");
            self.index.restore(key, entry);
            self.leases.apply_record(record);
            effects.records.push((*at, record.clone()));
            self.revision = at.main;
        }

        self.revision = self.revision.max(copied.revision);
        // The compacted revision must never exceed the current one.
        if copied.compacted <= self.revision {
            self.compacted = self.compacted.max(copied.compacted);
        }

        if let Some(leases) = &copied.leases {
            self.leases.replace_all(leases, effects);
        }
        if let Some(auth_entries) = &copied.auth {
            self.replace_auth(auth_entries, effects);
            self.quotas = QuotaTable::from_auth(&self.auth);
        }
        // The copied records were not added to the cached usage of the quotas.
        self.quotas.clear_caches();
        Ok(())
    }

    /// Replaces all users, roles and authentication settings.
    fn replace_auth(&mut self, entries: &[AuthMetadata], effects: &mut Effects) {
        for old_entry in self.auth.metadata().map(MetadataEntry::Auth) {
            effects.remove_metadata(&old_entry.key());
        }

        let restore_auth = |entries: &mut dyn Iterator<Item = AuthMetadata>| {
            let mut restorer = AuthRestorer::default();
            entries.for_each(|entry| restorer.push(entry));
            restorer.finish()
        };
        let copied_auth = restore_auth(&mut entries.iter().cloned());
        let stored: Vec<MetadataEntry> = copied_auth.metadata().map(MetadataEntry::Auth).collect();
        for entry in &stored {
            effects.set_metadata(entry);
        }

        // The stored entries can differ from the copied ones. Building the state from them gives
        // exactly what a restarted node restores.
        self.auth = restore_auth(&mut stored.into_iter().filter_map(|entry| match entry {
            MetadataEntry::Auth(entry) => Some(entry),
            _ => None,
        }));
    }
}

/// Whether these records are well formed, in order, and newer than `revision`.
fn are_valid_records(revision: i64, records: &[(Revision, Record)]) -> bool {
    // The highest sub-revision forces the first record into a later main revision.
    let mut previous = Revision {
        main: revision,
        sub: i64::MAX,
    };

    records.iter().all(|(at, record)| {
        let is_in_order = previous < *at && at.main <= REVISION_MAX;
        previous = *at;
        let is_consistent = match record {
            Record::Put(kv) => kv.mod_revision == at.main,
            Record::Delete { .. } => true,
        };
        is_in_order
            && is_consistent
            && !record.key().is_empty()
            && restore::history_entry(*at, record.head()).is_ok()
    })
}
