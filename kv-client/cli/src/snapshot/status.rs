//! `snapshot status`: checks a backup, and prints what it contains.

use std::fs::File;
use std::io::{BufReader, Seek};
use std::path::Path;

use indicatif::ProgressBar;
use kv_backup::{Backup, BackupError, BackupOrigin, legacy};
use kv_core::Record;
use kv_process::{errln, plain::escape_json_controls};
use serde_json::json;

use super::{byte_progress_bar, open_decoded_backup, read_failure};
use crate::{
    archive::ReadFlags,
    commands::CommandResult,
    exit::{Exit, Failure},
    fields::Fields,
    global::{Global, WriteOut},
    output::{new_table, print},
    text::format_size,
};

/// A backup that was checked, with the fields that `etcdutl snapshot status` shows.
#[derive(Debug)]
pub(super) struct CheckedBackup {
    /// The checksum that is printed, in hexadecimal.
    hash: String,
    pub(super) revision: i64,
    /// As in etcdutl, this counts all entries of an etcd database, not only the current keys.
    keys: u64,
    pub(super) bytes: u64,
    /// Whether the file contains a hash of its contents, so that damage is noticed.
    pub(super) has_hash: bool,
    /// Whether it has the format of release 0.1.
    pub(super) is_legacy: bool,
    auth_enabled: bool,
    /// Users whose passwords etcd cannot check.
    etcd_incompatible_users: Vec<String>,
    pub(super) origin: BackupOrigin,
}

pub(super) async fn run(global: &Global, file: &Path, identity: Option<&Path>) -> CommandResult {
    let read_flags = ReadFlags {
        identity: identity.map(Into::into),
        timeline: None,
    };
    let Some(decoded) = open_decoded_backup(file, &read_flags).await? else {
        return Err(Failure::new(
            Exit::Other,
            format!("there is no backup at {}", file.display()),
            "for an archive, use `archive list`",
        ));
    };
    let checked = check_backup(decoded, &byte_progress_bar("checking"))
        .map_err(|error| read_failure(file, error))?;

    if !checked.etcd_incompatible_users.is_empty() {
        let users = kv_process::plain::EscapeControls(checked.etcd_incompatible_users.join(", "));
        errln!("In etcd, these users would need a new password: {users}");
    }
    if checked.auth_enabled
        && checked
            .etcd_incompatible_users
            .iter()
            .any(|user| user == "root")
    {
        errln!(
            "etcd would lock out root. To return to etcd, run `quorate auth disable`, and save another backup."
        );
    }

    print_status(global, &checked)?;

    if checked.origin.incomplete.is_some() {
        return Err(Failure::new(
            Exit::Other,
            format!("{} is a partial backup", file.display()),
            "use a complete backup if there is one; `snapshot restore` also accepts this one",
        ));
    }
    Ok(Exit::Ok)
}

/// Verifies a backup by reading all of it, and returns its summary.
pub(super) fn check_backup(
    mut file: File,
    progress: &ProgressBar,
) -> Result<CheckedBackup, BackupError> {
    match Backup::of_file(file.try_clone()?)? {
        Backup::Etcd(database) => {
            progress.set_length(file.metadata()?.len());
            let summary = database.check_each(|_, record| {
                if let Record::Put(kv) = record {
                    progress.inc((kv.key.len() + kv.value.len()) as u64);
                }
            });
            progress.finish_and_clear();

            let summary = summary?;
            Ok(CheckedBackup {
                hash: format!("{:x}", summary.checksum),
                revision: summary.revision,
                keys: summary.entries,
                bytes: summary.bytes,
                has_hash: summary.has_hash,
                is_legacy: false,
                auth_enabled: summary.auth_enabled,
                etcd_incompatible_users: summary.not_for_etcd,
                origin: BackupOrigin::from_database(&database)?,
            })
        }
        Backup::Legacy(_) => {
            file.rewind()?;
            let (manifest, hash, bytes) = legacy::check(BufReader::new(file))?;
            Ok(CheckedBackup {
                hash: hash.to_string(),
                revision: manifest.revision,
                keys: manifest.keys,
                bytes,
                has_hash: true,
                is_legacy: true,
                // These two fields only lead to warnings about restoring the backup in etcd, which
                // cannot read this format at all.
                auth_enabled: false,
                etcd_incompatible_users: Vec::new(),
                origin: BackupOrigin::default(),
            })
        }
    }
}

pub(super) fn print_status(global: &Global, checked: &CheckedBackup) -> CommandResult {
    let CheckedBackup {
        hash,
        revision,
        keys,
        bytes,
        origin,
        ..
    } = checked;

    // etcdutl prints its 32-bit checksum as a number. The longer hash of a legacy backup stays
    // text.
    let hash_json = u32::from_str_radix(hash, 16).map_or(json!(hash), |hash| json!(hash));
    let lineage = origin.lineage_id.map(|id| format!("{id:x}"));

    match global.write_out.unwrap_or(WriteOut::Table) {
        WriteOut::Json => {
            let mut line = json!({ "hash": hash_json, "revision": revision, "totalKey": keys, "totalSize": bytes });
            if let Some(lineage) = lineage {
                line["lineage"] = json!(lineage);
            }
            if let Some(losses) = &origin.incomplete {
                line["incomplete"] = json!(losses);
            }
            print(escape_json_controls(&line.to_string()) + "\n")?;
        }
        WriteOut::Fields => {
            let fields = Fields::default()
                .unquoted("Hash", hash_json)
                .unquoted("Revision", revision)
                .unquoted("Keys", keys)
                .unquoted("Size", bytes);
            print(fields.render(crate::text::Notation::Text))?;
        }
        WriteOut::Simple | WriteOut::Protobuf => {
            print(format!(
                "{hash}, {revision}, {keys}, {}\n",
                format_size(*bytes)
            ))?;
        }
        WriteOut::Table => {
            let mut table = new_table(["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"]);
            table.add_row([
                hash.clone(),
                revision.to_string(),
                keys.to_string(),
                format_size(*bytes),
            ]);
            print(format!("{table}\n"))?;
            // The lineage goes to standard error, so that standard output is the same as etcdutl's.
            if let Some(lineage) = lineage {
                errln!("Lineage ID: {lineage}");
            }
        }
    }
    Ok(Exit::Ok)
}
