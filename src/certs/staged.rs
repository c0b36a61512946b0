//! Replaces several files together, so that a full disk cannot leave a certificate with a key that
//! does not match it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use kv_process::durable;

/// Files whose new contents wait in temporary files until `commit`. Dropping this value without a
/// commit deletes the temporary files.
#[derive(Default)]
pub(super) struct StagedFiles {
    destinations: Vec<PathBuf>,
}

impl StagedFiles {
    /// Writes the new contents of `path` to a temporary file with these permissions.
    pub(super) fn write(
        &mut self,
        path: &Path,
        contents: impl AsRef<[u8]>,
        mode: u32,
    ) -> anyhow::Result<()> {
        self.destinations.push(path.to_owned());
        write_synced(&temporary_path(path), contents.as_ref(), mode)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Takes over the files of `later`, which `commit` moves into place after these.
    pub(super) fn append(&mut self, mut later: StagedFiles) {
        self.destinations.append(&mut later.destinations);
    }

    /// Moves the temporary files into place, durably.
    ///
    /// A server that reloads its files meanwhile keeps its old certificate and key, because it
    /// rejects a pair that does not match.
    pub(super) fn commit(self) -> anyhow::Result<()> {
        for path in &self.destinations {
            fs::rename(temporary_path(path), path)
                .with_context(|| format!("cannot write {}", path.display()))?;
        }

        // Sync only after all renames, so that a mismatched pair exists as briefly as possible.
        let parents = self
            .destinations
            .iter()
            .map(|path| durable::parent_dir(path));
        for dir in BTreeSet::from_iter(parents) {
            durable::sync_dir_if_readable(dir)
                .with_context(|| format!("cannot write {}", dir.display()))?;
        }
        Ok(())
    }
}

impl Drop for StagedFiles {
    fn drop(&mut self) {
        for path in &self.destinations {
            // A committed file has no temporary one any more.
            let _ = fs::remove_file(temporary_path(path));
        }
    }
}

fn write_synced(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    // A file left behind by an interrupted run would keep its mode.
    let _ = fs::remove_file(path);

    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)?;
    file.write_all(contents)?;
    file.sync_all()
}

fn temporary_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    name.into()
}
