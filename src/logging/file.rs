//! A log file, and its rotation with the settings and file names of etcd.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use jiff::{SignedDuration, Timestamp, civil::DateTime, tz::TimeZone};
use parking_lot::Mutex;
use serde::Deserialize;

/// The time in the name of a full file: `etcd.log` becomes `etcd-2006-01-02T15-04-05.000.log`.
const TIMESTAMP_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";
/// The size of a full file in MiB, unless another is given.
const DEFAULT_SIZE_MIB: u32 = 100;

/// `--log-rotation-config-json`. Zero means the default size, and no limit on old files.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Rotation {
    #[serde(rename = "maxsize")]
    size_max_mib: u32,
    #[serde(rename = "maxage")]
    age_max_days: u32,
    #[serde(rename = "maxbackups")]
    backups_max: usize,
    /// This setting and `compress` are not supported. They are only read to warn about them.
    localtime: bool,
    compress: bool,
}

impl Rotation {
    /// As in etcd, the case of names does not matter.
    pub(super) fn parse(json: &str, warnings: &mut Vec<String>) -> Rotation {
        let rotation = serde_json::from_str(&json.to_ascii_lowercase()).unwrap_or_else(|error| {
            warnings.push(format!("--log-rotation-config-json has no effect: {error}"));
            Rotation::default()
        });
        if rotation.compress || rotation.localtime {
            warnings.push(
                "--log-rotation-config-json: old files are not compressed, and their names are in UTC".into(),
            );
        }
        rotation
    }

    fn bytes_max(self) -> u64 {
        let size_mib = match self.size_max_mib {
            0 => DEFAULT_SIZE_MIB,
            size_mib => size_mib,
        };
        u64::from(size_mib) << 20
    }
}

/// A file that lines are appended to.
pub(super) struct LogFile {
    path: PathBuf,
    rotation: Option<Rotation>,
    file: Mutex<File>,
}

impl LogFile {
    pub(super) fn open(path: &Path, rotation: Option<Rotation>) -> io::Result<LogFile> {
        Ok(LogFile {
            path: std::path::absolute(path)?,
            rotation,
            file: Mutex::new(open_for_append(path)?),
        })
    }

    pub(super) fn append(&self, line: &[u8]) -> io::Result<()> {
        self.append_at(line, Timestamp::now())
    }

    fn append_at(&self, line: &[u8], now: Timestamp) -> io::Result<()> {
        let mut file = self.file.lock();
        let rotation_result = self.rotate_if_full(&mut file, line.len(), now);
        // If the rotation has failed, a file that is too large is better than a lost line.
        file.write_all(line).and(rotation_result)
    }

    /// Starts a new file if rotation is enabled and a line of this size no longer fits.
    fn rotate_if_full(&self, file: &mut File, line_bytes: usize, now: Timestamp) -> io::Result<()> {
        let Some(rotation) = self.rotation else {
            return Ok(());
        };
        let metadata = file.metadata()?;
        if metadata.len() + line_bytes as u64 <= rotation.bytes_max() {
            return Ok(());
        }

        let (prefix, suffix) = self.backup_prefix_and_suffix();
        let backup_name = format!("{prefix}{}{suffix}", now.strftime(TIMESTAMP_FORMAT));
        match fs::rename(&self.path, self.path.with_file_name(backup_name)) {
            // The file was deleted, or an earlier attempt could not create the new file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }

        *file = open_for_append(&self.path)?;
        // A running node creates files that only its user can read, but a collector may be another
        // user. Some mounts refuse to change modes, which is no error here.
        kv_process::private::ignore_metadata_change_denied(
            file.set_permissions(metadata.permissions()),
        )?;

        self.remove_old_backups(rotation, now)
    }

    /// What comes before and after the timestamp in the name of a rotated file.
    fn backup_prefix_and_suffix(&self) -> (String, String) {
        let stem = self.path.file_stem().unwrap_or_default().to_string_lossy();
        let extension = self
            .path
            .extension()
            .map(|extension| format!(".{}", extension.to_string_lossy()));
        (format!("{stem}-"), extension.unwrap_or_default())
    }

    /// When the file with this name was rotated, if it is a backup of this log.
    fn backup_time(&self, name: &OsStr) -> Option<Timestamp> {
        let (prefix, suffix) = self.backup_prefix_and_suffix();
        let timestamp = name
            .to_str()?
            .strip_prefix(&prefix)?
            .strip_suffix(&suffix)?;
        let time = DateTime::strptime(TIMESTAMP_FORMAT, timestamp).ok()?;
        TimeZone::UTC.to_timestamp(time).ok()
    }

    fn remove_old_backups(&self, rotation: Rotation, now: Timestamp) -> io::Result<()> {
        let entries = fs::read_dir(self.path.parent().unwrap_or(&self.path))?;
        let mut backups = Vec::new();
        for entry in entries.flatten() {
            if let Some(time) = self.backup_time(&entry.file_name()) {
                backups.push((time, entry.path()));
            }
        }
        backups.sort();

        for (newer_count, (time, path)) in backups.iter().rev().enumerate() {
            let is_surplus = rotation.backups_max > 0 && newer_count >= rotation.backups_max;
            let has_expired = rotation.age_max_days > 0
                && now - *time > SignedDuration::from_hours(24 * i64::from(rotation.age_max_days));
            if is_surplus || has_expired {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).open(path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Logs a line of 0.6 MiB on each of the first five days of 1970, and lists the resulting
    /// files.
    ///
    /// Each line repeats the digit of its day. Each name is followed by the first character of the
    /// file, which shows the day on which it was first written.
    fn files_after_five_days(config: &str) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.log");
        // An unrelated file with a similar name must not be removed.
        fs::write(dir.path().join("etcd-audit.log"), "x").unwrap();
        let mut warnings = Vec::new();
        let file = LogFile::open(&path, Some(Rotation::parse(config, &mut warnings))).unwrap();
        assert_eq!(warnings, [""; 0]);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();

        for day in 0..5 {
            let now = Timestamp::UNIX_EPOCH + SignedDuration::from_hours(24 * i64::from(day));
            file.append_at(&vec![b'1' + day; 600 << 10], now).unwrap();
        }
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o640);

        let mut files = Vec::new();
        for entry in fs::read_dir(dir.path()).unwrap() {
            let entry = entry.unwrap();
            let first_char = char::from(fs::read(entry.path()).unwrap()[0]);
            files.push(format!("{} {}", entry.file_name().display(), first_char));
        }
        files.sort();
        files
    }

    #[test]
    fn full_files_are_renamed_and_old_ones_removed() {
        let expected = [
            "etcd-1970-01-04T00-00-00.000.log 3",
            "etcd-1970-01-05T00-00-00.000.log 4",
            "etcd-audit.log x",
            "etcd.log 5",
        ];

        assert_eq!(
            files_after_five_days(r#"{"maxsize": 1, "maxbackups": 2}"#),
            expected
        );
        assert_eq!(
            files_after_five_days(r#"{"MaxSize": 1, "MaxAge": 1}"#),
            expected
        );
        assert_eq!(files_after_five_days(r#"{"maxsize": 1}"#).len(), 6);
        assert_eq!(
            files_after_five_days("{}"),
            ["etcd-audit.log x", "etcd.log 1"]
        );
    }
}
