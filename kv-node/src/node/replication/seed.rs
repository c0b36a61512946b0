//! Copies a full backup into a standby: at its start, or after the source has compacted changes that it had not copied yet.
//!
//! Records that the standby has are skipped, as with `migrate`. A deletion that was compacted has left no record, so the standby deletes
//! those of its keys that the backup does not know. It is safe to interrupt this, and to continue with a later backup.
//!
//! A standby that had a complete state keeps it until the last entry: it compacts nothing, and changes no user. So if the source is lost
//! meanwhile, a forced promotion can go back to that state, see `takeover`.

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

/// So many writes that a backup and the standby both have are compared.
const COMPARED_MAX: usize = 64;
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

/// Compares writes that the standby has with those of a backup at the same revisions.
pub(super) fn evidence(node: &Node, backup: &Database<File>) -> Result<Evidence, ReplicationError> {
    let (store, mut compared) = (node.store(), 0);
    let own = store.revision();
    for record in backup.records() {
        let (at, record) = record?;
        if at.main > own || compared == COMPARED_MAX {
            break;
        }
        let Record::Put(theirs) = record else { continue };
        if store.with_state(|state| state.last_write(&theirs.key)) == Some(at.main) {
            let key = kv_core::Range {
                key: theirs.key.clone(),
                ..kv_core::Range::default()
            };
            if store.range(&key)?.result.kvs != [theirs] {
                return Ok(Evidence::Contradicts);
            }
            compared += 1;
        }
    }
    Ok(if compared > 0 {
        Evidence::Confirms
    } else {
        Evidence::Lacking
    })
}

/// Makes the cluster a seeding standby. Returns whether it keeps its last complete state.
async fn begin(leader: Leader<'_>, of: u64, until: i64) -> Result<bool, ReplicationError> {
    let node = leader.node;
    let complete = (!node.store().with_state(State::is_unused)).then(|| node.store().revision());
    let fallback = if node.is_seeding() {
        node.charter().fallback
    } else {
        complete
    };
    planted!("seeding-gives-up-old-state" => let fallback = None);
    let seeding = StandbyChange::redirect(Role::Seeding { of, until }.source().expect("it is a standby"));
    match fallback {
        None if node.charter().fallback.is_none() => leader.change(seeding).await?,
        _ => {
            node.change_role(leader.term, seeding, |charter| charter.fallback = fallback)
                .await?
        }
    }
    Ok(node.charter().fallback.is_some())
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
    let (revision, compacted) = (summary.revision, summary.compacted);
    let has_fallback = begin(leader, source_id, revision).await?;
    tracing::info!(revision, has_fallback, "copying a full backup of the source");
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
    let stale = block_in_place(|| stale_keys(node, backup, compacted, own))?;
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
        let turn: Vec<_> =
            block_in_place(|| records.by_ref().take(RECORDS_PER_TURN).collect::<Result<_, _>>())?;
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
        .copy(rest, &authors_through(&mut authors, own, revision), compacted)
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

/// The keys of the standby that the source has deleted before its compacted revision.
fn stale_keys(
    node: &Node,
    backup: &Database<File>,
    compacted: i64,
    own: i64,
) -> Result<Vec<Bytes>, BackupError> {
    if own + 1 >= compacted || node.store().keys() == 0 {
        return Ok(Vec::new());
    }
    let short = |key: &[u8]| {
        *blake3::hash(key)
            .as_bytes()
            .first_chunk::<16>()
            .expect("a hash has 32 bytes")
    };
    let mut known = HashSet::new();
    for record in backup
        .records()
        .take_while(|record| !matches!(record, Ok((at, _)) if at.main > compacted))
    {
        known.insert(short(record?.1.key()));
    }
    let (mut stale, mut next) = (Vec::new(), Some(Bytes::new()));
    while let Some(from) = next {
        next = node.store().with_state(|state| {
            state.visit_sizes(&from, KEYS_PER_SLICE, |key, _| {
                stale.extend((!known.contains(&short(key))).then(|| Bytes::copy_from_slice(key)));
            })
        });
    }
    Ok(stale)
}

/// The records, with deletions of these keys spread over these revisions. A single one could not hold many.
fn with_deletions(
    records: impl Iterator<Item = Result<(Revision, Record), BackupError>>,
    keys: Vec<Bytes>,
    revisions: Range<i64>,
) -> impl Iterator<Item = Result<(Revision, Record), BackupError>> {
    let each = keys
        .len()
        .div_ceil(revisions.clone().take(keys.len()).count().max(1));
    let mains = revisions.flat_map(move |main| std::iter::repeat_n(main, each));
    let (mut records, mut deletions) = (records.peekable(), keys.into_iter().zip(mains).peekable());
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
            let (records, window) = (places.iter().copied().map(record), 10..10 + revisions as i64);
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
