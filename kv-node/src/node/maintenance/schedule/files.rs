//! The files of one lineage in the directory for scheduled backups.
//!
//! The name of a backup contains the cluster ID, which a cluster that starts again with empty disks
//! has too. Its contents may be encrypted. So each lineage keeps an index of the backups that it
//! has saved, and counts, replaces and deletes only those. A file that is not in the index, for
//! whatever reason, is left alone: it may be the last copy of other data.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::SystemTime,
};

use kv_backup::{Hash, internals::LogEnd};
use kv_process::private;
use serde::{Deserialize, Serialize};

/// The revision of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Point {
    pub revision: i64,
    /// When that revision was written, if known. A cluster whose disks were put back can reach the
    /// same revision again, at another time.
    pub unix_ms: Option<u64>,
    /// Shows a rollback even after the revision has been compacted. Release 0.1.4 does not have
    /// this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_end: Option<LogEnd>,
}

/// A backup in the index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub name: String,
    pub point: Point,
    /// See [`fingerprint`].
    fingerprint: String,
    /// Whether `--backup-command` has succeeded for it.
    pub is_passed_on: bool,
    /// When it was saved, if the mount refused to record that as the file's time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    saved_at: Option<SystemTime>,
}

/// The latest backup.
pub(super) struct Saved {
    pub entry: Entry,
    pub at: SystemTime,
}

/// The directory, as one member of a lineage uses it.
#[derive(Clone)]
pub(super) struct Files {
    pub dir: PathBuf,
    pub cluster_id: u64,
    pub lineage_id: u64,
    pub member_id: u64,
    pub is_encrypted: bool,
}

impl Files {
    fn prefix(&self) -> String {
        format!("quorate-{:x}-", self.cluster_id)
    }

    /// The backup that this member is writing.
    pub(super) fn part(&self) -> PathBuf {
        let name = format!(
            "{}{:x}-{:x}.part",
            self.prefix(),
            self.member_id,
            self.lineage_id
        );
        self.dir.join(name)
    }

    /// The path of the index. The file is hidden, so that scripts which look for backups skip it.
    fn index(&self) -> PathBuf {
        self.dir
            .join(format!(".{}{:x}.json", self.prefix(), self.lineage_id))
    }

    /// The backups in the index whose files are unchanged. Never creates the directory: if it is
    /// missing, its file system is probably not mounted.
    pub(super) fn own(&self) -> io::Result<Vec<Entry>> {
        fs::read_dir(&self.dir)?;
        let json = unless_unavailable(fs::read(self.index()))?;
        let listed = json.map_or(Ok(Vec::new()), |json| parse_index(&json));
        let listed = listed.unwrap_or_else(|error| {
            tracing::warn!(%error, index = %self.index().display(), "the backup index is damaged, so the backups that it lists are never deleted");
            Vec::new()
        });
        let mut own = Vec::new();
        for entry in listed {
            let is_backup = entry.name.starts_with(&self.prefix()) && !entry.name.contains('/');
            if is_backup
                && unless_unavailable(fingerprint(&self.dir.join(&entry.name)))?.as_ref()
                    == Some(&entry.fingerprint)
            {
                own.push(entry);
            }
        }
        Ok(own)
    }

    /// Changes the index durably.
    fn update(&self, change: impl FnOnce(&mut Vec<Entry>)) -> io::Result<()> {
        let mut own = self.own()?;
        change(&mut own);
        private::replace(&self.index(), &serde_json::to_vec_pretty(&own)?)
    }

    /// Takes backups out of the index, so that they are never deleted or replaced.
    pub(super) fn preserve(&self, entries: &[Entry]) -> io::Result<()> {
        self.update(|own| {
            own.retain(|one| {
                entries
                    .iter()
                    .all(|entry| entry.fingerprint != one.fingerprint)
            })
        })
    }

    pub(super) fn mark_passed_on(&self, entry: &Entry) -> io::Result<()> {
        self.update(|own| {
            own.iter_mut()
                .filter(|one| *one == entry)
                .for_each(|one| one.is_passed_on = true)
        })
    }

    /// Deletes all backups in the index but the `kept` latest ones, and returns the latest.
    pub(super) fn rotate(&self, kept: usize) -> io::Result<Option<Saved>> {
        let now = SystemTime::now();
        let mut saved = Vec::new();
        for entry in self.own()? {
            let modified = fs::metadata(self.dir.join(&entry.name))?.modified()?;
            let at = entry.saved_at.unwrap_or(modified);
            // If the clock was set back, files from the future count as the oldest.
            saved.push(((at <= now).then_some(at), entry));
        }
        saved.sort_by_key(|(at, entry)| (*at, entry.point.revision));
        for (_, old) in &saved[..saved.len().saturating_sub(kept)] {
            // The node may have stopped before the name of the newest one was durable.
            File::open(&self.dir)?.sync_all()?;
            fs::remove_file(self.dir.join(&old.name))?;
        }
        Ok(saved
            .pop()
            .and_then(|(at, entry)| Some(Saved { at: at?, entry })))
    }

    /// Creates the file for the next backup.
    pub(super) fn begin(&self) -> io::Result<File> {
        let part = private::create(&self.part())?;
        if !self.is_encrypted && private::is_exposed(&part) {
            tracing::warn!(
                "other users may be able to read the backups, because --backup-dir has fixed permissions"
            );
        }
        Ok(part)
    }

    /// Removes what a node leaves behind if it stops while it saves a backup.
    pub(super) fn remove_part(&self) {
        let of_earlier_release = format!("{}{:x}.part", self.prefix(), self.member_id);
        for part in [self.part(), self.dir.join(of_earlier_release)] {
            let _ = fs::remove_file(part);
        }
    }

    /// Adds a complete backup to the index, and gives it its name.
    pub(super) fn finish(&self, point: Point) -> io::Result<()> {
        // The clock of a file server can differ from ours.
        let part = File::options().write(true).open(self.part())?;
        let now = SystemTime::now();
        let stamped = part.set_modified(now);
        let saved_at = stamped.is_err().then_some(now);
        private::ignore_refusal(stamped)?;

        let entry = Entry {
            name: self.name_for(point)?,
            point,
            fingerprint: fingerprint(&self.part())?,
            is_passed_on: false,
            saved_at,
        };
        let file = self.dir.join(&entry.name);
        // Update the index before the rename, so that a crash leaves no backup unlisted. An entry
        // without its file has no effect.
        self.update(|own| {
            own.retain(|one| one.fingerprint != entry.fingerprint);
            own.push(entry);
        })?;
        fs::rename(self.part(), file)?;
        File::open(&self.dir)?.sync_all()
    }

    /// A name that is free, or that of an own backup of the same revision: nothing was written
    /// since that one.
    fn name_for(&self, point: Point) -> io::Result<String> {
        let own = self.own()?;
        let extension = if self.is_encrypted { "db.age" } else { "db" };
        let stem = format!("{}{:012}", self.prefix(), point.revision);
        let mut name = format!("{stem}.{extension}");
        let mut number = 1;
        while self.dir.join(&name).try_exists()? && own.iter().all(|entry| entry.name != name) {
            number += 1;
            name = format!("{stem}_{number}.{extension}");
        }
        Ok(name)
    }
}

/// An editor may have saved the index with a byte order mark, or as UTF-16.
fn parse_index(json: &[u8]) -> io::Result<Vec<Entry>> {
    Ok(serde_json::from_str(&kv_input::decode(json)?)?)
}

/// The end of a file, which identifies a backup: it is the hash of a plain one, and contains the
/// authentication tag of an encrypted one.
fn fingerprint(path: &Path) -> io::Result<String> {
    let file = File::open(path)?;
    let mut end = Hash([0; 32]);
    let start = file.metadata()?.len().saturating_sub(end.0.len() as u64);
    file.read_exact_at(&mut end.0, start)?;
    Ok(end.to_string())
}

/// `None` for a file that is missing, too short, or belongs to another user.
fn unless_unavailable<T>(read: io::Result<T>) -> io::Result<Option<T>> {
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

    fn files(dir: &Path, lineage_id: u64) -> Files {
        Files {
            dir: dir.to_owned(),
            cluster_id: 0xc1,
            lineage_id,
            member_id: 7,
            is_encrypted: true,
        }
    }

    /// Saves a backup with this text, and keeps one.
    fn save(files: &Files, revision: i64, text: &str) {
        write!(files.begin().unwrap(), "{text:>40}").unwrap();
        files
            .finish(Point {
                revision,
                unix_ms: None,
                log_end: None,
            })
            .unwrap();
        files.rotate(1).unwrap();
    }

    /// The name and the text of each backup.
    fn backups(dir: &Path) -> Vec<String> {
        let names = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let describe = |name: String| {
            format!(
                "{name} {}",
                fs::read_to_string(dir.join(&name)).unwrap().trim()
            )
        };
        let mut backups: Vec<String> = names
            .filter(|name| !name.starts_with('.'))
            .map(describe)
            .collect();
        backups.sort();
        backups
    }

    #[test]
    fn files_of_other_lineages_and_earlier_releases_are_not_counted_replaced_or_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::write(
            dir.join("quorate-c1-000000000005.db.age"),
            "earlier release",
        )
        .unwrap();
        save(&files(dir, 1), 5, "lost");
        let own = files(dir, 2);
        assert!(own.rotate(1).unwrap().is_none());
        for (revision, text) in [(4, "rotated"), (5, "replaced"), (5, "latest")] {
            save(&own, revision, text);
        }
        assert_eq!(
            backups(dir),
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
        let own = files(dir.path(), 1);
        save(&own, 1, "listed");
        let json = fs::read_to_string(own.index()).unwrap();
        fs::write(own.index(), format!("\u{feff}{json}")).unwrap();
        assert_eq!(own.own().unwrap().len(), 1);
    }

    #[test]
    fn a_file_stays_if_it_was_replaced_or_its_index_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let own = files(dir.path(), 1);
        save(&own, 1, "overwritten");
        fs::write(
            own.dir.join("quorate-c1-000000000001.db.age"),
            format!("{:>40}", "foreign"),
        )
        .unwrap();
        save(&own, 2, "unlisted");
        fs::write(own.index(), "[{").unwrap();
        save(&own, 3, "latest");
        assert_eq!(
            backups(&own.dir),
            [
                "quorate-c1-000000000001.db.age foreign",
                "quorate-c1-000000000002.db.age unlisted",
                "quorate-c1-000000000003.db.age latest",
            ]
        );
    }
}
