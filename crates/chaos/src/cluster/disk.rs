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
const DISK_SIZE: &str = "2G";

/// A mounted disk.
#[derive(Debug)]
pub(crate) struct Disk {
    mount_point: PathBuf,
}

impl Disk {
    /// Creates a disk in the file `mount_point` + `.img`, and mounts it at `mount_point`.
    pub(crate) fn mount(mount_point: &Path) -> anyhow::Result<Disk> {
        std::fs::create_dir_all(mount_point)
            .with_context(|| format!("cannot create {}", mount_point.display()))?;
        let image = mount_point.with_extension("img");
        if image.exists() {
            std::fs::remove_file(&image)
                .with_context(|| format!("cannot remove {}", image.display()))?;
        }

        let image = image.display().to_string();
        let mount_path = mount_point.display().to_string();
        run(&["truncate", "-s", DISK_SIZE, &image])?;
        run(&[
            "mkfs.ext4",
            "-q",
            "-F",
            "-E",
            "lazy_itable_init=1,lazy_journal_init=1",
            &image,
        ])?;
        run(&["mount", "-o", "loop", &image, &mount_path])?;

        Ok(Disk {
            mount_point: mount_point.to_owned(),
        })
    }

    /// Fills up the disk, or frees the space again.
    pub(crate) fn set_full(&self, full: bool) -> anyhow::Result<()> {
        let filler_path = self.mount_point.join("ballast");
        if !full {
            return match std::fs::remove_file(&filler_path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    Err(error).with_context(|| format!("cannot remove {}", filler_path.display()))
                }
                _ => Ok(()),
            };
        }

        let file = std::fs::File::create(&filler_path)
            .context("cannot create the file that fills the disk")?;
        let mut allocated_bytes = 0;
        // Allocates smaller and smaller pieces until no block is free.
        for chunk_bytes in [64 << 20, 1 << 20, 64 << 10, 4 << 10] {
            while rustix::fs::fallocate(
                &file,
                rustix::fs::FallocateFlags::empty(),
                allocated_bytes,
                chunk_bytes,
            )
            .is_ok()
            {
                allocated_bytes += chunk_bytes;
            }
        }
        Ok(())
    }

    /// Blocks all writes for `duration`. A separate shell process unfreezes the disk, so that it
    /// does not stay frozen if this process is killed.
    pub(crate) async fn freeze(&self, duration: Duration) -> anyhow::Result<()> {
        let script = "fsfreeze --freeze \"$1\" && sleep \"$2\"; fsfreeze --unfreeze \"$1\"";
        let script_name = "freeze";
        let status = tokio::process::Command::new("sh")
            .args(["-c", script, script_name])
            .arg(&self.mount_point)
            .arg(duration.as_secs_f64().to_string())
            .status()
            .await
            .context("cannot run sh")?;

        ensure!(
            status.success(),
            "cannot freeze {}",
            self.mount_point.display()
        );
        Ok(())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // The end of the namespace also unmounts the disk, but this frees the space earlier. The
        // unmount is lazy because a process may still be exiting.
        if let Err(error) = run(&["umount", "--lazy", &self.mount_point.display().to_string()]) {
            errln!("{error:#}");
        }
    }
}
