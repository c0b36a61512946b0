//! The file with which an operator lets a waiting node bootstrap one cluster.
//!
//! `--bootstrap-expect` stays in a node's settings, so nodes that have lost their disks create a
//! cluster again, which is empty but looks healthy. This file is lost or moved together with the
//! data, and the node deletes it as soon as it belongs to a cluster.

use std::{
    fs, io,
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

const FILE_NAME: &str = "bootstrap-expect";
/// The same as for `--bootstrap-expect`.
const FOUNDER_COUNTS: RangeInclusive<usize> = 1..=7;
/// Enough for a number with white space around it.
const BYTES_MAX: usize = 64;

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
        let text = match kv_input::read_text(&self.0, BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result?,
        };

        match kv_input::trim_and_unquote(&text).parse() {
            Ok(count) if FOUNDER_COUNTS.contains(&count) => Ok(Some(count)),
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

        // Windows PowerShell writes UTF-16.
        for saved in [&b"3\r\n"[..], b"\xef\xbb\xbf3", b"\xff\xfe3\0\r\0\n\0"] {
            fs::write(file.path(), saved).unwrap();
            assert_eq!(file.read().unwrap(), Some(3));
        }
        file.remove();
        assert_eq!(file.read().unwrap(), None);
    }
}
