//! Marks the revisions that a rewrite has written.
//!
//! The mark follows the address of the author, as in `10.0.0.9;undo=1433;part_of=1500`. So it
//! reaches all members, backups, archives and standbys without a new format, and release 0.1.2
//! shows it as a part of the address.
//!
//! The parts of a large rewrite have the same `part_of`. A revision's author is the user and
//! address that wrote it.

use kv_core::{Author, Authorship, EndedLeases};
use kv_proto::history::Mark;
use kv_store::Store;

use super::{
    error::RewriteError,
    request::{Options, Rewrite},
};
use crate::api::web::problem::Problem;

/// The field of a mark that identifies a multi-part rewrite, by the revision before its first part.
const PART_OF: &str = "part_of";
/// For how many revisions the authors are read at a time.
const AUTHORS_PER_READ: usize = 256;

/// The mark to append to the author's address.
pub(super) fn address_suffix(rewrite: &Rewrite, options: &Options) -> String {
    let revision_suffix = match rewrite {
        Rewrite::Undo { revision, .. } | Rewrite::Revert { to: revision, .. } => {
            // When all parts of a rewrite are undone, the mark names the revision that the client
            // asked to undo, instead of that of each part.
            format!("={}", options.requested_undo_revision.unwrap_or(*revision))
        }
        Rewrite::Import { .. } => String::new(),
    };
    let part_of = options
        .part_of
        .map_or(String::new(), |revision| format!(";{PART_OF}={revision}"));
    format!(";{}{revision_suffix}{part_of}", rewrite.action())
}

/// Splits the stored address of an author into the network address and the mark, if any.
pub(in crate::api) fn split_address(stored: &str) -> (&str, Option<Mark>) {
    let (marked_address, _) = EndedLeases::split_address(stored);
    let mut fields = marked_address.split(';');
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
/// not a part. The address is left out, because it can depend on which node the client uses.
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

/// The revisions of two consecutive parts of a rewrite.
pub(in crate::api) struct NextParts {
    pub(in crate::api) first_revision: i64,
    /// `None` if `first_revision` is the last part.
    pub(in crate::api) second_revision: Option<i64>,
}

/// Finds the first two parts at or after `min_revision` of the multi-part rewrite that `revision`
/// belongs to. Any other revision counts as a rewrite with a single part.
pub(in crate::api) fn find_next_parts(
    store: &Store,
    revision: i64,
    min_revision: i64,
) -> Result<NextParts, Problem> {
    Ok(scan_authors_for_parts(store, revision, min_revision)?)
}

fn scan_authors_for_parts(
    store: &Store,
    revision: i64,
    min_revision: i64,
) -> Result<NextParts, RewriteError> {
    let limit = 1;
    let authorship = store.authors(revision..=revision, limit)?.pop();
    let Some(identity) = authorship.as_ref().and_then(multi_part_identity) else {
        return Ok(NextParts {
            first_revision: revision,
            second_revision: None,
        });
    };

    let (_, mark) = &identity;
    // `part_of` is a revision before the first part, so the search can begin after it.
    let scan_start = min_revision.max(mark.part_of.unwrap_or(0).saturating_add(1));
    let mut part_revisions = Vec::new();
    let mut next = scan_start;
    let newest = store.revision();
    while part_revisions.len() < 2 && next <= newest {
        let authors = store.authors(next..=newest, AUTHORS_PER_READ)?;
        next = authors.last().map_or(newest, |last| last.revision) + 1;
        part_revisions.extend(
            authors
                .iter()
                .filter(|entry| multi_part_identity(entry).as_ref() == Some(&identity))
                .map(|entry| entry.revision),
        );
    }

    // Check for compaction after the search, which silently misses compacted parts.
    let oldest = store.compacted();
    if oldest >= scan_start {
        return Err(RewriteError::Compacted { oldest });
    }

    Ok(NextParts {
        first_revision: part_revisions.first().copied().unwrap_or(revision),
        second_revision: part_revisions.get(1).copied(),
    })
}
