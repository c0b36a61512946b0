//! A file with a line for each request, such as an access log or an audit log.
//!
//! A dedicated thread writes the lines, so requests never wait for the disk. If it cannot keep up,
//! lines are dropped, and a warning reports their number. A file that is moved away or removed is
//! created again, so rotating it needs no signal.

use std::{
    fmt,
    fs::File,
    io::{self, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use crate::line_queue::LineQueue;

/// Maximum size of the lines that wait to be written. The batch that is being written can
/// have the same size again.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// Pause after a write. Without it, each request would wake the thread.
const WRITE_PAUSE: Duration = Duration::from_millis(20);
/// Interval between checks whether the file has been moved away.
const ROTATION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The writing end. Dropping it writes the waiting lines.
pub struct LineLog {
    shared: Arc<SharedState>,
    writer: Option<JoinHandle<()>>,
}

/// The state that the log shares with its writer thread.
struct SharedState {
    name: &'static str,
    queue: Arc<LineQueue>,
    on_loss: Box<dyn Fn(u64) + Send + Sync>,
}

impl fmt::Debug for LineLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.shared.name)
    }
}

impl LineLog {
    /// Appends to a file, or to standard output if that is `-`. `name` is for warnings. `on_loss`
    /// gets the number of lines that were dropped, or could not be written.
    ///
    /// # Errors
    /// If the file cannot be opened.
    pub fn open(
        path: &Path,
        name: &'static str,
        on_loss: impl Fn(u64) + Send + Sync + 'static,
    ) -> io::Result<LineLog> {
        let output = LogOutput::open(path)?;
        let shared = Arc::new(SharedState {
            name,
            queue: LineQueue::new(WAITING_BYTES_MAX),
            on_loss: Box::new(on_loss),
        });

        let writer_state = shared.clone();
        let builder = std::thread::Builder::new().name(name.replace(' ', "-"));
        let writer = Some(builder.spawn(move || writer_state.run_writer(output))?);
        Ok(LineLog { shared, writer })
    }

    /// Adds a line, which ends with its line feed. Never waits for the disk.
    pub fn push(&self, line: &[u8]) {
        let flush_timeout = Duration::ZERO;
        if !self.shared.queue.push(line, flush_timeout) {
            (self.shared.on_loss)(1);
        }
    }
}

impl Drop for LineLog {
    fn drop(&mut self) {
        self.shared.queue.close();
        if let Some(writer) = self.writer.take() {
            // If the writer panicked, the panic hook has reported it.
            let _ = writer.join();
        }
    }
}

impl SharedState {
    /// Writes batches of lines until the queue is closed and empty.
    fn run_writer(&self, mut output: LogOutput) {
        let name = self.name;
        let mut is_failing = false;
        while let Some((batch, dropped_lines)) = self.queue.take_batch() {
            // A failed write may have ended within a line. End that line, so that the next one is
            // not appended to it.
            let line_terminated = if is_failing {
                output.write(b"\n")
            } else {
                Ok(())
            };
            let result = line_terminated.and_then(|()| output.write(&batch));
            if let Err(error) = &result {
                (self.on_loss)(batch.iter().filter(|byte| **byte == b'\n').count() as u64);
                if !is_failing {
                    tracing::warn!(%error, "cannot write the {name}");
                }
            }
            is_failing = result.is_err();

            if dropped_lines > 0 {
                tracing::warn!(
                    lines = dropped_lines,
                    "lines dropped from the {name}: writing it is too slow"
                );
            }

            std::thread::sleep(WRITE_PAUSE);
        }
    }
}

enum LogOutput {
    Stdout,
    File {
        path: PathBuf,
        file: File,
        /// When it was last checked whether the file has been moved away.
        checked_at: Instant,
    },
}

impl LogOutput {
    fn open(path: &Path) -> io::Result<LogOutput> {
        if path.as_os_str() == "-" {
            return Ok(LogOutput::Stdout);
        }

        Ok(LogOutput::File {
            path: path.to_owned(),
            file: open_for_append(path)?,
            checked_at: Instant::now(),
        })
    }

    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        match self {
            LogOutput::Stdout => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(lines)?;
                stdout.flush()
            }
            LogOutput::File {
                path,
                file,
                checked_at,
            } => {
                if checked_at.elapsed() >= ROTATION_CHECK_INTERVAL {
                    *checked_at = Instant::now();
                    if has_moved(path, file)? {
                        *file = open_for_append(path)?;
                    }
                }
                file.write_all(lines)
            }
        }
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).open(path)
}

/// Whether the path now refers to another file or to none, as after a rotation.
fn has_moved(path: &Path, file: &File) -> io::Result<bool> {
    let opened = file.metadata()?;
    Ok(match std::fs::metadata(path) {
        Ok(current) => (current.dev(), current.ino()) != (opened.dev(), opened.ino()),
        Err(_) => true,
    })
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read,
        sync::atomic::{AtomicU64, Ordering},
    };

    use super::*;

    #[test]
    fn stalled_reader_drops_lines_without_blocking_push() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pipe");
        let status = std::process::Command::new("mkfifo").arg(&path).status();
        assert!(status.unwrap().success());
        let open_thread = std::thread::spawn({
            let path = path.clone();
            move || File::open(path).unwrap()
        });

        let lost = Arc::new(AtomicU64::new(0));
        let counter = lost.clone();
        let log = LineLog::open(&path, "test log", move |lines| {
            counter.fetch_add(lines, Ordering::SeqCst);
        })
        .unwrap();

        let line = [&[b'a'; 1023][..], b"\n"].concat();
        let lines = 3 * WAITING_BYTES_MAX / line.len();
        (0..lines).for_each(|_| log.push(&line));
        let lost = lost.load(Ordering::SeqCst) as usize;

        let close_thread = std::thread::spawn(move || drop(log));
        let mut written = Vec::new();
        open_thread
            .join()
            .unwrap()
            .read_to_end(&mut written)
            .unwrap();
        close_thread.join().unwrap();

        assert_eq!(written.len(), (lines - lost) * line.len());
        // One batch was being written and one was waiting. Small batches before them fit into the
        // pipe, which has 16 pages.
        let pipe_bytes_max = 16 * (64 << 10);
        assert!(
            written.len() <= 2 * WAITING_BYTES_MAX + pipe_bytes_max,
            "{lost}"
        );
    }
}
