//! Copies a full backup into a standby: at its start, or after the source has compacted changes
//! that it had not copied yet.
//!
//! Records that the standby already has are skipped. A deletion that was compacted has left no
//! record, so the standby deletes those of its keys that are not in the backup. It is safe to
//! interrupt the copy, and to continue with a later backup.
//!
//! A standby that had a complete state keeps it until the last log entry of the copy: it compacts
//! nothing, and changes no user. If the source is lost meanwhile, a forced promotion can therefore
//! revert to that state.
//!
//! The standby is seeding during this copy, and its fallback is the revision of the state that it
//! keeps. A revision's author is the client that wrote it.

use std::{collections::HashSet, fs::File, iter::Peekable, ops::Range};

use bytes::Bytes;
use kv_backup::{
    BackupError,
    etcd::{Database, Summary},
};
use kv_core::{
    Authorship, Copied, Evidence, Parts, Record, Revision, Role, Secret, SharedMetadata,
    StandbyChange, State,
};

use super::{copy::StandbyLeader, error::ReplicationError, upstream::TransferProgress};
use crate::{node::Node, runtime::blocking::block_in_place};

/// Keys visited at a time, while the state is locked.
const KEYS_PER_SLICE: usize = 1024;
/// Records that are read at a time, between which other tasks run.
const RECORDS_PER_BATCH: usize = 1024;

/// The standby's secret for signing auth tokens, or a new one if it has none.
pub(super) fn token_secret_or_random(state: &State) -> Secret {
    state
        .auth()
        .secret()
        .copied()
        .unwrap_or_else(|| Secret(rand::random()))
}

/// Compares the standby with the backup's records up to the standby's revision. `copy_backup` skips
/// those records, so the standby must already agree with them. The result says whether the data
/// confirm or contradict that both have the same lineage.
pub(super) fn compare_with_backup(
    node: &Node,
    backup: &Database<File>,
    summary: &Summary,
) -> Result<Evidence, ReplicationError> {
    let store = node.store();
    let local_revision = store.revision();
    if summary.revision < local_revision {
        return Ok(Evidence::Inconclusive);
    }

    // The keys whose latest record so far is not what the standby has.
    let mut differing_keys = HashSet::new();
    let mut has_matching_put = false;
    for record in backup.records() {
        let (record_revision, record) = record?;
        if record_revision.main > local_revision {
            break;
        }

        let key = key_digest(record.key());
        let is_same = matches_latest_record(node, record_revision, &record)?;
        has_matching_put |= is_same && matches!(record, Record::Put(_));
        if is_same {
            differing_keys.remove(&key);
        } else {
            differing_keys.insert(key);
        }
    }

    if !differing_keys.is_empty() {
        return Ok(Evidence::Contradicts);
    }

    // If the source has compacted revisions that the standby lacks, they may have deleted keys
    // without leaving a record. Keys that are missing from the backup then prove nothing.
    let may_lack_deletions = local_revision + 1 < summary.compacted;
    if !may_lack_deletions {
        let last_revision = summary.compacted.max(local_revision);
        if !keys_missing_from_backup(node, backup, last_revision)?.is_empty() {
            return Ok(Evidence::Contradicts);
        }
    }

    Ok(if has_matching_put {
        Evidence::Confirms
    } else {
        Evidence::Inconclusive
    })
}

/// Whether a record matches the standby's current state of its key. A deletion matches if the key
/// does not exist.
fn matches_latest_record(
    node: &Node,
    record_revision: Revision,
    record: &Record,
) -> Result<bool, ReplicationError> {
    let store = node.store();
    let Record::Put(backup_kv) = record else {
        let create_revision = store.with_state(|state| state.created(record.key()));
        return Ok(create_revision.is_none());
    };

    let request = kv_core::Range {
        key: backup_kv.key.clone(),
        ..kv_core::Range::default()
    };
    Ok(
        store.with_state(|state| state.last_write(&backup_kv.key)) == Some(record_revision.main)
            && store.range(&request)?.result.kvs.first() == Some(backup_kv),
    )
}

/// Makes the cluster a seeding standby. Returns whether it keeps its last complete state.
async fn begin_seeding(
    leader: StandbyLeader<'_>,
    source_id: u64,
    target_revision: i64,
) -> Result<bool, ReplicationError> {
    let node = leader.node;
    let complete_revision =
        (!node.store().with_state(State::is_unused)).then(|| node.store().revision());
    let fallback = if node.is_seeding() {
        node.cluster_config().fallback
    } else {
        complete_revision
    };
    test_only_bug!("seeding-gives-up-old-state" => let fallback = None);

    // `redirect` replaces the stored source, which also encodes the role.
    let seeding = StandbyChange::redirect(
        Role::Seeding {
            source_id,
            backup_revision: target_revision,
        }
        .to_source()
        .expect("it is a standby"),
    );
    // Change the configuration only if there is a fallback to store or to clear.
    match fallback {
        None if node.cluster_config().fallback.is_none() => leader.apply_change(seeding).await?,
        _ => {
            node.apply_standby_change(leader.term, seeding, |cluster_config| {
                cluster_config.fallback = fallback
            })
            .await?
        }
    }
    Ok(node.cluster_config().fallback.is_some())
}

/// Copies a backup that has been checked.
pub(super) async fn copy_backup(
    leader: StandbyLeader<'_>,
    source_id: u64,
    backup: &Database<File>,
    summary: &Summary,
    transfer: &TransferProgress,
) -> Result<(), ReplicationError> {
    let node = leader.node;
    let (local_revision, secret) = node
        .store()
        .with_state(|state| (state.revision(), token_secret_or_random(state)));
    // The leases, users and roles that a source passes on to its standby.
    let metadata = SharedMetadata::of(block_in_place(|| backup.metadata())?);
    let revision = summary.revision;
    let compacted = summary.compacted;

    let has_fallback = begin_seeding(leader, source_id, revision).await?;
    tracing::info!(
        revision,
        has_fallback,
        "copying a full backup of the source"
    );

    let auth = Some(metadata.auth(secret));
    if !has_fallback {
        // The users come first, so that the data are protected from the beginning.
        leader
            .apply_change(StandbyChange::Copy(Copied {
                auth: auth.clone(),
                ..Copied::default()
            }))
            .await?;
    }

    // Find the keys whose deletions the source has compacted since the last copied revision.
    let stale_keys = if local_revision + 1 < compacted {
        block_in_place(|| keys_missing_from_backup(node, backup, compacted))?
    } else {
        Vec::new()
    };
    // Skip the records that the standby has, but keep errors.
    let records = backup.records().filter(|record| match record {
        Ok((record_revision, _)) => record_revision.main > local_revision,
        Err(_) => true,
    });
    let mut records = interleave_deletions(records, stale_keys, local_revision + 1..compacted);
    // `Parts` groups the records into batches of whole revisions. `add` returns a full batch when
    // it gets the first record of the next revision.
    let mut parts = Parts::default();
    let mut authors = backup
        .authors()
        // The data is complete without its authors, so the copy continues.
        .flat_map(|group| {
            group.unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot copy the authors and times of some revisions");
                Vec::new()
            })
        })
        .peekable();

    loop {
        let batch: Vec<_> = block_in_place(|| {
            records
                .by_ref()
                .take(RECORDS_PER_BATCH)
                .collect::<Result<_, _>>()
        })?;
        // Count each batch as progress, so that a long copy does not time out.
        transfer.record_progress(1);
        if batch.is_empty() {
            break;
        }

        for (record_revision, record) in batch {
            let Some(records) = parts.add(record_revision, record) else {
                continue;
            };
            let part_revision = record_revision.main - 1;
            let authors = take_authors(&mut authors, local_revision, part_revision);
            let part = Copied {
                records,
                revision: part_revision,
                // A compaction would discard the fallback, and 0 compacts nothing.
                compacted: if has_fallback {
                    0
                } else {
                    compacted.min(part_revision)
                },
                ..Copied::default()
            };
            leader.apply_copy(part, &authors, compacted).await?;
        }
    }

    let last_part = Copied {
        records: parts.finish(),
        revision,
        compacted,
        leases: Some(metadata.leases()),
        auth,
    };
    leader
        .apply_copy(
            last_part,
            &take_authors(&mut authors, local_revision, revision),
            compacted,
        )
        .await
}

/// Consumes the authors up to `last_revision`, and returns those after `local_revision`.
fn take_authors(
    authors: &mut Peekable<impl Iterator<Item = Authorship>>,
    local_revision: i64,
    last_revision: i64,
) -> Vec<Authorship> {
    let consumed =
        std::iter::from_fn(|| authors.next_if(|author| author.revision <= last_revision));
    consumed
        .filter(|author| author.revision > local_revision)
        .collect()
}

/// A short hash that stands for a key, so that sets of keys need little memory.
fn key_digest(key: &[u8]) -> [u8; 16] {
    *blake3::hash(key)
        .as_bytes()
        .first_chunk()
        .expect("a hash has 32 bytes")
}

/// The standby's keys for which the backup has no record up to `last_revision`.
fn keys_missing_from_backup(
    node: &Node,
    backup: &Database<File>,
    last_revision: i64,
) -> Result<Vec<Bytes>, BackupError> {
    let key_count = node.store().keys();
    if key_count == 0 {
        return Ok(Vec::new());
    }

    let mut backup_keys = HashSet::new();
    for record in backup.records() {
        let (record_revision, record) = record?;
        if record_revision.main > last_revision {
            break;
        }
        backup_keys.insert(key_digest(record.key()));
    }

    let mut stale_keys = Vec::new();
    // `visit_sizes` visits a limited number of keys, and returns the key at which to continue.
    let mut next_key = Some(Bytes::new());
    while let Some(from) = next_key {
        next_key = node.store().with_state(|state| {
            state.visit_sizes(&from, KEYS_PER_SLICE, |key, _size| {
                if !backup_keys.contains(&key_digest(key)) {
                    stale_keys.push(Bytes::copy_from_slice(key));
                }
            })
        });
    }
    Ok(stale_keys)
}

/// Merges deletions of `keys` into the records. The deletions are spread evenly over `revisions`,
/// because a single revision with all of them could be too large.
fn interleave_deletions(
    records: impl Iterator<Item = Result<(Revision, Record), BackupError>>,
    keys: Vec<Bytes>,
    revisions: Range<i64>,
) -> impl Iterator<Item = Result<(Revision, Record), BackupError>> {
    // Use no more revisions than there are keys, and at least one.
    let revision_count = revisions.clone().take(keys.len()).count().max(1);
    let keys_per_revision = keys.len().div_ceil(revision_count);
    let deletion_revisions =
        revisions.flat_map(move |main| std::iter::repeat_n(main, keys_per_revision));
    let mut records = records.peekable();
    let mut deletions = keys.into_iter().zip(deletion_revisions).peekable();
    let mut previous_revision = Revision { main: 0, sub: 0 };

    // Merge both by revision. Within a revision, the deletions follow the records.
    std::iter::from_fn(move || {
        let next_deletion_revision = deletions.peek().map_or(i64::MAX, |(_, main)| *main);
        let earlier_record = records.next_if(|record| match record {
            Ok((record_revision, _)) => record_revision.main <= next_deletion_revision,
            Err(_) => true,
        });
        let next = earlier_record.or_else(|| {
            let (key, main) = deletions.next()?;
            let sub = if previous_revision.main == main {
                previous_revision.sub + 1
            } else {
                0
            };
            Some(Ok((Revision { main, sub }, Record::Delete { key })))
        })?;
        if let Ok((revision, _)) = &next {
            previous_revision = *revision;
        }
        Some(next)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn deletions_are_spread_between_the_records(
            record_revisions in prop::collection::btree_set((10..30_i64, 0..3_i64), 0..30),
            key_count in 0..50_usize,
            revision_count in 1..15_usize,
        ) {
            // The backup's records have the key "kept", and the added deletions the key "stale".
            let record = |(main, sub)| Ok((Revision { main, sub }, Record::Delete { key: "kept".into() }));
            let records = record_revisions.iter().copied().map(record);
            let deletion_range = 10..10 + revision_count as i64;

            let merged = interleave_deletions(records, vec!["stale".into(); key_count], deletion_range.clone());
            let merged: Vec<_> = merged.map(Result::unwrap).collect();

            // Revisions increase strictly, and no record or deletion is lost.
            prop_assert!(merged.is_sorted_by(|(a, _), (b, _)| a < b));
            let (deletions, backup_records): (Vec<_>, Vec<_>) = merged.into_iter().partition(|(_, record)| record.key() == "stale");
            prop_assert!(backup_records.iter().map(|(record_revision, _)| (record_revision.main, record_revision.sub)).eq(record_revisions));
            prop_assert_eq!(deletions.len(), key_count);

            // The deletions stay within their range, and are spread evenly.
            for group in deletions.chunk_by(|(a, _), (b, _)| a.main == b.main) {
                let (revision, _) = &group[0];
                prop_assert!(deletion_range.contains(&revision.main) && group.len() <= key_count.div_ceil(revision_count));
            }
        }
    }
}
