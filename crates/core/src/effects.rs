//! Changes that a command makes to the store.

use crate::metadata::{MetadataChange, MetadataEntry, MetadataKey};
use crate::{Record, Revision};

/// The changes made by [`crate::State::apply`]. The store makes them durable together with the
/// applied index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effects {
    /// The written records, in the order of their revisions.
    pub records: Vec<(Revision, Record)>,
    /// The changed metadata entries, in the order of the changes. If a key occurs twice, the later
    /// change wins.
    pub metadata: Vec<MetadataChange>,
}

impl Effects {
    /// Sets a metadata entry. Only call this once the command can no longer fail, because it is not
    /// rolled back.
    pub(crate) fn set_metadata(&mut self, entry: &MetadataEntry) {
        self.metadata.push(MetadataChange {
            key: entry.key().to_bytes(),
            value: Some(entry.to_bytes()),
        });
    }

    /// Removes a metadata entry. This is not rolled back either, see [`Effects::set_metadata`].
    pub(crate) fn remove_metadata(&mut self, key: &MetadataKey) {
        self.metadata.push(MetadataChange {
            key: key.to_bytes(),
            value: None,
        });
    }

    /// Appends the changes of a later command.
    pub fn append(&mut self, later: &mut Effects) {
        self.records.append(&mut later.records);
        self.metadata.append(&mut later.metadata);
    }
}
