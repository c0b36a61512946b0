//! Decides whether a backup makes an older one unnecessary.

use std::fs::File;

use kv_core::internals::Evidence;

use crate::{
    error::BackupError,
    etcd::{Database, origin::Origin},
};

/// Whether `newer` is complete, and its cluster had all the writes in `older`. Each comes with its
/// revision, and must have been checked.
///
/// # Errors
/// If one of them cannot be read.
pub fn supersedes(
    (newer, newer_revision): (&Database<File>, i64),
    (older, older_revision): (&Database<File>, i64),
) -> Result<bool, BackupError> {
    let new = Origin::of(newer)?;
    let old = Origin::of(older)?;
    if new.incomplete.is_some()
        || new.lineage_id != old.lineage_id
        || newer_revision < older_revision
    {
        return Ok(false);
    }

    let by_time = Evidence::from_timestamps(
        written_ms(newer, older_revision)?,
        written_ms(older, older_revision)?,
    );
    let Some((terms, end)) = new.terms.zip(old.terms.and_then(|terms| terms.end())) else {
        // Earlier releases record no terms. If their backups needed a proof, a cluster that
        // compacts would keep all of them.
        return Ok(by_time != Evidence::Contradicts);
    };

    let evidence = [by_time, terms.evidence_of(end)];
    Ok(evidence.contains(&Evidence::Confirms) && !evidence.contains(&Evidence::Contradicts))
}

/// When a revision was written, if the backup records that.
fn written_ms(backup: &Database<File>, revision: i64) -> Result<Option<u64>, BackupError> {
    for group in backup.authors() {
        if let Some(author) = group?.iter().find(|author| author.revision >= revision) {
            return Ok((author.revision == revision).then_some(author.unix_ms));
        }
    }
    Ok(None)
}
