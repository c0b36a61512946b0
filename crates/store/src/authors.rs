//! Stores when each revision was made, and its author: the user and the client address. Each group
//! of consecutive revisions has its own key in the engine.
//!
//! Release 0.1.1 ignores these keys, so they need no new format. They are not part of the totals
//! against which the store checks its contents, because that release could not keep those up to
//! date. Nothing depends on authors, so damaged groups are dropped instead of failing the store,
//! and the authors of their revisions are then unknown.

use std::ops::{Bound, RangeInclusive};

use bytes::Bytes;
use kv_core::Authorship;

use crate::{
    codec::{self, Damage, Key},
    engine::{Batch, Engine},
    error::StoreFault,
    walk,
};

/// Maximum number of groups that one call removes. A later call removes the rest.
const GROUPS_PER_REMOVAL_MAX: usize = 1024;

/// The key of the group of a revision.
fn group_key(revision: i64) -> Bytes {
    let group_number =
        revision.max(0).cast_unsigned() / Authorship::GROUP_REVISIONS.cast_unsigned();
    Key::Authors(group_number).to_bytes()
}

/// Verifies the checksum of a stored group, and decodes it.
fn decode_group(key: &[u8], value: &Bytes) -> Result<Vec<Authorship>, Damage> {
    Authorship::decode(&codec::unseal(key, value)?).ok_or(Damage("invalid authors"))
}

/// The group under a key; empty if there is none.
fn read_group(engine: &dyn Engine, key: &[u8]) -> Result<Vec<Authorship>, StoreFault> {
    match engine.get(key)? {
        Some(value) => Ok(decode_group(key, &value)?),
        None => Ok(Vec::new()),
    }
}

/// The group under a key; `None` if it is damaged.
fn read_intact_group(
    engine: &dyn Engine,
    key: &[u8],
) -> Result<Option<Vec<Authorship>>, StoreFault> {
    match read_group(engine, key) {
        Err(StoreFault::Damaged(reason)) => {
            tracing::warn!("the authors of some revisions are lost: {reason}");
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Writes a whole group, with a checksum.
pub(crate) fn put_group(group: &[Authorship], batch: &mut Batch) {
    if let Some(first) = group.first() {
        let key = group_key(first.revision);
        batch.put(key.clone(), codec::seal(&key, &Authorship::encode(group)));
    }
}

/// Adds authors of revisions that follow those in the engine.
pub(crate) fn append(
    engine: &dyn Engine,
    mut new_authors: Vec<Authorship>,
    batch: &mut Batch,
) -> Result<(), StoreFault> {
    let Some(first_revision) = new_authors.first().map(|author| author.revision) else {
        return Ok(());
    };

    let mut authors = read_intact_group(engine, &group_key(first_revision))?.unwrap_or_default();
    // The stored group is rewritten, and the new authors replace any from `first_revision` on.
    authors.retain(|author| author.revision < first_revision);
    authors.append(&mut new_authors);

    for group in authors.chunk_by(|a, b| a.group() == b.group()) {
        put_group(group, batch);
    }
    Ok(())
}

/// Removes groups that are entirely below the compacted revision.
pub(crate) fn remove_compacted(
    engine: &dyn Engine,
    compacted: i64,
    batch: &mut Batch,
) -> Result<(), StoreFault> {
    let from = group_key(0);
    let to = group_key(compacted);
    for pair in walk::scan_past_damage(engine, Bound::Included(from), to.clone())
        .take(GROUPS_PER_REMOVAL_MAX)
    {
        let (key, _) = pair?;
        // The scan includes the group of the compacted revision, which must stay.
        if key < to {
            batch.delete(key);
        }
    }
    Ok(())
}

/// Reads all groups, and removes the damaged ones.
pub(crate) fn drop_damaged(engine: &dyn Engine, batch: &mut Batch) -> Result<(), StoreFault> {
    let from = group_key(0);
    let to = group_key(i64::MAX);
    let mut keys = Vec::new();
    // Visits each key with the length of its value, without reading the value.
    engine.lengths(
        (Bound::Included(&from), Bound::Included(&to)),
        &mut |key, _| {
            keys.push(Bytes::copy_from_slice(key));
        },
    )?;

    for key in keys {
        if read_intact_group(engine, &key)?.is_none() {
            batch.delete(key);
        }
    }
    Ok(())
}

/// The authors of these revisions that are in the engine, group by group. No group is empty.
pub(crate) fn scan_groups(
    engine: &dyn Engine,
    revisions: RangeInclusive<i64>,
) -> impl Iterator<Item = Result<Vec<Authorship>, StoreFault>> + Send {
    let from = group_key(*revisions.start());
    let to = group_key(*revisions.end());
    let pairs = engine.scan((Bound::Included(&from), Bound::Included(&to)));

    let groups = pairs.map(move |pair| {
        let (key, value) = pair?;
        let mut group = decode_group(&key, &value)?;
        group.retain(|author| revisions.contains(&author.revision));
        Ok(group)
    });
    groups.filter(|group| !group.as_ref().is_ok_and(Vec::is_empty))
}
