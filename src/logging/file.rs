//! A log file, and its rotation with the settings and file names of etcd.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    time::SystemTime,
};

use chrono::{DateTime, NaiveDateTime, TimeDelta, Utc};
use parking_lot::Mutex;
use serde::Deserialize;

/// The time in the name of a full file: `etcd.log` becomes `etcd-2006-01-02T15-04-05.000.log`.
const STAMP: &str = "%Y-%m-%dT%H-%M-%S%.3f";
/// The size of a full file in MiB, unless another is given.
const DEFAULT_MIB: u32 = 100;

/// `--log-rotation-config-json`. Zero means the default size, and no limit on old files.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Rotation {
    #[serde(rename = "maxsize")]
    mib: u32,
    #[serde(rename = "maxage")]
    days: u32,
    #[serde(rename = "maxbackups")]
    files: usize,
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
        u64::from(if self.mib == 0 { DEFAULT_MIB } else { self.mib }) << 20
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
            file: Mutex::new(open(path)?),
        })
    }

    pub(super) fn append(&self, line: &[u8]) -> io::Result<()> {
        self.append_at(line, SystemTime::now().into())
    }

    fn append_at(&self, line: &[u8], now: DateTime<Utc>) -> io::Result<()> {
        let mut file = self.file.lock();
        let rotated = self.rotation.map_or(Ok(()), |rotation| {
            let full = file.metadata()?;
            if full.len() + line.len() as u64 <= rotation.bytes_max() {
                return Ok(());
            }
            let (before, after) = self.name_around_stamp();
            match fs::rename(
                &self.path,
                self.path
                    .with_file_name(format!("{before}{}{after}", now.format(STAMP))),
            ) {
                // Somebody has removed it, or an earlier attempt could not create the new file.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                renamed => renamed?,
            }
            *file = open(&self.path)?;
            // A running node creates files that only its user can read, but a collector may be
            // another user.
            kv_process::private::ignore_refusal(file.set_permissions(full.permissions()))?;
            self.remove_old(rotation, now)
        });
        // If the rotation has failed, a file that is too large is better than a lost line.
        file.write_all(line).and(rotated)
    }

    fn name_around_stamp(&self) -> (String, String) {
        let stem = self.path.file_stem().unwrap_or_default().to_string_lossy();
        let extension = self
            .path
            .extension()
            .map(|extension| format!(".{}", extension.to_string_lossy()));
        (format!("{stem}-"), extension.unwrap_or_default())
    }

    fn remove_old(&self, rotation: Rotation, now: DateTime<Utc>) -> io::Result<()> {
        let (before, after) = self.name_around_stamp();
        let rotated = |entry: fs::DirEntry| {
            let name = entry.file_name();
            let stamp = name.to_str()?.strip_prefix(&before)?.strip_suffix(&after)?;
            Some((
                NaiveDateTime::parse_from_str(stamp, STAMP).ok()?.and_utc(),
                entry.path(),
            ))
        };
        let entries = fs::read_dir(self.path.parent().unwrap_or(&self.path))?;
        let mut old: Vec<_> = entries.flatten().filter_map(rotated).collect();
        old.sort();
        for (newer, (time, path)) in old.iter().rev().enumerate() {
            let is_surplus = rotation.files > 0 && newer >= rotation.files;
            let has_expired =
                rotation.days > 0 && now - time > TimeDelta::days(rotation.days.into());
            if is_surplus || has_expired {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

fn open(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).open(path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// The files after a line of 0.6 MiB on each of the first five days of 1970, with the day of
    /// their line.
    fn after_five_days(config: &str) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.log");
        fs::write(dir.path().join("etcd-audit.log"), "x").unwrap();
        let mut warnings = Vec::new();
        let file = LogFile::open(&path, Some(Rotation::parse(config, &mut warnings))).unwrap();
        assert_eq!(warnings, [""; 0]);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        for day in 0..5 {
            let now = DateTime::UNIX_EPOCH + TimeDelta::days(day.into());
            file.append_at(&vec![b'1' + day; 600 << 10], now).unwrap();
        }
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o640);
        let describe = |entry: io::Result<fs::DirEntry>| {
            let entry = entry.unwrap();
            format!(
                "{} {}",
                entry.file_name().display(),
                char::from(fs::read(entry.path()).unwrap()[0])
            )
        };
        let mut files: Vec<_> = fs::read_dir(dir.path()).unwrap().map(describe).collect();
        files.sort();
        files
    }

    #[test]
    fn full_files_are_renamed_and_old_ones_removed() {
        let kept = [
            "etcd-1970-01-04T00-00-00.000.log 3",
            "etcd-1970-01-05T00-00-00.000.log 4",
            "etcd-audit.log x",
            "etcd.log 5",
        ];
        assert_eq!(after_five_days(r#"{"maxsize": 1, "maxbackups": 2}"#), kept);
        assert_eq!(after_five_days(r#"{"MaxSize": 1, "MaxAge": 1}"#), kept);
        assert_eq!(after_five_days(r#"{"maxsize": 1}"#).len(), 6);
        assert_eq!(after_five_days("{}"), ["etcd-audit.log x", "etcd.log 1"]);
    }
}
