//! The disk of one node: a file system in a file, which can be filled up or frozen, so that every
//! write waits.
//!
//! The file system is mounted in the mount namespace of the sandbox (see [`crate::sandbox`]), and
//! disappears with it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use kv_process::errln;

use super::command::run;

/// Size of a disk. It must be enough for the log segments, the store, and the data of a run.
const SIZE: &str = "2G";

/// A mounted disk.
#[derive(Debug)]
pub(crate) struct Disk {
    /// The mount point.
    mounted_at: PathBuf,
}

impl Disk {
    /// Creates a disk in the file `at` + `.img`, and mounts it at `at`.
    pub(crate) fn mount(at: &Path) -> anyhow::Result<Disk> {
        std::fs::create_dir_all(at).with_context(|| format!("cannot create {}", at.display()))?;
        let image = at.with_extension("img");
        if image.exists() {
            std::fs::remove_file(&image)
                .with_context(|| format!("cannot remove {}", image.display()))?;
        }
        let image = image.display().to_string();
        let at_text = at.display().to_string();
        run(&["truncate", "-s", SIZE, &image])?;
        run(&[
            "mkfs.ext4",
            "-q",
            "-F",
            "-E",
            "lazy_itable_init=1,lazy_journal_init=1",
            &image,
        ])?;
        run(&["mount", "-o", "loop", &image, &at_text])?;
        Ok(Disk {
            mounted_at: at.to_owned(),
        })
    }

    /// Fills up the disk, or frees the space again.
    pub(crate) fn set_full(&self, full: bool) -> anyhow::Result<()> {
        let ballast = self.mounted_at.join("ballast");
        if !full {
            return match std::fs::remove_file(&ballast) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    Err(error).with_context(|| format!("cannot remove {}", ballast.display()))
                }
                _ => Ok(()),
            };
        }
        let file = std::fs::File::create(&ballast)
            .context("cannot create the file that fills the disk")?;
        let mut length = 0;
        // Allocates smaller and smaller pieces until no block is free.
        for piece in [64 << 20, 1 << 20, 64 << 10, 4 << 10] {
            while rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), length, piece)
                .is_ok()
            {
                length += piece;
            }
        }
        Ok(())
    }

    /// Blocks all writes for `time`. A separate process ends this, so that the disk does not stay
    /// frozen if this process is killed.
    pub(crate) async fn freeze(&self, time: Duration) -> anyhow::Result<()> {
        let script = "fsfreeze --freeze \"$1\" && sleep \"$2\"; fsfreeze --unfreeze \"$1\"";
        let status = tokio::process::Command::new("sh")
            .args(["-c", script, "freeze"])
            .arg(&self.mounted_at)
            .arg(time.as_secs_f64().to_string())
            .status()
            .await
            .context("cannot run sh")?;
        ensure!(
            status.success(),
            "cannot freeze {}",
            self.mounted_at.display()
        );
        Ok(())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // The end of the namespace also unmounts the disk, but this frees the space earlier. The
        // unmount is lazy because a process may still be exiting.
        if let Err(error) = run(&["umount", "--lazy", &self.mounted_at.display().to_string()]) {
            errln!("{error:#}");
        }
    }
}
