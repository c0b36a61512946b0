//! Decides whether a backup makes an older one unnecessary.
//!
//! A backup's *origin* describes the history that it was taken from: the Raft terms of the log, and
//! the lineage. `Evidence` says whether a comparison confirms or contradicts that two histories are
//! the same.

use std::fs::File;

use kv_core::Evidence;

use crate::{
    error::BackupError,
    etcd::{Database, origin::BackupOrigin},
};

/// Whether `newer` is complete, and its cluster had all the writes in `older`. Both must have
/// passed [`Database::check`], which also returns their revisions.
///
/// # Errors
/// If one of them cannot be read.
pub fn supersedes(
    newer: &Database<File>,
    newer_revision: i64,
    older: &Database<File>,
    older_revision: i64,
) -> Result<bool, BackupError> {
    let newer_origin = BackupOrigin::from_database(newer)?;
    let older_origin = BackupOrigin::from_database(older)?;
    if newer_origin.incomplete.is_some()
        || newer_origin.lineage_id != older_origin.lineage_id
        || newer_revision < older_revision
    {
        return Ok(false);
    }

    // If the cluster was rolled back and wrote that revision again, the two times differ.
    let time_evidence = Evidence::from_timestamps(
        write_time_ms(newer, older_revision)?,
        write_time_ms(older, older_revision)?,
    );
    let older_end = older_origin.terms.and_then(|terms| terms.end());
    let (Some(newer_terms), Some(older_end)) = (newer_origin.terms, older_end) else {
        // Earlier releases record no terms, and a compaction removes the times, so there may be no
        // proof. It is then enough that nothing contradicts, or such backups could never be
        // deleted.
        return Ok(time_evidence != Evidence::Contradicts);
    };

    let evidence = [time_evidence, newer_terms.check_contains(older_end)];
    Ok(evidence.contains(&Evidence::Confirms) && !evidence.contains(&Evidence::Contradicts))
}

/// When a revision was written, if the backup records that.
fn write_time_ms(backup: &Database<File>, revision: i64) -> Result<Option<u64>, BackupError> {
    // An author records who wrote one revision, and when. They are in order of revision.
    for group in backup.authors() {
        if let Some(author) = group?.iter().find(|author| author.revision >= revision) {
            return Ok((author.revision == revision).then_some(author.unix_ms));
        }
    }
    Ok(None)
}
