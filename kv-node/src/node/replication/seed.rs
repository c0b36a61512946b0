//! Copies a full backup into a standby: at its start, or after the source has compacted changes
//! that it had not copied yet.
//!
//! Records that the standby has are skipped, as with `migrate`. A deletion that was compacted has
//! left no record, so the standby deletes those of its keys that the backup does not know. It is
//! safe to interrupt this, and to continue with a later backup.
//!
//! A standby that had a complete state keeps it until the last entry: it compacts nothing, and
//! changes no user. So if the source is lost meanwhile, a forced promotion can go back to that
//! state, see `takeover`.
//!
//! A standby is a cluster that replicates another one, its source. It is seeding during this copy,
//! and its fallback is the revision of the state that it keeps. A revision's author is the client
//! that wrote it.

use std::{collections::HashSet, fs::File, iter::Peekable, ops::Range};

use bytes::Bytes;
use kv_backup::{
    BackupError,
    etcd::{Database, Summary},
};
use kv_core::{
    Authorship, Copied, Parts, Record, Revision, Secret, SharedMetadata, StandbyChange, State,
    internals::{Evidence, Role},
};

use super::{copy::StandbyLeader, error::ReplicationError, upstream::TransferProgress};
use crate::{node::Node, runtime::blocking::block_in_place};

/// Keys visited at a time, while the state is locked.
const KEYS_PER_SLICE: usize = 1024;
/// Records that are read at a time, between which other tasks run.
const RECORDS_PER_BATCH: usize = 1024;

/// The secret for tokens that the standby has, or a new one.
pub(super) fn token_secret_or_random(state: &State) -> Secret {
    state
        .auth()
        .secret()
        .copied()
        .unwrap_or_else(|| Secret(rand::random()))
}

/// Compares the standby with the backup's records up to the standby's revision. `copy_backup` skips
/// those records, so the standby must already agree with them.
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
    let mut differing = HashSet::new();
    let mut has_match = false;
    for record in backup.records() {
        let (record_revision, record) = record?;
        if record_revision.main > local_revision {
            break;
        }

        let key = digest(record.key());
        let is_same = matches_latest_record(node, record_revision, &record)?;
        has_match |= is_same && matches!(record, Record::Put(_));
        if is_same {
            differing.remove(&key);
        } else {
            differing.insert(key);
        }
    }

    // If the source has compacted revisions that the standby lacks, they may have deleted keys
    // without leaving a record. Keys that are missing from the backup then prove nothing.
    let has_lost_deletions = local_revision + 1 < summary.compacted;
    let differs = !differing.is_empty()
        || (!has_lost_deletions
            && !keys_missing_from_backup(node, backup, summary.compacted.max(local_revision))?
                .is_empty());
    Ok(match (differs, has_match) {
        (true, _) => Evidence::Contradicts,
        (false, true) => Evidence::Confirms,
        (false, false) => Evidence::Inconclusive,
    })
}

/// Whether a record is the last that the standby has of its key.
fn matches_latest_record(
    node: &Node,
    record_revision: Revision,
    record: &Record,
) -> Result<bool, ReplicationError> {
    let store = node.store();
    let Record::Put(backup_kv) = record else {
        return Ok(store
            .with_state(|state| state.created(record.key()))
            .is_none());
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
            of: source_id,
            backup_revision: target_revision,
        }
        .to_source()
        .expect("it is a standby"),
    );
    // Change the configuration only if there is a fallback to store or to clear.
    match fallback {
        None if node.cluster_config().fallback.is_none() => leader.apply_change(seeding).await?,
        _ => {
            node.change_role(leader.term, seeding, |cluster_config| {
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
    let records = backup
        .records()
        .filter(|record| !matches!(record, Ok((record_revision, _)) if record_revision.main <= local_revision));
    let mut records = interleave_deletions(records, stale_keys, local_revision + 1..compacted);
    // Each part has whole revisions. `add` returns one when it is full.
    let mut parts = Parts::default();
    let mut authors = backup
        .authors()
        .flat_map(|group| group.unwrap_or_default())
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
            let authors = take_authors(&mut authors, local_revision, record_revision.main - 1);
            let part = Copied {
                records,
                revision: record_revision.main - 1,
                // A compaction would discard the fallback, and 0 compacts nothing.
                compacted: if has_fallback {
                    0
                } else {
                    compacted.min(record_revision.main - 1)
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
fn digest(key: &[u8]) -> [u8; 16] {
    *blake3::hash(key)
        .as_bytes()
        .first_chunk()
        .expect("a hash has 32 bytes")
}

/// The keys of the standby of which a backup has no record up to a revision.
fn keys_missing_from_backup(
    node: &Node,
    backup: &Database<File>,
    last_revision: i64,
) -> Result<Vec<Bytes>, BackupError> {
    if node.store().keys() == 0 {
        return Ok(Vec::new());
    }

    let mut backup_keys = HashSet::new();
    for record in backup
        .records()
        .take_while(|record| !matches!(record, Ok((record_revision, _)) if record_revision.main > last_revision))
    {
        backup_keys.insert(digest(record?.1.key()));
    }

    let mut stale_keys = Vec::new();
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        next = node.store().with_state(|state| {
            state.visit_sizes(&from, KEYS_PER_SLICE, |key, _| {
                if !backup_keys.contains(&digest(key)) {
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
    let revision_count = revisions.clone().take(keys.len()).count().max(1);
    let keys_per_revision = keys.len().div_ceil(revision_count);
    let deletion_revisions =
        revisions.flat_map(move |main| std::iter::repeat_n(main, keys_per_revision));
    let mut records = records.peekable();
    let mut deletions = keys.into_iter().zip(deletion_revisions).peekable();
    let mut last = Revision { main: 0, sub: 0 };

    // Merge both by revision. Within a revision, the deletions follow the records.
    std::iter::from_fn(move || {
        let next_deletion_revision = deletions.peek().map_or(i64::MAX, |(_, main)| *main);
        let earlier = records.next_if(|record| !matches!(record, Ok((record_revision, _)) if record_revision.main > next_deletion_revision));
        let next = earlier.or_else(|| {
            let (key, main) = deletions.next()?;
            let sub = if last.main == main { last.sub + 1 } else { 0 };
            Some(Ok((Revision { main, sub }, Record::Delete { key })))
        })?;
        if let Ok((revision, _)) = &next {
            last = *revision;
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
            keys in 0..50_usize,
            revisions in 1..15_usize,
        ) {
            let record = |(main, sub)| Ok((Revision { main, sub }, Record::Delete { key: "kept".into() }));
            let records = record_revisions.iter().copied().map(record);
            let window = 10..10 + revisions as i64;

            let all = interleave_deletions(records, vec!["stale".into(); keys], window.clone());
            let all: Vec<_> = all.map(Result::unwrap).collect();

            prop_assert!(all.is_sorted_by(|a, b| a.0 < b.0));
            let (stale_keys, kept): (Vec<_>, Vec<_>) = all.into_iter().partition(|(_, record)| record.key() == "stale");
            prop_assert!(kept.iter().map(|(record_revision, _)| (record_revision.main, record_revision.sub)).eq(record_revisions));
            prop_assert_eq!(stale_keys.len(), keys);
            for group in stale_keys.chunk_by(|a, b| a.0.main == b.0.main) {
                prop_assert!(window.contains(&group[0].0.main) && group.len() <= keys.div_ceil(revisions));
            }
        }
    }
}
