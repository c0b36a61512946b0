//! Simulates other programs that keep the processors and the nodes' disk busy.
//!
//! The neighbours are threads of this process, and their files are already unlinked. So nothing
//! remains when this process ends, even if it is killed.

use std::fs::File;
use std::hint::black_box;
use std::io;
use std::num::NonZero;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use anyhow::Context;

use super::{Cluster, Home};

/// Bytes written before each sync, which is also the maximum size of a file.
const FILE_BYTES: u64 = 512 << 20;
/// Bytes per write.
const PIECE_BYTES: usize = 1 << 20;
/// Steps between two checks of the stop flag.
const STEPS: u64 = 1 << 20;

/// Busy threads, which stop when this is dropped.
pub(crate) struct Neighbours {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<io::Result<()>>>,
}

impl Cluster {
    /// Starts threads that spin, and threads that repeatedly write and sync large files on the
    /// nodes' disk. Only works for a cluster of our own.
    pub(crate) fn crowd(
        &self,
        spinning_per_processor: usize,
        writing: usize,
    ) -> anyhow::Result<Neighbours> {
        let Home::Own(site) = &self.home else {
            anyhow::bail!("the disk of this cluster's nodes is unknown");
        };
        let processors = thread::available_parallelism().map_or(1, NonZero::get);
        let mut neighbours = Neighbours {
            stop: Arc::default(),
            threads: Vec::new(),
        };
        for _ in 0..spinning_per_processor * processors {
            neighbours.add(|stop| {
                spin(stop);
                Ok(())
            })?;
        }
        for number in 0..writing {
            let file = nameless_file(&site.data_dir().join(format!("neighbour-{number}")))?;
            neighbours.add(move |stop| write_and_sync(&file, stop))?;
        }
        Ok(neighbours)
    }
}

impl Neighbours {
    fn add(
        &mut self,
        work: impl FnOnce(&AtomicBool) -> io::Result<()> + Send + 'static,
    ) -> anyhow::Result<()> {
        let stop = Arc::clone(&self.stop);
        let thread = thread::Builder::new().name("neighbour".to_owned());
        let thread = thread.spawn(move || work(&stop));
        self.threads.push(thread.context("cannot start a thread")?);
        Ok(())
    }

    /// Stops the threads, and waits for their last sync.
    ///
    /// # Errors
    /// If a thread failed, so that the machine was less busy than intended.
    pub(crate) async fn end(mut self) -> anyhow::Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        let threads = std::mem::take(&mut self.threads);
        let ended = tokio::task::spawn_blocking(|| {
            let join = |thread: JoinHandle<io::Result<()>>| {
                thread
                    .join()
                    .unwrap_or_else(|_| Err(io::Error::other("a panic")))
            };
            threads.into_iter().try_for_each(join)
        });
        ended
            .await?
            .context("a background disk writer could not write its file")
    }
}

impl Drop for Neighbours {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Creates an unlinked file, which disappears when it is closed.
fn nameless_file(path: &Path) -> anyhow::Result<File> {
    let file = File::create(path).with_context(|| format!("cannot create {}", path.display()))?;
    std::fs::remove_file(path).with_context(|| format!("cannot remove {}", path.display()))?;
    Ok(file)
}

fn spin(stop: &AtomicBool) {
    let mut sum = 0_u64;
    while !stop.load(Ordering::Relaxed) {
        for step in 0..STEPS {
            sum = black_box(sum.wrapping_add(step));
        }
    }
}

/// Truncates the file each time so that new blocks are allocated, because these delay the syncs of
/// other processes.
fn write_and_sync(file: &File, stop: &AtomicBool) -> io::Result<()> {
    let piece = vec![0xa5; PIECE_BYTES];
    loop {
        file.set_len(0)?;
        for offset in (0..FILE_BYTES).step_by(PIECE_BYTES) {
            if stop.load(Ordering::Relaxed) {
                return Ok(());
            }
            file.write_all_at(&piece, offset)?;
        }
        file.sync_all()?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_without_a_name_can_be_written_and_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let file = nameless_file(&dir.path().join("neighbour")).unwrap();
        file.write_all_at(b"here", 0).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 4);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
