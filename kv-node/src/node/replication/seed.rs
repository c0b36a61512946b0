//! Copies a full backup into a standby: at its start, or after the source has compacted changes that it had not copied yet.
//!
//! Records that the standby has are skipped, as with `migrate`. A deletion that was compacted has left no record, so the standby deletes
//! those of its keys that the backup does not know. It is safe to interrupt this, and to continue with a later backup.

use std::{collections::HashSet, fs::File, iter::Peekable, ops::Range};

use bytes::Bytes;
use kv_backup::{BackupError, etcd::Database};
use kv_core::{
    Authorship, Copied, ERA_REVISIONS, Parts, Record, Revision, Secret, SharedMetadata, Source,
    StandbyChange, State,
};

use super::CopyError;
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

pub(super) async fn copy(
    node: &Node,
    term: u64,
    source: Source,
    backup: &Database<File>,
) -> Result<(), CopyError> {
    let (own, secret) = node
        .store()
        .with_state(|state| (state.revision(), secret_of(state)));
    let (summary, metadata) =
        block_in_place(|| Ok::<_, BackupError>((backup.check()?, SharedMetadata::of(backup.metadata()?))))?;
    let (revision, compacted) = (summary.revision, summary.compacted);
    if own > State::FIRST_REVISION
        && revision / ERA_REVISIONS > own.max(source.backup_revision) / ERA_REVISIONS
    {
        // It was promoted by force, and may lack writes that this cluster has.
        return Err(CopyError::OtherHistory);
    }
    if revision <= own || !summary.has_hash {
        return Err(CopyError::Other(
            "the source has sent an outdated or incomplete backup".to_owned(),
        ));
    }
    tracing::info!(revision, "copying a full backup of the source");
    let copy = async |copied, authors: &[Authorship]| {
        node.change_standby(term, StandbyChange::Copy(copied), authors)
            .await
    };
    let seeding = Source {
        backup_revision: revision,
        ..source
    };
    node.change_standby(term, StandbyChange::redirect(seeding), &[])
        .await?;
    // The users come first, so that the data are protected from the beginning.
    let users = Copied {
        auth: Some(metadata.auth(secret)),
        ..Copied::default()
    };
    copy(users, &[]).await?;
    let stale = block_in_place(|| stale_keys(node, backup, compacted, own))?;
    let records = backup
        .records()
        .filter(|record| !matches!(record, Ok((at, _)) if at.main <= own));
    let (mut records, mut parts) = (
        with_deletions(records, stale, own + 1..compacted),
        Parts::default(),
    );
    let mut authors = backup
        .authors()
        .flat_map(|group| group.unwrap_or_default())
        .peekable();
    loop {
        let turn: Vec<_> =
            block_in_place(|| records.by_ref().take(RECORDS_PER_TURN).collect::<Result<_, _>>())?;
        if turn.is_empty() {
            break;
        }
        for (at, record) in turn {
            let Some(records) = parts.add(at, record) else {
                continue;
            };
            let authors = authors_through(&mut authors, own, at.main - 1);
            // Watches must not take what is left of compacted revisions for all of their events.
            let part = Copied {
                records,
                revision: at.main - 1,
                compacted: compacted.min(at.main - 1),
                ..Copied::default()
            };
            copy(part, &authors).await?;
        }
    }
    let rest = Copied {
        records: parts.finish(),
        revision,
        compacted,
        leases: Some(metadata.leases()),
        auth: None,
    };
    copy(rest, &authors_through(&mut authors, own, revision)).await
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
