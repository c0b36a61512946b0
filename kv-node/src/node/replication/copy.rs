//! Proposes replicated changes to a standby's log, split into entries within the log's size limit.
//!
//! A copy (`Copied`) is a part of the data of a standby's source. `Authorship` says who wrote a
//! revision, and when.

use kv_core::{Authorship, Copied, LargeRevision, LogCommand, Record, Revision, StandbyChange};

use super::error::ReplicationError;
use crate::{
    node::{
        Node,
        cluster_config::{ConfigChangeError, standby_command},
    },
    runtime::blocking::block_in_place,
};

/// Upper bound for the size of a record and its author in an entry, excluding the key and value.
const RECORD_OVERHEAD_BYTES: usize = 128;

type Records = [(Revision, Record)];

/// A node during one term as the leader of a standby.
#[derive(Clone, Copy)]
pub(super) struct StandbyLeader<'a> {
    pub node: &'a Node,
    pub term: u64,
    /// The size at which copied data is split into several log entries. It is half of the log's
    /// limit for one entry.
    pub entry_bytes_max: usize,
}

fn key_and_value_bytes(records: &Records) -> usize {
    records
        .iter()
        .map(|(_, record)| match record {
            Record::Put(kv) => kv.key.len() + kv.value.len(),
            Record::Delete { key } => key.len(),
        })
        .sum()
}

fn estimated_bytes(records: &Records) -> usize {
    key_and_value_bytes(records) + RECORD_OVERHEAD_BYTES * records.len()
}

/// `records` must not be empty.
fn first_and_last_revision(records: &Records) -> (i64, i64) {
    let (first, _) = &records[0];
    let (last, _) = &records[records.len() - 1];
    (first.main, last.main)
}

/// Splits records at revision boundaries. A part exceeds `bytes_max` only if it is a single
/// revision.
fn split_records(records: &Records, bytes_max: usize) -> Vec<&Records> {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut end = 0;
    let mut bytes = 0;

    for revision_records in records.chunk_by(|(a, _), (b, _)| a.main == b.main) {
        let revision_bytes = estimated_bytes(revision_records);
        if end > start && bytes + revision_bytes > bytes_max {
            parts.push(&records[start..end]);
            start = end;
            bytes = 0;
        }
        end += revision_records.len();
        bytes += revision_bytes;
    }

    if end > start {
        parts.push(&records[start..end]);
    }
    parts
}

impl StandbyLeader<'_> {
    pub(super) async fn apply_change(self, change: StandbyChange) -> Result<(), ReplicationError> {
        self.apply_with_authors(change, &[]).await
    }

    async fn apply_with_authors(
        self,
        change: StandbyChange,
        authors: &[Authorship],
    ) -> Result<(), ReplicationError> {
        let copy = LogCommand::Copy {
            command: standby_command(change),
            authors: authors.to_vec(),
        };
        Ok(self.node.propose_and_wait_in_term(self.term, &copy).await?)
    }

    /// Applies a copy of any size. Revisions up to `source_compacted`, the source's compacted
    /// revision, may delete keys that this cluster never had.
    pub(super) async fn apply_copy(
        self,
        mut copied: Copied,
        authors: &[Authorship],
        source_compacted: i64,
    ) -> Result<(), ReplicationError> {
        if estimated_bytes(&copied.records) <= self.entry_bytes_max {
            return self
                .apply_with_authors(StandbyChange::Copy(copied), authors)
                .await;
        }

        let records = std::mem::take(&mut copied.records);
        // Apply the metadata first: after an interruption, the source does not resend anything
        // before the standby's revision.
        if copied.leases.is_some() || copied.auth.is_some() {
            // The zeros leave the revision and the compacted revision unchanged.
            let metadata = Copied {
                revision: 0,
                compacted: 0,
                ..copied.clone()
            };
            self.apply_change(StandbyChange::Copy(metadata)).await?;
        }

        for part in split_records(&records, self.entry_bytes_max) {
            let (first_revision, last_revision) = first_and_last_revision(part);
            // Narrow the authors, which are sorted by revision, to those of this part.
            let authors =
                &authors[authors.partition_point(|author| author.revision < first_revision)..];
            let authors =
                &authors[..authors.partition_point(|author| author.revision <= last_revision)];

            // `CopyLarge` requires that all members understand a cluster configuration.
            let is_large =
                estimated_bytes(part) > self.entry_bytes_max && self.node.can_amend_config();
            test_only_bug!("large-revision-stops-standby" if is_large => return Err(ReplicationError::UnreadableChanges));
            if is_large {
                assert_eq!(
                    first_revision, last_revision,
                    "only a single revision may exceed the entry size"
                );
                let is_compacted = last_revision <= source_compacted;
                self.apply_large_revision(part, authors, is_compacted)
                    .await?;
            } else if self.exceeds_log_entry_limit(part) {
                // The revision needs `CopyLarge`, which not all members are known to support. A
                // member may merely have failed to report its release, so the caller retries.
                return Err(ConfigChangeError::NotUpgraded.into());
            } else {
                let part = Copied {
                    records: part.to_vec(),
                    revision: last_revision,
                    ..Copied::default()
                };
                self.apply_with_authors(StandbyChange::Copy(part), authors)
                    .await?;
            }
        }

        // `copied` has no records left. It advances the revision and the compacted revision.
        self.apply_change(StandbyChange::Copy(copied)).await
    }

    /// Whether keys and values alone exceed the limit of the log, of which `entry_bytes_max` is
    /// half.
    fn exceeds_log_entry_limit(self, records: &Records) -> bool {
        key_and_value_bytes(records) > 2 * self.entry_bytes_max
    }

    /// Applies one revision that exceeds `entry_bytes_max`, in a more compact encoding.
    /// `is_compacted` means that the source has compacted it.
    async fn apply_large_revision(
        self,
        records: &Records,
        authors: &[Authorship],
        is_compacted: bool,
    ) -> Result<(), ReplicationError> {
        let packed = block_in_place(|| {
            self.node.store().with_state(|state| {
                // Skip compacted deletions of keys that this cluster never had.
                let deletes_unknown_key = |record: &Record| {
                    matches!(record, Record::Delete { .. }) && state.created(record.key()).is_none()
                };
                let records: Vec<_> = records
                    .iter()
                    .filter(|(_, record)| !(is_compacted && deletes_unknown_key(record)))
                    .cloned()
                    .collect();
                (!records.is_empty()).then(|| LargeRevision::pack(state, &records))
            })
        });
        let Some(revision) = packed else {
            return Ok(());
        };

        let command = LogCommand::CopyLarge {
            revision,
            authors: authors.to_vec(),
        };
        Ok(self
            .node
            .propose_and_wait_in_term(self.term, &command)
            .await?)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn split_keeps_revisions_whole_and_oversized_parts_have_one_revision(sizes in prop::collection::vec(1..12_i64, 0..40)) {
            // `sizes` has the number of records of each revision. The first revision is 2.
            let records_of_revision = |(size, main): (i64, i64)| {
                (0..size).map(move |sub| (Revision { main, sub }, Record::Delete { key: "k".into() }))
            };
            let records: Vec<_> = sizes.into_iter().zip(2..).flat_map(records_of_revision).collect();

            let bytes_max = 1000;
            let parts = split_records(&records, bytes_max);
            prop_assert_eq!(&parts.concat(), &records);
            for part in parts {
                let (first_record_revision, _) = &part[0];
                let starts_at_revision_boundary = first_record_revision.sub == 0;
                let (first_revision, last_revision) = first_and_last_revision(part);
                prop_assert!(starts_at_revision_boundary && (estimated_bytes(part) <= bytes_max || first_revision == last_revision));
            }
        }
    }
}
