//! Restores the state from the contents of a store at startup.
//!
//! A record is a stored put or deletion, and its head is all but the value. Saved keys are a stored
//! copy of the key index. `Source` is the cluster that this one replicates, if it is a standby.

use std::collections::BTreeMap;

use crate::alarm::Alarms;
use crate::auth::AuthRestorer;
use crate::history::{HistoryEntry, KeyHistory, REVISION_MAX};
use crate::index::{IndexBuilder, KeyIndex};
use crate::key::Key;
use crate::lease_table::LeaseTable;
use crate::metadata::{MetadataEntry, MetadataKey};
use crate::quota::QuotaTable;
use crate::saved_keys::SavedKeysDecoder;
use crate::{RecordHead, RestoreError, Revision, SavedKeysError, Source, State};

/// Builds a [`State`] from records, in the order of their revisions, and metadata entries, in the
/// order of their keys.
///
/// The records may include some that a sweep had yet to delete. No read can reach them, and the
/// sweep starts over after a restart.
///
/// Saved keys ([`Restorer::push_saved`]) can take the place of the records up to some revision.
#[derive(Debug)]
pub struct Restorer {
    /// The saved keys so far. The first record moves them to `index` and leaves `None`.
    saved_keys: Option<(SavedKeysDecoder, IndexBuilder)>,
    index: KeyIndex,
    last_revision: Revision,
    last_metadata_key: Option<MetadataKey>,
    auth: AuthRestorer,
    leases: LeaseTable,
    alarms: Alarms,
    source: Option<Source>,
    /// Only keys that have a lease are listed.
    lease_by_key: BTreeMap<Key, i64>,
}

impl Default for Restorer {
    fn default() -> Self {
        Restorer::new()
    }
}

impl Restorer {
    /// Starts with an empty state.
    pub fn new() -> Restorer {
        Restorer {
            saved_keys: Some(Default::default()),
            index: KeyIndex::default(),
            // Every record must come after this one, because an empty store is already at
            // `FIRST_REVISION`.
            last_revision: Revision {
                main: State::FIRST_REVISION,
                sub: i64::MAX,
            },
            last_metadata_key: None,
            auth: AuthRestorer::default(),
            leases: LeaseTable::default(),
            alarms: Alarms::default(),
            source: None,
            lease_by_key: BTreeMap::new(),
        }
    }

    /// Adds the next slice of [`State::save_keys`]. All slices come before the records, which must
    /// then be all those above the revision through which the keys were saved.
    ///
    /// Calls `should_keep` once for every write. It must return false for writes that were swept
    /// after the keys were saved, which are then left out.
    ///
    /// # Errors
    /// If the slice is invalid or out of order. Some of its keys may have been added.
    pub fn push_saved(
        &mut self,
        mut bytes: &[u8],
        mut should_keep: impl FnMut(Revision) -> bool,
    ) -> Result<(), SavedKeysError> {
        let (decoder, index) = self.saved_keys.as_mut().ok_or(SavedKeysError::OutOfOrder)?;
        while !bytes.is_empty() {
            let saved = decoder.decode_key(&mut bytes, &mut should_keep)?;
            let Some(history) = KeyHistory::from_entries(saved.entries) else {
                continue;
            };

            self.last_revision = self.last_revision.max(history.latest().revision());
            // The saved lease can come from a later write than the saved history, so a key can have
            // a lease although its history ends with a deletion. Such a key is attached to the
            // lease only when the record of the later write is restored.
            if saved.lease != 0 && history.current_put().is_some() {
                self.lease_by_key.insert(saved.key.into(), saved.lease);
            }
            index.push(saved.key, history);
        }
        Ok(())
    }

    fn finish_saved_keys(&mut self) {
        if let Some((_, index)) = self.saved_keys.take() {
            self.index = index.finish();
        }
    }

    /// Adds the next record, see [`crate::Record::head`].
    ///
    /// # Errors
    /// If the record is out of order or invalid.
    pub fn push(&mut self, at: Revision, head: RecordHead<'_>) -> Result<(), RestoreError> {
        if at <= self.last_revision {
            return Err(RestoreError::OutOfOrder {
                last: self.last_revision,
                at,
            });
        }

        let lease = match head {
            RecordHead::Put { lease, .. } => lease,
            RecordHead::Delete { .. } => 0,
        };
        let (key, entry) = history_entry(at, head)?;

        self.finish_saved_keys();
        self.set_lease(key, lease);
        self.index.restore(key, entry);
        self.last_revision = at;
        Ok(())
    }

    fn set_lease(&mut self, key: &[u8], lease: i64) {
        if lease != 0 {
            self.lease_by_key.insert(key.into(), lease);
        } else if !self.lease_by_key.is_empty() {
            self.lease_by_key.remove(key);
        }
    }

    /// Adds the next metadata entry, see [`State::metadata`]. Entries can be added before, after or
    /// between the records.
    ///
    /// # Errors
    /// If the metadata entry is out of order.
    pub fn push_metadata(&mut self, entry: MetadataEntry) -> Result<(), RestoreError> {
        let key = entry.key();
        if self
            .last_metadata_key
            .as_ref()
            .is_some_and(|last| *last >= key)
        {
            return Err(RestoreError::MetadataOutOfOrder { at: key });
        }
        self.last_metadata_key = Some(key);

        match entry {
            MetadataEntry::Clock { ms } => self.leases.restore_clock(ms),
            MetadataEntry::Lease { id, term } => self.leases.restore(id, term),
            MetadataEntry::Auth(entry) => self.auth.push(entry),
            MetadataEntry::Alarm(alarm) => self.alarms.restore(alarm),
            MetadataEntry::Source(source) => self.source = Some(source),
        }
        Ok(())
    }

    /// Builds the state, with the stored revision and compacted revision ([`State::revision`],
    /// [`State::compacted`]).
    ///
    /// # Errors
    /// If these contradict each other or the records, or if a key is attached to a missing lease.
    pub fn finish(mut self, revision: i64, compacted: i64) -> Result<State, RestoreError> {
        let is_valid = (State::FIRST_REVISION..=REVISION_MAX).contains(&revision)
            && (State::NEVER_COMPACTED..=revision).contains(&compacted);
        if !is_valid {
            return Err(RestoreError::ImpossibleNumbers {
                revision,
                compacted,
            });
        }
        if self.last_revision.main > revision {
            return Err(RestoreError::AboveRevision {
                at: self.last_revision,
                revision,
            });
        }

        self.finish_saved_keys();
        self.leases.restore_attached_keys(self.lease_by_key)?;
        let auth = self.auth.finish();
        Ok(State {
            index: self.index,
            revision,
            compacted,
            // Prefix quotas are stored as the permissions of a reserved role.
            quotas: QuotaTable::from_auth(&auth),
            auth,
            leases: self.leases,
            alarms: self.alarms,
            source: self.source,
        })
    }
}

/// The key of a record, and the record's entry in the key's history.
///
/// # Errors
/// If no command can have written such a record.
pub(crate) fn history_entry(
    at: Revision,
    head: RecordHead<'_>,
) -> Result<(&[u8], HistoryEntry), RestoreError> {
    match head {
        RecordHead::Put {
            key,
            create_revision,
            version,
            value_bytes,
            ..
        } => {
            let is_valid = create_revision > State::FIRST_REVISION
                && create_revision <= at.main
                && (1..=REVISION_MAX).contains(&version);
            if !is_valid || !is_valid_sub_revision(at.sub) {
                return Err(RestoreError::Impossible {
                    at,
                    create_revision,
                    version,
                });
            }

            let bytes = key.len().saturating_add(value_bytes);
            Ok((key, HistoryEntry::put(at, create_revision, version, bytes)))
        }
        RecordHead::Delete { key } if is_valid_sub_revision(at.sub) => {
            Ok((key, HistoryEntry::deletion(at, key.len())))
        }
        RecordHead::Delete { .. } => Err(RestoreError::Impossible {
            at,
            create_revision: 0,
            version: 0,
        }),
    }
}

/// Whether a sub-revision is in the possible range.
fn is_valid_sub_revision(sub: i64) -> bool {
    u32::try_from(sub).is_ok()
}

impl State {
    /// Builds a state without metadata from records, in the order of their revisions, and the
    /// stored revision and compacted revision; see [`Restorer`].
    ///
    /// # Errors
    /// If the records or revisions are invalid.
    pub fn restore<'a>(
        revision: i64,
        compacted: i64,
        records: impl IntoIterator<Item = (Revision, RecordHead<'a>)>,
    ) -> Result<State, RestoreError> {
        let mut restorer = Restorer::new();
        for (at, head) in records {
            restorer.push(at, head)?;
        }
        restorer.finish(revision, compacted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(main: i64, sub: i64) -> Revision {
        Revision { main, sub }
    }

    const NEVER_COMPACTED: i64 = State::NEVER_COMPACTED;

    fn put(create_revision: i64, version: i64) -> RecordHead<'static> {
        RecordHead::Put {
            key: b"a",
            create_revision,
            version,
            value_bytes: 1,
            lease: 0,
        }
    }

    #[test]
    fn rejects_invalid_contents() {
        let restore_at = |revision, records: &[(Revision, RecordHead<'static>)]| {
            State::restore(revision, NEVER_COMPACTED, records.iter().copied())
        };
        assert!(restore_at(3, &[(at(2, 0), put(2, 1)), (at(3, 0), put(2, 2))]).is_ok());

        let duplicate = restore_at(3, &[(at(2, 0), put(2, 1)), (at(2, 0), put(2, 1))]);
        assert_eq!(
            duplicate,
            Err(RestoreError::OutOfOrder {
                last: at(2, 0),
                at: at(2, 0)
            })
        );

        let at_initial_revision = restore_at(3, &[(at(1, 0), put(1, 1))]);
        assert!(matches!(
            at_initial_revision,
            Err(RestoreError::OutOfOrder { .. })
        ));

        let created_in_future = restore_at(3, &[(at(2, 0), put(3, 1))]);
        assert_eq!(
            created_in_future,
            Err(RestoreError::Impossible {
                at: at(2, 0),
                create_revision: 3,
                version: 1
            })
        );

        let zero_version = restore_at(3, &[(at(2, 0), put(2, 0))]);
        assert!(matches!(zero_version, Err(RestoreError::Impossible { .. })));

        let huge_version = restore_at(3, &[(at(2, 0), put(2, i64::MAX))]);
        assert!(matches!(huge_version, Err(RestoreError::Impossible { .. })));

        let huge_sub_revision =
            restore_at(3, &[(at(2, 1 << 32), RecordHead::Delete { key: b"a" })]);
        assert!(matches!(
            huge_sub_revision,
            Err(RestoreError::Impossible { .. })
        ));

        let above_revision = restore_at(2, &[(at(3, 0), put(3, 1))]);
        assert_eq!(
            above_revision,
            Err(RestoreError::AboveRevision {
                at: at(3, 0),
                revision: 2
            })
        );

        for (revision, compacted) in [
            (0, NEVER_COMPACTED),
            (1, 2),
            (1, -2),
            (i64::MAX, NEVER_COMPACTED),
        ] {
            let result = State::restore(revision, compacted, std::iter::empty());
            assert_eq!(
                result,
                Err(RestoreError::ImpossibleNumbers {
                    revision,
                    compacted
                })
            );
        }
    }
}
