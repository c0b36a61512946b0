//! Replaces several files together, so that a full disk leaves no key beside another key's
//! certificate.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;

/// The paths whose new contents are written beside them. Dropping it discards those that are not
/// committed.
#[derive(Default)]
pub(super) struct Staged(Vec<PathBuf>);

impl Staged {
    pub(super) fn write(
        &mut self,
        path: &Path,
        contents: impl AsRef<[u8]>,
        mode: u32,
    ) -> anyhow::Result<()> {
        self.0.push(path.to_owned());
        let new = temporary(path);
        let write = || {
            // A file left behind by an interrupted run would keep its mode.
            let _ = fs::remove_file(&new);
            let mut file = File::options()
                .write(true)
                .create_new(true)
                .mode(mode)
                .open(&new)?;
            file.write_all(contents.as_ref())?;
            file.sync_all()
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }

    /// A server that reloads its files meanwhile keeps its old pair, because it rejects files that
    /// do not match.
    pub(super) fn commit(self) -> anyhow::Result<()> {
        self.0.iter().try_for_each(|path| {
            fs::rename(temporary(path), path)
                .with_context(|| format!("cannot write {}", path.display()))
        })
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        for path in &self.0 {
            // A committed file has no temporary one any more.
            let _ = fs::remove_file(temporary(path));
        }
    }
}

fn temporary(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    name.into()
}
