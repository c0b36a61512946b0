//! The stream of changes, which archives store and standbys follow.
//!
//! Keys have their history in the store. Leases, users and roles have none, so their changes are
//! recorded as [`MetadataStep`]s when they are applied. A reader of the stream applies those steps
//! to its [`SharedMetadata`], and copies the records of keys unchanged.
//!
//! `Copied` is one batch of data for a standby. A `LeaseTerm` is the TTL and expiry of a lease, and
//! is unrelated to Raft's terms.

use std::collections::BTreeMap;

use bincode::Options;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    AuthMetadata, Authorship, Command, Copied, LeaseTerm, MetadataChange, MetadataEntry,
    MetadataKey, Record, Revision, Secret, Source, State, UnreadableMetadata,
    clock_steps::RevisionTime, copy::UNKNOWN_TTL_S, implicit_lease::derived_ttl_s,
    nesting::decode_limited,
};

/// The start time of every lease that is passed to another cluster. The real time is of no use
/// there, because each cluster has its own clock.
const PLACEHOLDER_NOW_MS: u64 = 0;
/// Replaces the secret for signing tokens, which must never leave its cluster.
const PLACEHOLDER_SECRET: Secret = Secret([0; 32]);
/// The maximum size of encoded changes. It is practically unlimited, because a single revision can
/// delete all keys of a store of any size. A lower limit could make an existing archive unreadable.
const CHANGES_BYTES_MAX: u64 = 1 << 40;

/// A position in a cluster's stream of changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The last revision before it.
    pub revision: i64,
    /// The log index up to which the changes of leases, users and roles are known. With 0, none are
    /// known, and the stream sends all leases, users and roles.
    pub index: u64,
}

/// What one entry of the log did to leases, users and roles.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetadataStep {
    /// The index of the log entry, and the revision after it was applied.
    pub at: Position,
    /// The entry's time in milliseconds since 1970; 0 if unknown.
    unix_ms: u64,
    /// Whether `entries` replaces all metadata instead of changing some of it. Such a step is sent
    /// when the individual steps are no longer known.
    is_complete: bool,
    /// Encoded metadata keys, each with its new entry, or `None` if the entry was removed.
    entries: Vec<(Bytes, Option<Bytes>)>,
}

/// Prepares an entry for another cluster; `None` if it is only meaningful in this one.
fn to_shared_entry(mut entry: MetadataEntry) -> Option<MetadataEntry> {
    match &mut entry {
        MetadataEntry::Lease { term, .. } => *term = LeaseTerm::new(term.ttl_s, PLACEHOLDER_NOW_MS),
        MetadataEntry::Auth(AuthMetadata::Settings(settings)) => {
            settings.secret = settings.secret.and(Some(PLACEHOLDER_SECRET))
        }
        MetadataEntry::Auth(_) => {}
        MetadataEntry::Clock { .. } | MetadataEntry::Alarm(_) | MetadataEntry::Source(_) => {
            return None;
        }
    }
    Some(entry)
}

impl MetadataStep {
    /// The step of a command that has made these changes; `None` if none of them matters to another
    /// cluster.
    pub fn of(at: Position, command: &Command, changes: &[MetadataChange]) -> Option<MetadataStep> {
        // Renewals only change expiry times, and neither those nor alarms are passed on.
        let without_caller = command.bare();
        if changes.is_empty()
            || matches!(without_caller, Command::LeaseRenew(_) | Command::Alarm(_))
        {
            return None;
        }

        let entries = changes.iter().filter_map(|MetadataChange { key, value }| {
            let Some(value) = value else {
                // A promotion removes the source entry, which belongs to this cluster alone.
                if *key == MetadataKey::Source.to_bytes() {
                    return None;
                }
                return Some((key.clone(), None));
            };
            let entry = to_shared_entry(MetadataEntry::from_bytes(key, value).ok()?)?;
            Some((key.clone(), Some(entry.to_bytes())))
        });

        // The store keeps thousands of steps, and `collect` would allocate at least four entries
        // for each, which `bytes` does not count.
        let mut shared_entries = Vec::with_capacity(changes.len());
        shared_entries.extend(entries);

        let request_ms = command.origin().map_or(0, |origin| origin.unix_ms);
        let step = MetadataStep {
            at,
            unix_ms: request_ms,
            is_complete: false,
            entries: shared_entries,
        };
        (!step.entries.is_empty()).then_some(step)
    }

    /// A step that replaces all metadata with these entries.
    pub fn complete(at: Position, entries: Vec<MetadataEntry>) -> MetadataStep {
        MetadataStep {
            at,
            unix_ms: 0,
            is_complete: true,
            entries: entries
                .into_iter()
                .filter_map(to_shared_entry)
                .map(|entry| (entry.key().to_bytes(), Some(entry.to_bytes())))
                .collect(),
        }
    }

    /// The approximate size of the step in memory.
    pub fn bytes(&self) -> usize {
        let entry_sizes = self.entries.iter().map(|(key, value)| {
            2 * size_of::<Bytes>() + key.len() + value.as_ref().map_or(0, Bytes::len)
        });
        size_of::<MetadataStep>() + entry_sizes.sum::<usize>()
    }
}

/// Everything that a cluster has committed between two positions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Changes {
    /// The cluster.
    pub cluster_id: u64,
    /// Where the changes begin.
    pub from: Position,
    /// Where the changes end.
    pub to: Position,
    /// The time of the revision of `from`, if it is known. It distinguishes two histories that
    /// have the same revision numbers.
    pub from_ms: Option<u64>,
    /// When the changes were read, in milliseconds since 1970.
    pub read_ms: u64,
    /// The cluster's revision when the changes were read. If `to` has reached it, the reader has
    /// caught up.
    pub newest: i64,
    /// The cluster's compacted revision when the changes were read.
    pub compacted: i64,
    /// The cluster's source, if it was a standby. Set only if the reader has caught up.
    pub source: Option<Source>,
    /// Complete revisions, in order.
    pub records: Vec<(Revision, Record)>,
    /// The authors of the revisions, where known.
    pub authors: Vec<Authorship>,
    /// Changes of leases, users and roles, in order.
    pub metadata: Vec<MetadataStep>,
}

fn bincode_options() -> impl Options {
    bincode::DefaultOptions::new()
        .with_limit(CHANGES_BYTES_MAX)
        .reject_trailing_bytes()
}

impl Changes {
    /// Encodes the changes. Archives keep this encoding, so it never changes.
    pub fn to_bytes(&self) -> Vec<u8> {
        bincode_options()
            .serialize(self)
            .expect("the limit is beyond the memory of a node")
    }

    /// Decodes the result of [`Changes::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Option<Changes> {
        decode_limited(bytes, CHANGES_BYTES_MAX).ok()
    }

    /// Whether nothing has changed.
    pub fn is_empty(&self) -> bool {
        self.from.revision == self.to.revision && self.metadata.is_empty()
    }

    /// Whether the reader had caught up with the cluster when these changes were read.
    pub fn are_current(&self) -> bool {
        self.to.revision >= self.newest
    }

    /// The time of a revision in these changes, or of the revision of `from`.
    pub fn time_of(&self, revision: i64) -> Option<u64> {
        match self
            .authors
            .binary_search_by_key(&revision, |authorship| authorship.revision)
        {
            Ok(index) => Some(self.authors[index].unix_ms),
            Err(_) if revision == self.from.revision => self.from_ms,
            Err(_) => None,
        }
    }

    /// Removes what a reader at this position already has.
    pub fn skip_through(&mut self, position: Position) {
        if position.revision > self.from.revision {
            self.from_ms = self.time_of(position.revision);
            self.from.revision = position.revision.min(self.to.revision);
        }

        self.records.retain(|(at, _)| at.main > position.revision);
        self.authors
            .retain(|authorship| authorship.revision > position.revision);
        // Metadata can change without a new revision, so a step at the reader's own revision can
        // still be new to it.
        self.metadata
            .retain(|step| step.at.index > position.index && step.at.revision >= position.revision);
    }

    /// Removes the changes after `revision` and those after `unix_ms`, a time in milliseconds since
    /// 1970. Returns whether any were removed.
    pub fn end_at(&mut self, revision: i64, unix_ms: u64) -> bool {
        // A revision without a recorded time may have been written as late as `read_ms`, the time
        // at which the changes were read.
        let first_late_revision = self
            .records
            .iter()
            .map(|(at, _)| at.main)
            .find(|&revision| self.time_of(revision).unwrap_or(self.read_ms) > unix_ms);
        let first_late_step = self.metadata.iter().position(|step| step.unix_ms > unix_ms);

        let mut last_revision = self.to.revision.min(revision);
        if let Some(late_revision) = first_late_revision {
            last_revision = last_revision.min(late_revision.saturating_sub(1));
        }
        if let Some(index) = first_late_step {
            // Later revisions were written after the late step, so they are late as well.
            last_revision = last_revision.min(self.metadata[index].at.revision);
        }
        let is_truncated = last_revision < self.to.revision || first_late_step.is_some();

        self.to.revision = last_revision;
        self.records.retain(|(at, _)| at.main <= last_revision);
        self.authors
            .retain(|authorship| authorship.revision <= last_revision);
        self.metadata
            .truncate(first_late_step.unwrap_or(usize::MAX));
        self.metadata
            .retain(|step| step.at.revision <= last_revision);
        is_truncated
    }

    /// Converts the changes into a batch for a standby whose current metadata is
    /// `standby_metadata`. Also returns the authors of the revisions. If authentication is enabled,
    /// the standby signs its tokens with `secret`.
    ///
    /// # Errors
    /// If they contain invalid metadata.
    pub fn into_copy(
        self,
        mut standby_metadata: SharedMetadata,
        secret: Secret,
    ) -> Result<(Copied, Vec<Authorship>), UnreadableMetadata> {
        let leases_before = standby_metadata.leases();
        let auth_before = standby_metadata.auth(secret);
        standby_metadata.apply(&self)?;
        let leases_after = standby_metadata.leases();
        let auth_after = standby_metadata.auth(secret);

        // A standby adds the lease of each key that it copies, even one that has begun and ended
        // within these changes. It then needs the full list of leases to remove that lease again.
        let needs_leases = leases_after != leases_before
            || self.records.iter().any(|(_, record)| match record {
                Record::Put(kv) => kv.lease != 0 && !leases_after.contains_key(&kv.lease),
                Record::Delete { .. } => false,
            });
        let needs_auth = auth_after != auth_before;

        let copied = Copied {
            records: self.records,
            revision: self.to.revision,
            compacted: self.compacted,
            leases: needs_leases.then_some(leases_after),
            auth: needs_auth.then_some(auth_after),
        };
        Ok((copied, self.authors))
    }
}

impl Changes {
    /// The known timestamps in `changes`, ordered by revision. A change of leases, users or roles
    /// has no revision of its own, so its timestamp is listed under the next revision.
    pub fn revision_times(&self) -> Vec<RevisionTime> {
        let steps = self.metadata.iter().filter(|step| step.unix_ms != 0);
        let mut times: Vec<RevisionTime> = steps
            .map(|step| (step.at.revision.saturating_add(1), step.unix_ms))
            .collect();
        times.extend(
            self.authors
                .iter()
                .map(|authorship| (authorship.revision, authorship.unix_ms)),
        );

        times.sort_by_key(|(revision, _)| *revision);
        times
    }

    /// Replaces each of the [`Changes::revision_times`] with the result of `adjust`.
    pub fn adjust_times(&mut self, adjust: impl Fn(RevisionTime) -> u64) {
        for step in self.metadata.iter_mut().filter(|step| step.unix_ms != 0) {
            step.unix_ms = adjust((step.at.revision.saturating_add(1), step.unix_ms));
        }
        for authorship in &mut self.authors {
            authorship.unix_ms = adjust((authorship.revision, authorship.unix_ms));
        }
    }
}

/// Leases, users and roles, as one cluster passes them on to another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SharedMetadata(BTreeMap<Bytes, MetadataEntry>);

impl SharedMetadata {
    /// Selects the shared entries from the metadata of a [`State`] or a backup.
    pub fn of(entries: impl IntoIterator<Item = MetadataEntry>) -> SharedMetadata {
        let entries = entries.into_iter().filter_map(to_shared_entry);
        SharedMetadata(
            entries
                .map(|entry| (entry.key().to_bytes(), entry))
                .collect(),
        )
    }

    /// Applies the metadata steps of `changes`. If a key is attached to an unknown lease, that
    /// lease is added with the TTL in its ID or a default one, so that the key still expires.
    ///
    /// # Errors
    /// If they contain invalid metadata.
    pub fn apply(&mut self, changes: &Changes) -> Result<(), UnreadableMetadata> {
        let mut steps = changes.metadata.iter().peekable();
        // Steps and records are interleaved in revision order, so that a later step can remove a
        // lease that was added for a record.
        for (at, record) in &changes.records {
            while let Some(step) = steps.next_if(|step| step.at.revision < at.main) {
                self.apply_step(step)?;
            }

            if let Record::Put(kv) = record
                && kv.lease != 0
            {
                let id = kv.lease;
                let ttl_s = derived_ttl_s(id, &kv.key).unwrap_or(UNKNOWN_TTL_S);
                let term = LeaseTerm::new(ttl_s, PLACEHOLDER_NOW_MS);
                let entry = self.0.entry(MetadataKey::Lease(id).to_bytes());
                entry.or_insert(MetadataEntry::Lease { id, term });
            }
        }

        steps.try_for_each(|step| self.apply_step(step))
    }

    fn apply_step(&mut self, step: &MetadataStep) -> Result<(), UnreadableMetadata> {
        if step.is_complete {
            self.0.clear();
        }

        for (key, value) in &step.entries {
            match value {
                Some(value) => self
                    .0
                    .insert(key.clone(), MetadataEntry::from_bytes(key, value)?),
                None => self.0.remove(key),
            };
        }
        Ok(())
    }

    /// The entries, in the order of their keys.
    pub fn entries(&self) -> Vec<MetadataEntry> {
        self.0.values().cloned().collect()
    }

    /// The TTLs of the leases by ID, for [`Copied::leases`].
    pub fn leases(&self) -> BTreeMap<i64, i64> {
        let leases = self.0.values().filter_map(|entry| match entry {
            MetadataEntry::Lease { id, term } => Some((*id, term.ttl_s)),
            _ => None,
        });
        leases.collect()
    }

    /// Settings, users and roles, for [`Copied::auth`], with this secret if authentication is
    /// enabled.
    pub fn auth(&self, secret: Secret) -> Vec<AuthMetadata> {
        let auth = self.0.values().filter_map(|entry| match entry.clone() {
            MetadataEntry::Auth(AuthMetadata::Settings(mut settings)) => {
                settings.secret = settings.secret.and(Some(secret));
                Some(AuthMetadata::Settings(settings))
            }
            MetadataEntry::Auth(entry) => Some(entry),
            _ => None,
        });
        auth.collect()
    }
}

impl State {
    /// Whether nothing was ever written, neither keys nor leases nor users.
    pub fn is_unused(&self) -> bool {
        self.revision == State::FIRST_REVISION
            && self.auth.revision() == crate::Auth::new().revision()
            && self.leases().len() == 0
    }
}

/// Splits a sequence of records into parts that are small enough for one batch of a standby. A
/// revision is never split.
#[derive(Debug, Default)]
pub struct Parts {
    records: Vec<(Revision, Record)>,
    bytes: usize,
}

impl Parts {
    /// The size of a part, unless its last revision is large.
    const TARGET_BYTES: usize = 1 << 20;

    /// Adds a record. Returns the part before it, if that is complete.
    pub fn add(&mut self, at: Revision, record: Record) -> Option<Vec<(Revision, Record)>> {
        let starts_revision = self
            .records
            .last()
            .is_some_and(|(last, _)| last.main < at.main);
        let part = if starts_revision && self.bytes >= Parts::TARGET_BYTES {
            Some(std::mem::take(self).records)
        } else {
            None
        };

        self.bytes += match &record {
            Record::Put(kv) => kv.key.len() + kv.value.len(),
            Record::Delete { key } => key.len(),
        };
        self.records.push((at, record));
        part
    }

    /// The last part, which can be empty.
    pub fn finish(self) -> Vec<(Revision, Record)> {
        self.records
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_end_between_revisions() {
        let mut parts = Parts::default();
        let key = Bytes::from(vec![b'k'; Parts::TARGET_BYTES / 2]);

        // A part reaches its target size with the first record of revision 3, but ends only with
        // the last.
        let mut complete = Vec::new();
        for (main, sub) in [(2, 0), (3, 0), (3, 1), (3, 2), (4, 0), (5, 0)] {
            let record = Record::Delete { key: key.clone() };
            complete.extend(parts.add(Revision { main, sub }, record));
        }
        complete.push(parts.finish());

        let actual: Vec<Vec<i64>> = complete
            .iter()
            .map(|part| part.iter().map(|(at, _)| at.main).collect())
            .collect();
        assert_eq!(actual, [vec![2, 3, 3, 3], vec![4, 5]]);
    }

    #[test]
    fn a_step_allocates_no_more_entries_than_it_has_changes() {
        let change = MetadataChange {
            key: MetadataKey::Lease(7).to_bytes(),
            value: None,
        };
        let command = Command::Auth(crate::AuthCommand::Disable);
        let step = MetadataStep::of(Position::default(), &command, &[change]).unwrap();
        assert_eq!(step.entries.capacity(), 1);
    }

    #[test]
    fn the_secret_of_tokens_stays_in_its_cluster() {
        let (source_secret, standby_secret) = (Secret([7; 32]), Secret([9; 32]));
        let entry = MetadataEntry::Auth(AuthMetadata::Settings(crate::Settings {
            revision: 2,
            secret: Some(source_secret),
            valid_from: 2,
        }));
        let change = MetadataChange {
            key: entry.key().to_bytes(),
            value: Some(entry.to_bytes()),
        };
        let at = Position::default();
        let command = Command::Auth(crate::AuthCommand::Disable);
        let steps = [
            MetadataStep::of(at, &command, &[change]).unwrap(),
            MetadataStep::complete(at, vec![entry]),
        ];
        let changes = Changes {
            metadata: steps.into(),
            ..Changes::default()
        };

        assert!(
            !changes
                .to_bytes()
                .windows(32)
                .any(|bytes| bytes == source_secret.0)
        );

        let (copied, _) = changes
            .into_copy(SharedMetadata::default(), standby_secret)
            .unwrap();
        assert!(
            matches!(&copied.auth.unwrap()[..], [AuthMetadata::Settings(settings)] if settings.secret == Some(standby_secret))
        );
    }
}
