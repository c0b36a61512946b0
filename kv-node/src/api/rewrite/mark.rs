//! Marks the revisions that a rewrite has written.
//!
//! The mark follows the address of the author, as in `10.0.0.9;undo=1433;part_of=1500`. So it
//! reaches all members, backups, archives and standbys without a new format, and release 0.1.2
//! shows it as a part of the address.
//!
//! A rewrite is an undo, a revert or an import. A large one takes several revisions, its parts,
//! which have the same `part_of`. A revision's author is the user and address that wrote it.

use kv_core::{Author, Authorship};
use kv_proto::history::Mark;
use kv_store::Store;

use super::{
    error::RewriteError,
    request::{Options, Rewrite},
};
use crate::api::web::problem::Problem;

const PART_OF: &str = "part_of";
/// Authors that are read at a time.
const AUTHORS_PER_READ: usize = 256;

/// The mark to append to the author's address.
pub(super) fn address_suffix(rewrite: &Rewrite, options: &Options) -> String {
    let revision = match rewrite {
        Rewrite::Undo { revision, .. } | Rewrite::Revert { to: revision, .. } => {
            format!("={}", options.undone_revision.unwrap_or(*revision))
        }
        Rewrite::Import { .. } => String::new(),
    };
    let part_of = options
        .part_of
        .map_or(String::new(), |revision| format!(";{PART_OF}={revision}"));
    format!(";{}{revision}{part_of}", rewrite.action())
}

/// The address of an author, and its mark.
pub(in crate::api) fn split_address(stored: &str) -> (&str, Option<Mark>) {
    let mut fields = stored.split(';');
    let address = fields.next().unwrap_or_default();
    let mut fields = fields.map(|field| field.split_once('=').unwrap_or((field, "")));

    let mark = fields.next().map(|(action, revision)| {
        let mut mark = Mark::default();
        mark.action = action.to_owned();
        mark.revision = revision.parse().ok();
        mark.part_of = fields
            .find(|(name, _)| *name == PART_OF)
            .and_then(|(_, revision)| revision.parse().ok());
        mark
    });
    (address, mark)
}

/// What all parts of one rewrite have in common: the user and the mark. `None` if the revision is
/// not a part. The address is left out, because a client can reach each node in another way.
fn multi_part_identity(authorship: &Authorship) -> Option<(&str, Mark)> {
    let Author::Client { user, address } = &authorship.author else {
        return None;
    };
    let (_, mark) = split_address(address);
    let mark = mark.filter(|mark| mark.part_of.is_some())?;
    Some((user, mark))
}

/// The mark of a revision.
pub(super) fn read(store: &Store, revision: i64) -> Result<Option<Mark>, RewriteError> {
    let limit = 1;
    let authorship = store.authors(revision..=revision, limit)?.pop();
    match authorship.map(|authorship| authorship.author) {
        Some(Author::Client { address, .. }) => Ok(split_address(&address).1),
        _ => Ok(None),
    }
}

/// Finds the revisions of the multi-part rewrite that `revision` belongs to. Returns the first one
/// from `from` on, and the one after it. An ordinary revision is its own only part.
pub(in crate::api) fn next_parts(
    store: &Store,
    revision: i64,
    from: i64,
) -> Result<(i64, Option<i64>), Problem> {
    Ok(find_parts(store, revision, from)?)
}

fn find_parts(store: &Store, revision: i64, from: i64) -> Result<(i64, Option<i64>), RewriteError> {
    let limit = 1;
    let authorship = store.authors(revision..=revision, limit)?.pop();
    let Some(identity) = authorship.as_ref().and_then(multi_part_identity) else {
        return Ok((revision, None));
    };

    let (_, mark) = &identity;
    // `part_of` is a revision before the first part, so the search can begin after it.
    let first = from.max(mark.part_of.unwrap_or(0).saturating_add(1));
    let mut found = Vec::new();
    let mut next = first;
    let newest = store.revision();
    while found.len() < 2 && next <= newest {
        let authors = store.authors(next..=newest, AUTHORS_PER_READ)?;
        next = authors.last().map_or(newest, |last| last.revision) + 1;
        found.extend(
            authors
                .iter()
                .filter(|entry| multi_part_identity(entry).as_ref() == Some(&identity))
                .map(|entry| entry.revision),
        );
    }

    // Check for compaction after the search, which silently misses compacted parts.
    let oldest = store.compacted();
    if oldest >= first {
        return Err(RewriteError::Compacted { oldest });
    }

    let first_part = found.first().copied().unwrap_or(revision);
    Ok((first_part, found.get(1).copied()))
}
