//! Wakes threads that wait for a write of sled that has failed.
//!
//! sled 0.34 writes on threads of its own. On one path, a failed write records its error without
//! waking the waiters, so a flush that is already waiting never returns, and the node neither works
//! nor exits. Any later wait for durability finds the error, and wakes all others.

use std::{
    io,
    path::Path,
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::Duration,
};

use super::guard::{SledPanic, catch_panic, report_io_error};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A thread that polls sled for a failed write, and then wakes the waiting threads. It keeps the
/// database open until it is stopped.
#[derive(Debug)]
pub(super) struct SledWaker {
    stop_sender: mpsc::Sender<()>,
    thread: JoinHandle<Result<(), SledPanic>>,
}

impl SledWaker {
    pub(super) fn start(db: &sled::Db, dir: &Path) -> io::Result<SledWaker> {
        let (stop_sender, stop_receiver) = mpsc::channel();
        let context = db.context.clone();
        let dir = dir.to_owned();
        let mut is_error_reported = false;

        let builder = thread::Builder::new().name("sled-waker".to_owned());
        let thread = builder.spawn(move || {
            let result = catch_panic(move || {
                loop {
                    let is_stopped =
                        stop_receiver.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout);
                    if let Err(error) = context.global_error() {
                        // `make_stable` waits until the log is durable up to an offset. It finds
                        // the error, wakes the other threads, and returns the same error. Unlike a
                        // flush, it takes no lock that they could hold.
                        let _ = context.pagecache.log.make_stable(i64::MAX);
                        // Record the error for the node's status here, because if the database is
                        // idle or about to be removed, no other call to sled would return it.
                        if !is_error_reported {
                            is_error_reported = true;
                            let _ = report_io_error(&dir, Err::<(), _>(error.into()));
                        }
                    }
                    if is_stopped {
                        break;
                    }
                }

                // Dropping the last handle closes sled, which panics if that fails.
                drop(context);
                Ok(())
            });
            result.map(drop)
        })?;

        Ok(SledWaker {
            stop_sender,
            thread,
        })
    }

    /// Closes the database, whose other handles must be gone.
    pub(super) fn stop(self) -> Result<(), SledPanic> {
        drop(self.stop_sender);
        self.thread.join().expect("its panics are caught")
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::os::{fd::AsRawFd, unix::fs::symlink};

    use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};

    use super::*;

    #[test]
    fn waiting_flush_returns_the_error_of_a_failed_background_write() {
        let dir = tempfile::tempdir().expect("a directory");
        // Unlike a file on disk, it can be made to refuse writes while it is open.
        let file = memfd_create("db", MemfdFlags::ALLOW_SEALING).expect("a file in memory");
        symlink(
            format!("/proc/self/fd/{}", file.as_raw_fd()),
            dir.path().join("db"),
        )
        .expect("a link");

        let config = sled::Config::new().path(dir.path()).flush_every_ms(None);
        let db = config.open().expect("opens");
        db.flush().expect("flushes");
        let waker = SledWaker::start(&db, dir.path()).expect("a thread");

        // While part of sled's write buffer is reserved, a flush has to wait. The buffer is written
        // when the reservation is dropped, and that write fails because the file is sealed.
        let log = &db.context.pagecache.log;
        let (any_page_id, any_contents) = (7, 7_u64);
        let reservation = log.reserve(
            sled::LogKind::Replace,
            any_page_id,
            &any_contents,
            &sled::pin(),
        );
        let reservation = reservation.expect("there is room");
        fcntl_add_seals(&file, SealFlags::WRITE).expect("seals");

        let (result_sender, result_receiver) = mpsc::channel();
        let db_handle = db.clone();
        thread::spawn(move || result_sender.send(db_handle.flush()));
        assert_eq!(
            result_receiver.recv_timeout(POLL_INTERVAL / 4),
            Err(RecvTimeoutError::Timeout)
        );
        drop(reservation);

        let flushed = result_receiver
            .recv_timeout(60 * POLL_INTERVAL)
            .expect("the flush returns");
        assert!(matches!(flushed, Err(sled::Error::Io(_))), "{flushed:?}");
        drop(db);
        waker.stop().expect("closes");
    }
}
