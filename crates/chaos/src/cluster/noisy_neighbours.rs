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

use super::{Cluster, Deployment};

/// Bytes written before each sync, which is also the maximum size of a file.
const FILE_BYTES: u64 = 512 << 20;
/// Bytes per write.
const CHUNK_BYTES: usize = 1 << 20;
/// Iterations of the busy loop between two checks of the stop flag.
const SPINS_PER_STOP_CHECK: u64 = 1 << 20;

/// Busy threads, which stop when this is dropped.
pub(crate) struct NoisyNeighbours {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<io::Result<()>>>,
}

impl Cluster {
    /// Starts threads that spin, and threads that repeatedly write and sync large files on the
    /// nodes' disk. Only works for a temporary cluster.
    pub(crate) fn start_noisy_neighbours(
        &self,
        spinning_threads_per_processor: usize,
        writer_threads: usize,
    ) -> anyhow::Result<NoisyNeighbours> {
        let Deployment::Temporary(launcher) = &self.deployment else {
            anyhow::bail!("the disk of this cluster's nodes is unknown");
        };

        let processors = thread::available_parallelism().map_or(1, NonZero::get);
        let mut neighbours = NoisyNeighbours {
            stop: Arc::default(),
            threads: Vec::new(),
        };

        for _ in 0..spinning_threads_per_processor * processors {
            neighbours.spawn_thread(|stop| {
                spin(stop);
                Ok(())
            })?;
        }

        for number in 0..writer_threads {
            let file =
                create_unlinked_file(&launcher.data_dir().join(format!("neighbour-{number}")))?;
            neighbours.spawn_thread(move |stop| write_and_sync(&file, stop))?;
        }
        Ok(neighbours)
    }
}

impl NoisyNeighbours {
    fn spawn_thread(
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
    pub(crate) async fn shut_down(mut self) -> anyhow::Result<()> {
        self.stop.store(true, Ordering::Relaxed);

        let threads = std::mem::take(&mut self.threads);
        let joined = tokio::task::spawn_blocking(|| {
            threads.into_iter().try_for_each(|thread| {
                thread
                    .join()
                    .unwrap_or_else(|_| Err(io::Error::other("a panic")))
            })
        });
        joined
            .await?
            .context("a background disk writer could not write its file")
    }
}

impl Drop for NoisyNeighbours {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Creates an unlinked file, which disappears when it is closed.
fn create_unlinked_file(path: &Path) -> anyhow::Result<File> {
    let file = File::create(path).with_context(|| format!("cannot create {}", path.display()))?;
    std::fs::remove_file(path).with_context(|| format!("cannot remove {}", path.display()))?;
    Ok(file)
}

fn spin(stop: &AtomicBool) {
    let mut sum = 0_u64;
    while !stop.load(Ordering::Relaxed) {
        for step in 0..SPINS_PER_STOP_CHECK {
            sum = black_box(sum.wrapping_add(step));
        }
    }
}

/// Repeatedly fills and syncs the file until `stop` is set. Each pass truncates the file first,
/// because allocating new blocks delays the syncs of other processes.
fn write_and_sync(file: &File, stop: &AtomicBool) -> io::Result<()> {
    let arbitrary_byte = 0xa5;
    let chunk = vec![arbitrary_byte; CHUNK_BYTES];
    loop {
        file.set_len(0)?;
        for offset in (0..FILE_BYTES).step_by(CHUNK_BYTES) {
            if stop.load(Ordering::Relaxed) {
                return Ok(());
            }
            file.write_all_at(&chunk, offset)?;
        }
        file.sync_all()?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlinked_file_is_writable_and_has_no_directory_entry() {
        let dir = tempfile::tempdir().unwrap();
        let file = create_unlinked_file(&dir.path().join("neighbour")).unwrap();
        file.write_all_at(b"here", 0).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 4);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
