//! Proposes replicated changes to a standby's log, split into entries within the log's size limit.
//!
//! A standby is a cluster that replicates another one, its source. A copy (`Copied`) is a part of
//! the source's data. `Authorship` says who wrote a revision, and when.

use kv_core::{
    Authorship, Copied, Record, Revision, StandbyChange,
    internals::{LargeRevision, LogCommand},
};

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
    /// See [`crate::node::change_stream::CopyOptions::entry_bytes_max`].
    pub entry_bytes_max: usize,
}

fn estimated_bytes(records: &Records) -> usize {
    let payload_bytes: usize = records
        .iter()
        .map(|(_, record)| match record {
            Record::Put(kv) => kv.key.len() + kv.value.len(),
            Record::Delete { key } => key.len(),
        })
        .sum();
    payload_bytes + RECORD_OVERHEAD_BYTES * records.len()
}

/// Splits records at revision boundaries. A part exceeds `bytes_max` only if it is a single
/// revision.
fn split_records(records: &Records, bytes_max: usize) -> Vec<&Records> {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut end = 0;
    let mut bytes = 0;

    for revision in records.chunk_by(|a, b| a.0.main == b.0.main) {
        let revision_bytes = estimated_bytes(revision);
        if end > start && bytes + revision_bytes > bytes_max {
            parts.push(&records[start..end]);
            start = end;
            bytes = 0;
        }
        end += revision.len();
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

    /// Applies a copy of any size. Revisions up to `compacted` may delete keys that this cluster
    /// never had.
    pub(super) async fn apply_copy(
        self,
        mut copied: Copied,
        authors: &[Authorship],
        compacted: i64,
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
            let first = part[0].0.main;
            let last = part[part.len() - 1].0.main;
            let authors = &authors[authors.partition_point(|author| author.revision < first)..];
            let authors = &authors[..authors.partition_point(|author| author.revision <= last)];

            // `CopyLarge` requires that all members understand a cluster configuration.
            let is_large =
                estimated_bytes(part) > self.entry_bytes_max && self.node.can_amend_config();
            test_only_bug!("large-revision-stops-standby" if is_large => return Err(ReplicationError::Unreadable));
            if is_large {
                assert_eq!(
                    first, last,
                    "only a single revision may exceed the entry size"
                );
                self.apply_large_revision(part, authors, last <= compacted)
                    .await?;
            } else if self.exceeds_log_entry_limit(part) {
                // The revision needs `CopyLarge`, which not all members are known to support. A
                // member may merely have failed to report its release, so the caller retries.
                return Err(ConfigChangeError::NotUpgraded.into());
            } else {
                let part = Copied {
                    records: part.to_vec(),
                    revision: last,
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
        estimated_bytes(records) - RECORD_OVERHEAD_BYTES * records.len() > 2 * self.entry_bytes_max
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
                let records: Vec<_> = records
                    .iter()
                    .filter(|(_, record)| {
                        !is_compacted
                            || matches!(record, Record::Put(_))
                            || state.created(record.key()).is_some()
                    })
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
            let revision = |(size, main): (i64, i64)| (0..size).map(move |sub| (Revision { main, sub }, Record::Delete { key: "k".into() }));
            let records: Vec<_> = sizes.into_iter().zip(2..).flat_map(revision).collect();

            let parts = split_records(&records, 1000);
            prop_assert_eq!(&parts.concat(), &records);
            for part in parts {
                prop_assert!(part[0].0.sub == 0 && (estimated_bytes(part) <= 1000 || part[0].0.main == part[part.len() - 1].0.main));
            }
        }
    }
}
