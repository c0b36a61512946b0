//! Copies a full backup into a standby: at its start, or after the source has compacted changes that it had not copied yet.
//!
//! Records that the standby has are skipped, as with `migrate`. A deletion that was compacted has left no record, so the standby deletes
//! those of its keys that the backup does not know. It is safe to interrupt this, and to continue with a later backup.

use std::{collections::HashSet, fs::File, iter::Peekable};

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
    let (mut records, mut parts) = (with_deletions(records, stale, compacted - 1), Parts::default());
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
            copy(
                Copied {
                    records,
                    ..Copied::default()
                },
                &authors,
            )
            .await?;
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

/// The records, with deletions of these keys after those of a revision.
fn with_deletions(
    records: impl Iterator<Item = Result<(Revision, Record), BackupError>>,
    keys: Vec<Bytes>,
    main: i64,
) -> impl Iterator<Item = Result<(Revision, Record), BackupError>> {
    let (mut records, mut keys, mut sub) = (records.peekable(), keys.into_iter(), 0);
    std::iter::from_fn(move || {
        if let Some(earlier) = records.next_if(|record| !matches!(record, Ok((at, _)) if at.main > main)) {
            sub = earlier
                .as_ref()
                .ok()
                .filter(|(at, _)| at.main == main)
                .map_or(0, |(at, _)| at.sub + 1);
            return Some(earlier);
        }
        let deletion = keys
            .next()
            .map(|key| Ok((Revision { main, sub }, Record::Delete { key })));
        sub += 1;
        deletion.or_else(|| records.next())
    })
}
