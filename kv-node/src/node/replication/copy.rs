//! Proposes replicated changes to a standby's log, split into entries within the log's size limit.

use kv_core::{
    Authorship, Copied, Record, Revision, StandbyChange,
    internals::{LargeRevision, LogCommand},
};

use super::error::ReplicationError;
use crate::{
    node::{
        Node,
        cluster_config::{NotApplied, own},
    },
    runtime::blocking::block_in_place,
};

/// Upper bound for the size of a record and its author in an entry, excluding the key and value.
const RECORD_OVERHEAD_BYTES: usize = 128;

type Records = [(Revision, Record)];

/// A node during one term as the leader of a standby.
#[derive(Clone, Copy)]
pub(super) struct Leader<'a> {
    pub node: &'a Node,
    pub term: u64,
    /// See [`crate::node::change_stream::CopyOptions::entry_bytes_max`].
    pub entry_bytes_max: usize,
}

fn bytes_of(records: &Records) -> usize {
    let bytes = |(_, record): &(_, Record)| match record {
        Record::Put(kv) => kv.key.len() + kv.value.len(),
        Record::Delete { key } => key.len(),
    };
    records.iter().map(bytes).sum::<usize>() + RECORD_OVERHEAD_BYTES * records.len()
}

/// Splits records at revision boundaries. A part exceeds `bytes_max` only if it is a single
/// revision.
fn divide(records: &Records, bytes_max: usize) -> Vec<&Records> {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut end = 0;
    let mut bytes = 0;
    for revision in records.chunk_by(|a, b| a.0.main == b.0.main) {
        let more = bytes_of(revision);
        if end > start && bytes + more > bytes_max {
            parts.push(&records[start..end]);
            start = end;
            bytes = 0;
        }
        end += revision.len();
        bytes += more;
    }
    parts.extend((end > start).then(|| &records[start..end]));
    parts
}

impl Leader<'_> {
    pub(super) async fn change(self, change: StandbyChange) -> Result<(), ReplicationError> {
        self.log(change, &[]).await
    }

    async fn log(
        self,
        change: StandbyChange,
        authors: &[Authorship],
    ) -> Result<(), ReplicationError> {
        let copy = LogCommand::Copy {
            command: own(change),
            authors: authors.to_vec(),
        };
        Ok(self.node.apply_in_term(self.term, &copy).await?)
    }

    /// Applies a copy of any size. Revisions up to `compacted` may delete keys that this cluster
    /// never had.
    pub(super) async fn copy(
        self,
        mut copied: Copied,
        authors: &[Authorship],
        compacted: i64,
    ) -> Result<(), ReplicationError> {
        if bytes_of(&copied.records) <= self.entry_bytes_max {
            return self.log(StandbyChange::Copy(copied), authors).await;
        }
        let records = std::mem::take(&mut copied.records);
        // Apply the metadata first: after an interruption, the source does not resend anything
        // before the standby's revision.
        if copied.leases.is_some() || copied.auth.is_some() {
            let metadata = Copied {
                revision: 0,
                compacted: 0,
                ..copied.clone()
            };
            self.change(StandbyChange::Copy(metadata)).await?;
        }
        for part in divide(&records, self.entry_bytes_max) {
            let first = part[0].0.main;
            let last = part[part.len() - 1].0.main;
            let authors = &authors[authors.partition_point(|one| one.revision < first)..];
            let authors = &authors[..authors.partition_point(|one| one.revision <= last)];
            let is_large = bytes_of(part) > self.entry_bytes_max && self.node.may_amend();
            planted!("large-revision-stops-standby" if is_large => return Err(ReplicationError::Unreadable));
            if is_large {
                assert_eq!(
                    first, last,
                    "only a single revision may exceed the entry size"
                );
                self.copy_large(part, authors, last <= compacted).await?;
            } else if self.is_beyond_any_entry(part) {
                // The cause may only be an unresponsive member whose release is unknown, so the
                // caller retries.
                return Err(NotApplied::NotUpgraded.into());
            } else {
                let part = Copied {
                    records: part.to_vec(),
                    revision: last,
                    ..Copied::default()
                };
                self.log(StandbyChange::Copy(part), authors).await?;
            }
        }
        self.change(StandbyChange::Copy(copied)).await
    }

    /// Whether keys and values alone exceed the limit of the log, of which `entry_bytes_max` is
    /// half.
    fn is_beyond_any_entry(self, records: &Records) -> bool {
        bytes_of(records) - RECORD_OVERHEAD_BYTES * records.len() > 2 * self.entry_bytes_max
    }

    async fn copy_large(
        self,
        records: &Records,
        authors: &[Authorship],
        is_compacted: bool,
    ) -> Result<(), ReplicationError> {
        let packed = block_in_place(|| {
            self.node.store().with_state(|state| {
                let matters = |(_, record): &&(_, Record)| {
                    !is_compacted
                        || matches!(record, Record::Put(_))
                        || state.created(record.key()).is_some()
                };
                let records: Vec<_> = records.iter().filter(matters).cloned().collect();
                (!records.is_empty()).then(|| LargeRevision::pack(state, &records))
            })
        });
        let Some(revision) = packed else {
            return Ok(());
        };
        let large = LogCommand::CopyLarge {
            revision,
            authors: authors.to_vec(),
        };
        Ok(self.node.apply_in_term(self.term, &large).await?)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn parts_have_whole_revisions_and_only_one_if_they_are_large(sizes in prop::collection::vec(1..12_i64, 0..40)) {
            let revision = |(size, main): (i64, i64)| (0..size).map(move |sub| (Revision { main, sub }, Record::Delete { key: "k".into() }));
            let records: Vec<_> = sizes.into_iter().zip(2..).flat_map(revision).collect();
            let parts = divide(&records, 1000);
            prop_assert_eq!(&parts.concat(), &records);
            for part in parts {
                prop_assert!(part[0].0.sub == 0 && (bytes_of(part) <= 1000 || part[0].0.main == part[part.len() - 1].0.main));
            }
        }
    }
}
