//! `revert --from`: reads keys from an archive or a backup.
//!
//! The keys are collected in a `Spool`, which moves their values to a temporary file once there are
//! many, and are then imported.

use std::path::Path;

use kv_backup::{Backup, etcd::Database};
use kv_client::{Client, When};
use kv_core::{KeySelector, Record};
use kv_process::{errln, plain::EscapeControls, words::count};

use super::{job::RewriteJob, spool::Spool};
use crate::{
    archive::{self, ReadFlags},
    exit::{Exit, Failure},
    snapshot,
};

/// The job that restores `keys` from the archive or backup at `location`, as they were at `to`.
/// Only a backup can be read without `to`, which then gives its last revision.
pub(super) async fn build_job(
    client: &Client,
    location: &str,
    read_flags: &ReadFlags,
    keys: KeySelector,
    to: Option<When>,
) -> Result<RewriteJob, Failure> {
    let path = Path::new(location);
    let mut spool = Spool::default();
    if path.is_dir() {
        let hint =
            "specify a file from `snapshot save`, or the URL of an archive, such as file:///PATH";
        return Err(Failure::usage(format!("{location} is a directory"), hint));
    }

    // This is `None` for the URL of an archive.
    let backup_file = snapshot::open_decoded_backup(path, read_flags).await?;
    let source_description = match (backup_file, to) {
        (Some(file), _) => {
            let revision =
                read_backup_into_spool(&open_database(file, path)?, path, &keys, to, &mut spool)?;
            format!("at revision {revision} of the backup")
        }
        (None, Some(to)) => {
            // An archive can hold several lineages, which are histories that have diverged, as
            // after a restore. Unless `--timeline` selects another, this cluster's lineage is read.
            let restored =
                archive::restore_from_cluster_lineage(client, location, read_flags, to).await?;
            for record in restored.records() {
                let (_revision, record) = record?;
                apply_record(&mut spool, &keys, &record)?;
            }
            let revision_and_time = &restored.reached;
            format!("at {revision_and_time} of the archive")
        }
        (None, None) => {
            return Err(Failure::usage(
                format!("there is no backup at {location}"),
                "for an archive, specify a revision or time with --to",
            ));
        }
    };

    errln!(
        "Read {} {}",
        count(spool.keys().len(), "key"),
        EscapeControls(source_description)
    );
    Ok(RewriteJob::Import {
        spool,
        // Selected keys that the source lacks are deleted.
        prune_selector: Some(keys),
        // Each key gets the lease that it had in the source, or none if it had none.
        restores_leases: true,
    })
}

fn open_database(file: std::fs::File, path: &Path) -> Result<Database<std::fs::File>, Failure> {
    match Backup::of_file(file).map_err(|error| snapshot::read_failure(path, error))? {
        Backup::Etcd(database) => Ok(database),
        Backup::Legacy(_) => Err(Failure::new(
            Exit::Other,
            format!(
                "{} has the format of release 0.1.0, which only a node can read",
                path.display()
            ),
            "nothing was changed; use `snapshot restore`, start a node on the result, and `export` the keys from there",
        )),
    }
}

/// Adds the selected keys to `spool` as they were at `to`, and returns the revision that was read.
/// The file is verified in the same pass, so `spool` must be discarded after an error.
fn read_backup_into_spool(
    database: &Database<std::fs::File>,
    path: &Path,
    keys: &KeySelector,
    to: Option<When>,
    spool: &mut Spool,
) -> Result<i64, Failure> {
    let target_revision = match to {
        Some(When::Revision(revision)) => Some(revision),
        Some(_) => {
            return Err(Failure::usage(
                "a backup can only be read at a revision, not at a time",
                "omit --to for the state in which it was saved",
            ));
        }
        None => None,
    };

    let progress = snapshot::byte_progress_bar("reading");
    let mut apply_result = Ok(());
    progress.set_length(path.metadata().map_or(0, |file| file.len()));
    let summary = database.check_each(|record_revision, record| {
        if let Record::Put(kv) = record {
            progress.inc((kv.key.len() + kv.value.len()) as u64);
        }
        if apply_result.is_ok()
            && target_revision.is_none_or(|target_revision| record_revision.main <= target_revision)
        {
            apply_result = apply_record(spool, keys, record);
        }
    });
    let summary = summary.map_err(|error| snapshot::read_failure(path, error))?;
    apply_result?;

    let revision = target_revision.unwrap_or(summary.revision);
    // A backup that was never compacted begins at revision 1.
    let oldest = summary.compacted.max(1);
    if !(oldest..=summary.revision).contains(&revision) {
        let message = format!(
            "{} has the revisions from {oldest} to {}",
            path.display(),
            summary.revision
        );
        return Err(Failure::new(
            Exit::Other,
            message,
            "nothing was changed; choose one of them, or omit --to for the last",
        ));
    }
    Ok(revision)
}

/// Applies a record, if its key is wanted.
fn apply_record(spool: &mut Spool, keys: &KeySelector, record: &Record) -> Result<(), Failure> {
    match record {
        _ if !keys.contains(record.key()) => {}
        Record::Delete { key } => spool.remove(key),
        Record::Put(kv) => {
            let inserted = spool.insert(&kv.key, &kv.value, kv.lease);
            inserted.map_err(|error| {
                Failure::new(
                    Exit::Other,
                    error.to_string(),
                    "nothing was changed; revert fewer keys, or free some space",
                )
            })?;
        }
    }
    Ok(())
}
