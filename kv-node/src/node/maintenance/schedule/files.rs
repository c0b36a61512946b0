//! The files of one lineage in the directory for scheduled backups.
//!
//! A backup file does not reveal its lineage. Its contents may be encrypted, and its name contains
//! only the cluster ID, which stays the same if the cluster is recreated with empty disks. So each
//! lineage keeps an index of the backups that it has saved, and counts, replaces and deletes only
//! those. A file that is not in the index is never touched: it may be the last copy of other data.
//!
//! `private` creates files that other users of the machine cannot read.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::SystemTime,
};

use kv_backup::{Hash, LogEnd};
use kv_process::{durable, private};
use serde::{Deserialize, Serialize};

const FINGERPRINT_BYTES: usize = 32;

/// The point in the cluster's history at which a backup was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BackupPoint {
    pub revision: i64,
    /// When that revision was written, if known. A cluster whose disks were rolled back can reach
    /// the same revision again, at another time.
    pub unix_ms: Option<u64>,
    /// The last log entry that the backup contains, which shows a rollback even after the revision
    /// has been compacted. `None` if it is unknown, or if release 0.1.4 saved the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_end: Option<LogEnd>,
}

/// A backup in the index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IndexEntry {
    pub name: String,
    pub point: BackupPoint,
    /// See [`fingerprint`].
    fingerprint: String,
    /// Whether `--backup-command` has succeeded for it.
    pub is_passed_on: bool,
    /// When it was saved, if the mount refused to record that as the file's time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    saved_at: Option<SystemTime>,
}

/// The latest backup.
pub(super) struct SavedBackup {
    pub entry: IndexEntry,
    pub saved_at: SystemTime,
}

/// The backup directory, and the IDs that determine the names of this member's files in it.
#[derive(Clone)]
pub(super) struct BackupDir {
    pub dir: PathBuf,
    pub cluster_id: u64,
    pub lineage_id: u64,
    pub member_id: u64,
    pub is_encrypted: bool,
}

impl BackupDir {
    fn file_name_prefix(&self) -> String {
        format!("quorate-{:x}-", self.cluster_id)
    }

    /// The temporary file for the backup that this member is writing.
    pub(super) fn partial_path(&self) -> PathBuf {
        let name = format!(
            "{}{:x}-{:x}.part",
            self.file_name_prefix(),
            self.member_id,
            self.lineage_id
        );
        self.dir.join(name)
    }

    /// The path of the index. The file is hidden, so that scripts which look for backups skip it.
    fn index_path(&self) -> PathBuf {
        self.dir.join(format!(
            ".{}{:x}.json",
            self.file_name_prefix(),
            self.lineage_id
        ))
    }

    /// The backups in the index whose files are unchanged. Never creates the directory: if it is
    /// missing, its file system is probably not mounted.
    pub(super) fn indexed_backups(&self) -> io::Result<Vec<IndexEntry>> {
        // Fail if the directory is unreadable. The reads below would treat it as empty.
        fs::read_dir(&self.dir)?;
        let json = none_if_unavailable(fs::read(self.index_path()))?;
        let listed = json.map_or(Ok(Vec::new()), |json| parse_index(&json));
        let listed = listed.unwrap_or_else(|error| {
            tracing::warn!(%error, index = %self.index_path().display(), "the backup index is damaged, so the backups that it lists are never deleted");
            Vec::new()
        });

        let mut entries = Vec::new();
        for entry in listed {
            let is_backup =
                entry.name.starts_with(&self.file_name_prefix()) && !entry.name.contains('/');
            if !is_backup {
                continue;
            }
            let actual = none_if_unavailable(fingerprint(&self.dir.join(&entry.name)))?;
            if actual.as_ref() == Some(&entry.fingerprint) {
                entries.push(entry);
            }
        }
        Ok(entries)
    }

    /// Changes the index durably.
    fn update_index(&self, change: impl FnOnce(&mut Vec<IndexEntry>)) -> io::Result<()> {
        let mut entries = self.indexed_backups()?;
        change(&mut entries);
        private::replace(&self.index_path(), &serde_json::to_vec_pretty(&entries)?)
    }

    /// Takes backups out of the index, so that they are never deleted or replaced.
    pub(super) fn preserve(&self, entries: &[IndexEntry]) -> io::Result<()> {
        self.update_index(|index| {
            index.retain(|indexed| {
                entries
                    .iter()
                    .all(|entry| entry.fingerprint != indexed.fingerprint)
            })
        })
    }

    pub(super) fn mark_command_succeeded(&self, entry: &IndexEntry) -> io::Result<()> {
        self.update_index(|index| {
            index
                .iter_mut()
                .filter(|indexed| *indexed == entry)
                .for_each(|indexed| indexed.is_passed_on = true)
        })
    }

    /// Deletes all backups in the index but the `keep_count` latest ones, and returns the latest.
    /// Returns `None` if there is no backup, or if all have a time in the future.
    pub(super) fn rotate(&self, keep_count: usize) -> io::Result<Option<SavedBackup>> {
        let now = SystemTime::now();
        let mut oldest_first = Vec::new();
        for entry in self.indexed_backups()? {
            let modified = fs::metadata(self.dir.join(&entry.name))?.modified()?;
            let saved_at = entry.saved_at.unwrap_or(modified);
            // If the clock was set back, files from the future get `None`, and sort as the oldest.
            let valid_saved_at = (saved_at <= now).then_some(saved_at);
            oldest_first.push((valid_saved_at, entry));
        }
        oldest_first.sort_by_key(|(saved_at, entry)| (*saved_at, entry.point.revision));

        let delete_count = oldest_first.len().saturating_sub(keep_count);
        for (_, old) in &oldest_first[..delete_count] {
            // Sync the directory before deleting: the node may have stopped before the name of the
            // newest backup was durable.
            durable::sync_dir(&self.dir)?;
            fs::remove_file(self.dir.join(&old.name))?;
        }

        Ok(oldest_first.pop().and_then(|(saved_at, entry)| {
            Some(SavedBackup {
                saved_at: saved_at?,
                entry,
            })
        }))
    }

    /// Creates the file for the next backup.
    pub(super) fn create_partial_backup(&self) -> io::Result<File> {
        let partial = private::create(&self.partial_path())?;
        if !self.is_encrypted && private::is_exposed(&partial) {
            tracing::warn!(
                "other users may be able to read the backups, because --backup-dir has fixed permissions"
            );
        }
        Ok(partial)
    }

    /// Removes the temporary file, which remains if a node stops while it saves a backup.
    pub(super) fn remove_partial_backup(&self) {
        let legacy_name = format!("{}{:x}.part", self.file_name_prefix(), self.member_id);
        for partial in [self.partial_path(), self.dir.join(legacy_name)] {
            let _ = fs::remove_file(partial);
        }
    }

    /// Adds a complete backup to the index, and renames it to its final name.
    pub(super) fn commit_partial_backup(&self, point: BackupPoint) -> io::Result<()> {
        // Set the file's time from this node's clock, because that of a file server can differ.
        let partial = File::options().write(true).open(self.partial_path())?;
        let now = SystemTime::now();
        let set_time_result = partial.set_modified(now);
        let saved_at = set_time_result.is_err().then_some(now);
        // Some mounts do not allow setting a file's time, which is not an error.
        private::ignore_metadata_change_denied(set_time_result)?;

        let entry = IndexEntry {
            name: self.choose_name(point)?,
            point,
            fingerprint: fingerprint(&self.partial_path())?,
            is_passed_on: false,
            saved_at,
        };
        let file = self.dir.join(&entry.name);

        // Update the index before the rename, so that a crash leaves no backup unlisted. An entry
        // without its file has no effect.
        self.update_index(|index| {
            index.retain(|indexed| indexed.fingerprint != entry.fingerprint);
            index.push(entry);
        })?;
        durable::rename(&self.partial_path(), &file)
    }

    /// Returns a file name for the revision that is free, or that belongs to a backup in the index.
    /// Such a backup may be replaced, because nothing was written since it was saved.
    fn choose_name(&self, point: BackupPoint) -> io::Result<String> {
        let entries = self.indexed_backups()?;
        let extension = if self.is_encrypted { "db.age" } else { "db" };
        let stem = format!("{}{:012}", self.file_name_prefix(), point.revision);

        let mut name = format!("{stem}.{extension}");
        let mut number = 1;
        let is_indexed = |name: &str| entries.iter().any(|entry| entry.name == name);
        while self.dir.join(&name).try_exists()? && !is_indexed(&name) {
            number += 1;
            name = format!("{stem}_{number}.{extension}");
        }
        Ok(name)
    }
}

/// An editor may have saved the index with a byte order mark, or as UTF-16.
fn parse_index(json: &[u8]) -> io::Result<Vec<IndexEntry>> {
    Ok(serde_json::from_str(&kv_input::decode(json)?)?)
}

/// The last bytes of a file, which identify a backup. An unencrypted backup ends with its hash, and
/// an encrypted one with an authentication tag.
fn fingerprint(path: &Path) -> io::Result<String> {
    let file = File::open(path)?;
    let mut tail = [0; FINGERPRINT_BYTES];
    let start = file
        .metadata()?
        .len()
        .saturating_sub(FINGERPRINT_BYTES as u64);
    file.read_exact_at(&mut tail, start)?;
    // `Hash` is used only to format the bytes.
    Ok(Hash(tail).to_string())
}

/// `None` for a file that is missing, too short, or belongs to another user.
fn none_if_unavailable<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    use io::ErrorKind::{NotFound, PermissionDenied, UnexpectedEof};
    match read {
        Err(error) if matches!(error.kind(), NotFound | PermissionDenied | UnexpectedEof) => {
            Ok(None)
        }
        read => read.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const KEEP_COUNT: usize = 1;

    fn backup_dir_for_lineage(dir: &Path, lineage_id: u64) -> BackupDir {
        BackupDir {
            dir: dir.to_owned(),
            cluster_id: 0xc1,
            lineage_id,
            member_id: 7,
            is_encrypted: true,
        }
    }

    /// Saves a backup with this text, and deletes the older ones in the index. The text is padded,
    /// because a fingerprint needs 32 bytes.
    fn save_and_rotate(backup_dir: &BackupDir, revision: i64, text: &str) {
        write!(backup_dir.create_partial_backup().unwrap(), "{text:>40}").unwrap();
        backup_dir
            .commit_partial_backup(BackupPoint {
                revision,
                unix_ms: None,
                log_end: None,
            })
            .unwrap();
        backup_dir.rotate(KEEP_COUNT).unwrap();
    }

    /// The name and the text of each backup.
    fn list_backups(dir: &Path) -> Vec<String> {
        let names = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut backups: Vec<String> = names
            .filter(|name| !name.starts_with('.'))
            .map(|name| {
                let text = fs::read_to_string(dir.join(&name)).unwrap();
                format!("{name} {}", text.trim())
            })
            .collect();
        backups.sort();
        backups
    }

    #[test]
    fn files_of_other_lineages_and_earlier_releases_are_not_counted_replaced_or_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        // Two files for revision 5 exist already: one without an index, and one of lineage 1.
        fs::write(
            dir.join("quorate-c1-000000000005.db.age"),
            "earlier release",
        )
        .unwrap();
        save_and_rotate(&backup_dir_for_lineage(dir, 1), 5, "lost");

        // Lineage 2 sees neither. It deletes or replaces only the backups that it saves itself.
        let backup_dir = backup_dir_for_lineage(dir, 2);
        assert!(backup_dir.rotate(KEEP_COUNT).unwrap().is_none());
        for (revision, text) in [(4, "rotated"), (5, "replaced"), (5, "latest")] {
            save_and_rotate(&backup_dir, revision, text);
        }

        assert_eq!(
            list_backups(dir),
            [
                "quorate-c1-000000000005.db.age earlier release",
                "quorate-c1-000000000005_2.db.age lost",
                "quorate-c1-000000000005_3.db.age latest",
            ]
        );
    }

    #[test]
    fn an_index_may_begin_with_a_byte_order_mark() {
        let dir = tempfile::tempdir().unwrap();
        let backup_dir = backup_dir_for_lineage(dir.path(), 1);
        save_and_rotate(&backup_dir, 1, "listed");

        let json = fs::read_to_string(backup_dir.index_path()).unwrap();
        fs::write(backup_dir.index_path(), format!("\u{feff}{json}")).unwrap();
        assert_eq!(backup_dir.indexed_backups().unwrap().len(), 1);
    }

    #[test]
    fn backup_is_kept_if_it_was_overwritten_or_its_index_is_corrupt() {
        let dir = tempfile::tempdir().unwrap();
        let backup_dir = backup_dir_for_lineage(dir.path(), 1);

        save_and_rotate(&backup_dir, 1, "overwritten");
        fs::write(
            backup_dir.dir.join("quorate-c1-000000000001.db.age"),
            format!("{:>40}", "foreign"),
        )
        .unwrap();

        save_and_rotate(&backup_dir, 2, "unlisted");
        fs::write(backup_dir.index_path(), "[{").unwrap();
        save_and_rotate(&backup_dir, 3, "latest");

        assert_eq!(
            list_backups(&backup_dir.dir),
            [
                "quorate-c1-000000000001.db.age foreign",
                "quorate-c1-000000000002.db.age unlisted",
                "quorate-c1-000000000003.db.age latest",
            ]
        );
    }
}
