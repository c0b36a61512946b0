//! The file with which an operator lets a waiting node bootstrap one cluster.
//!
//! `--bootstrap-expect` stays in a node's settings, so nodes that have lost their disks create a
//! cluster again, which is empty but looks healthy. This file is lost or moved together with the
//! data, and the node deletes it as soon as it belongs to a cluster.

use std::{
    fs::{self, File},
    io::{self, Read},
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

const FILE_NAME: &str = "bootstrap-expect";
/// The same as for `--bootstrap-expect`.
const FOUNDER_COUNTS: RangeInclusive<usize> = 1..=7;
/// Enough for a number with white space around it.
const BYTES_MAX: u64 = 64;

/// The file in a data directory, whether or not it exists.
pub(crate) struct BootstrapFile(PathBuf);

impl BootstrapFile {
    pub(crate) fn in_dir(data_dir: &Path) -> BootstrapFile {
        BootstrapFile(data_dir.join(FILE_NAME))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// The number of initial members; `None` if there is no file.
    pub(crate) fn read(&self) -> io::Result<Option<usize>> {
        let file = match File::open(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result?,
        };
        let mut text = String::new();
        file.take(BYTES_MAX + 1).read_to_string(&mut text)?;

        match text.trim().parse() {
            Ok(count) if FOUNDER_COUNTS.contains(&count) && text.len() as u64 <= BYTES_MAX => {
                Ok(Some(count))
            }
            _ => Err(io::Error::other("it must contain a number from 1 to 7")),
        }
    }

    /// Deletes the file, if it exists. A failure is only logged, because a member ignores the file.
    pub(crate) fn remove(&self) {
        if let Err(error) = fs::remove_file(&self.0)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot delete {}", self.0.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_small_number_is_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let file = BootstrapFile::in_dir(dir.path());
        assert_eq!(file.read().unwrap(), None);

        for text in ["", "0", "8", "three", "3 5", &format!("3{:99}5", "")] {
            fs::write(file.path(), text).unwrap();
            assert!(file.read().is_err(), "{text:?}");
        }

        fs::write(file.path(), "3\r\n").unwrap();
        assert_eq!(file.read().unwrap(), Some(3));
        file.remove();
        assert_eq!(file.read().unwrap(), None);
    }
}
