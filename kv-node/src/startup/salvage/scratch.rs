//! A directory for temporary files.

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use kv_process::errln;

/// A temporary directory that only this user can read. It is removed on drop.
pub(crate) struct ScratchDir(PathBuf);

impl ScratchDir {
    pub(crate) fn create(parent: &Path) -> io::Result<ScratchDir> {
        let path = parent.join(format!("quorate-salvage-{:08x}", rand::random::<u32>()));
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(ScratchDir(path))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            errln!(
                "cannot remove the temporary files in {}: {error}",
                self.0.display()
            );
        }
    }
}
