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

use super::{copy::Leader, error::ReplicationError, upstream::Transfer};
use crate::{node::Node, runtime::blocking::block_in_place};

/// Keys visited at a time, while the state is locked.
const KEYS_PER_SLICE: usize = 1024;
/// Records that are read at a time, between which other tasks run.
const RECORDS_PER_TURN: usize = 1024;

/// The secret for tokens that the standby has, or a new one.
pub(super) fn secret_of(state: &State) -> Secret {
    state
        .auth()
        .secret()
        .copied()
        .unwrap_or_else(|| Secret(rand::random()))
}

/// Compares the standby with what a backup still has of the same revisions. The copy skips those,
/// so each must be right.
pub(super) fn evidence(
    node: &Node,
    backup: &Database<File>,
    summary: &Summary,
) -> Result<Evidence, ReplicationError> {
    let store = node.store();
    let own = store.revision();
    if summary.revision < own {
        return Ok(Evidence::Inconclusive);
    }
    // The keys whose latest record so far is not what the standby has.
    let mut differing = HashSet::new();
    let mut has_match = false;
    for record in backup.records() {
        let (at, record) = record?;
        if at.main > own {
            break;
        }
        let key = digest(record.key());
        let is_same = has_last(node, at, &record)?;
        has_match |= is_same && matches!(record, Record::Put(_));
        if is_same {
            differing.remove(&key);
        } else {
            differing.insert(key);
        }
    }
    let has_lost_deletions = own + 1 < summary.compacted;
    let differs = !differing.is_empty()
        || (!has_lost_deletions
            && !unknown_keys(node, backup, summary.compacted.max(own))?.is_empty());
    Ok(match (differs, has_match) {
        (true, _) => Evidence::Contradicts,
        (false, true) => Evidence::Confirms,
        (false, false) => Evidence::Inconclusive,
    })
}

/// Whether a record is the last that the standby has of its key.
fn has_last(node: &Node, at: Revision, record: &Record) -> Result<bool, ReplicationError> {
    let store = node.store();
    let Record::Put(theirs) = record else {
        return Ok(store
            .with_state(|state| state.created(record.key()))
            .is_none());
    };
    let key = kv_core::Range {
        key: theirs.key.clone(),
        ..kv_core::Range::default()
    };
    Ok(
        store.with_state(|state| state.last_write(&theirs.key)) == Some(at.main)
            && store.range(&key)?.result.kvs.first() == Some(theirs),
    )
}

/// Makes the cluster a seeding standby. Returns whether it keeps its last complete state.
async fn begin(
    leader: Leader<'_>,
    of: u64,
    backup_revision: i64,
) -> Result<bool, ReplicationError> {
    let node = leader.node;
    let complete = (!node.store().with_state(State::is_unused)).then(|| node.store().revision());
    let fallback = if node.is_seeding() {
        node.cluster_config().fallback
    } else {
        complete
    };
    planted!("seeding-gives-up-old-state" => let fallback = None);
    let seeding = StandbyChange::redirect(
        Role::Seeding {
            of,
            backup_revision,
        }
        .to_source()
        .expect("it is a standby"),
    );
    match fallback {
        None if node.cluster_config().fallback.is_none() => leader.change(seeding).await?,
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
pub(super) async fn copy(
    leader: Leader<'_>,
    source_id: u64,
    backup: &Database<File>,
    summary: &Summary,
    transfer: &Transfer,
) -> Result<(), ReplicationError> {
    let node = leader.node;
    let (own, secret) = node
        .store()
        .with_state(|state| (state.revision(), secret_of(state)));
    let metadata = SharedMetadata::of(block_in_place(|| backup.metadata())?);
    let revision = summary.revision;
    let compacted = summary.compacted;
    let has_fallback = begin(leader, source_id, revision).await?;
    tracing::info!(
        revision,
        has_fallback,
        "copying a full backup of the source"
    );
    let auth = Some(metadata.auth(secret));
    if !has_fallback {
        // The users come first, so that the data are protected from the beginning.
        leader
            .change(StandbyChange::Copy(Copied {
                auth: auth.clone(),
                ..Copied::default()
            }))
            .await?;
    }
    let stale = if own + 1 < compacted {
        block_in_place(|| unknown_keys(node, backup, compacted))?
    } else {
        Vec::new()
    };
    let records = backup
        .records()
        .filter(|record| !matches!(record, Ok((at, _)) if at.main <= own));
    let mut records = with_deletions(records, stale, own + 1..compacted);
    let mut parts = Parts::default();
    let mut authors = backup
        .authors()
        .flat_map(|group| group.unwrap_or_default())
        .peekable();
    loop {
        let turn: Vec<_> = block_in_place(|| {
            records
                .by_ref()
                .take(RECORDS_PER_TURN)
                .collect::<Result<_, _>>()
        })?;
        transfer.add(1);
        if turn.is_empty() {
            break;
        }
        for (at, record) in turn {
            let Some(records) = parts.add(at, record) else {
                continue;
            };
            let authors = authors_through(&mut authors, own, at.main - 1);
            let part = Copied {
                records,
                revision: at.main - 1,
                compacted: if has_fallback {
                    0
                } else {
                    compacted.min(at.main - 1)
                },
                ..Copied::default()
            };
            leader.copy(part, &authors, compacted).await?;
        }
    }
    let rest = Copied {
        records: parts.finish(),
        revision,
        compacted,
        leases: Some(metadata.leases()),
        auth,
    };
    leader
        .copy(
            rest,
            &authors_through(&mut authors, own, revision),
            compacted,
        )
        .await
}

fn authors_through(
    authors: &mut Peekable<impl Iterator<Item = Authorship>>,
    known: i64,
    last: i64,
) -> Vec<Authorship> {
    let next = std::iter::from_fn(|| authors.next_if(|one| one.revision <= last));
    next.filter(|one| one.revision > known).collect()
}

fn digest(key: &[u8]) -> [u8; 16] {
    *blake3::hash(key)
        .as_bytes()
        .first_chunk()
        .expect("a hash has 32 bytes")
}

/// The keys of the standby of which a backup has no record up to a revision.
fn unknown_keys(
    node: &Node,
    backup: &Database<File>,
    through: i64,
) -> Result<Vec<Bytes>, BackupError> {
    if node.store().keys() == 0 {
        return Ok(Vec::new());
    }
    let mut known = HashSet::new();
    for record in backup
        .records()
        .take_while(|record| !matches!(record, Ok((at, _)) if at.main > through))
    {
        known.insert(digest(record?.1.key()));
    }
    let mut stale = Vec::new();
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        next = node.store().with_state(|state| {
            state.visit_sizes(&from, KEYS_PER_SLICE, |key, _| {
                stale.extend((!known.contains(&digest(key))).then(|| Bytes::copy_from_slice(key)));
            })
        });
    }
    Ok(stale)
}

/// The records, with deletions of these keys spread over these revisions. A single one could not
/// hold many.
fn with_deletions(
    records: impl Iterator<Item = Result<(Revision, Record), BackupError>>,
    keys: Vec<Bytes>,
    revisions: Range<i64>,
) -> impl Iterator<Item = Result<(Revision, Record), BackupError>> {
    let each = keys
        .len()
        .div_ceil(revisions.clone().take(keys.len()).count().max(1));
    let mains = revisions.flat_map(move |main| std::iter::repeat_n(main, each));
    let mut records = records.peekable();
    let mut deletions = keys.into_iter().zip(mains).peekable();
    let mut last = Revision { main: 0, sub: 0 };
    std::iter::from_fn(move || {
        let due = deletions.peek().map_or(i64::MAX, |(_, main)| *main);
        let earlier = records.next_if(|record| !matches!(record, Ok((at, _)) if at.main > due));
        let next = earlier.or_else(|| {
            let (key, main) = deletions.next()?;
            let sub = if last.main == main { last.sub + 1 } else { 0 };
            Some(Ok((Revision { main, sub }, Record::Delete { key })))
        })?;
        last = next.as_ref().map_or(last, |(at, _)| *at);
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
            places in prop::collection::btree_set((10..30_i64, 0..3_i64), 0..30),
            keys in 0..50_usize,
            revisions in 1..15_usize,
        ) {
            let record = |(main, sub)| Ok((Revision { main, sub }, Record::Delete { key: "kept".into() }));
            let records = places.iter().copied().map(record);
            let window = 10..10 + revisions as i64;
            let all = with_deletions(records, vec!["stale".into(); keys], window.clone());
            let all: Vec<_> = all.map(Result::unwrap).collect();
            prop_assert!(all.is_sorted_by(|a, b| a.0 < b.0));
            let (stale, kept): (Vec<_>, Vec<_>) = all.into_iter().partition(|(_, record)| record.key() == "stale");
            prop_assert!(kept.iter().map(|(at, _)| (at.main, at.sub)).eq(places));
            prop_assert_eq!(stale.len(), keys);
            for same in stale.chunk_by(|a, b| a.0.main == b.0.main) {
                prop_assert!(window.contains(&same[0].0.main) && same.len() <= keys.div_ceil(revisions));
            }
        }
    }
}
