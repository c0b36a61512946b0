//! Turns sled's errors and panics into [`EngineError`]s.
//!
//! sled 0.34 panics on damaged data, both when it opens and when it loads a page later. A single
//! flipped bit would then end the whole process, although the store can be rebuilt from the log or
//! a peer. So every call into sled runs under `catch_unwind`. After a panic sled's memory may be
//! inconsistent. The first panic therefore stops the engine permanently: no later call reaches
//! sled, which makes it safe to continue.

use std::{
    any::Any,
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::OnceLock,
};

use kv_process::panics::contain;
use kv_wal::incidents;

use super::EngineError;

/// The first failure, after which an engine rejects further calls.
#[derive(Debug, Default)]
pub(super) struct FailureGuard {
    /// The message of sled's first panic. Once it is set, all reads and writes are rejected.
    panic_reason: OnceLock<String>,
    /// The error that all further writes return.
    write_error: OnceLock<EngineError>,
}

impl FailureGuard {
    /// Runs a read. A panic stops the engine.
    pub(super) fn run_read<T>(
        &self,
        call: impl FnOnce() -> sled::Result<T>,
    ) -> Result<T, EngineError> {
        if let Some(reason) = self.panic_reason.get() {
            return Err(EngineError::Stopped(reason.clone()));
        }

        let result = catch_panic(call).unwrap_or_else(|panic| {
            let reason = panic.to_string();
            // Only the first reason is kept.
            let _ = self.panic_reason.set(reason.clone());
            Err(EngineError::Corrupt(reason))
        });

        // `NoSpace` would tell the caller to try again, but sled does not retry a failed write, and
        // from then on returns the same error for reads. `SpaceRanOut` tells it to reopen.
        result.map_err(|error| match error {
            EngineError::NoSpace { .. } => EngineError::SpaceRanOut(error.to_string()),
            other => other,
        })
    }

    /// Returns an error if writes are stopped.
    pub(super) fn check_writable(&self) -> Result<(), EngineError> {
        match self.write_error.get() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Runs a write. Any failure stops further writes, because sled may have applied part of the
    /// batch in memory. Reads continue: the records of such a batch are either correct or never
    /// read.
    pub(super) fn run_write<T>(
        &self,
        call: impl FnOnce() -> sled::Result<T>,
    ) -> Result<T, EngineError> {
        self.check_writable()?;
        let result = self.run_read(call);
        self.stop_writes_on_error(result)
    }

    /// Returns the result unchanged; an error stops further writes. This also applies to system
    /// calls outside sled: after a failed fsync, the next one may succeed although pages were lost.
    pub(super) fn stop_writes_on_error<T>(
        &self,
        result: Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        if let Err(error) = &result {
            let _ = self.write_error.set(match error {
                // Later writes must still learn that a full disk was the cause.
                EngineError::SpaceRanOut(_) => error.clone(),
                other => EngineError::Stopped(other.to_string()),
            });
        }
        result
    }
}

/// sled panicked, with this message.
#[derive(Debug, thiserror::Error)]
#[error("sled panicked: {0}")]
pub(super) struct SledPanic(String);

/// Runs `call`, and catches panics.
pub(super) fn catch_panic<T>(
    call: impl FnOnce() -> sled::Result<T>,
) -> Result<Result<T, EngineError>, SledPanic> {
    // `contain` tells the panic hook not to end the process if `call` panics.
    catch_unwind(AssertUnwindSafe(|| contain(call)))
        .map(|result| result.map_err(EngineError::from))
        .map_err(|panic| SledPanic(panic_message(panic.as_ref())))
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    if let Some(text) = panic.downcast_ref::<&str>() {
        (*text).to_owned()
    } else if let Some(text) = panic.downcast_ref::<String>() {
        text.clone()
    } else {
        "without a message".to_owned()
    }
}

impl From<sled::Error> for EngineError {
    fn from(error: sled::Error) -> Self {
        match error {
            sled::Error::Io(error) => error.into(),
            other => EngineError::Corrupt(other.to_string()),
        }
    }
}

impl From<io::Error> for EngineError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // The error has no sizes, so report only that more is needed than is free.
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => EngineError::NoSpace {
                free_bytes: 0,
                needed_bytes: 1,
            },
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
                EngineError::NotWritable(error.to_string())
            }
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                EngineError::Corrupt(error.to_string())
            }
            _ if is_lock_held(&error.to_string()) => EngineError::Locked(error.to_string()),
            _ => EngineError::Io(error.to_string()),
        }
    }
}

/// sled reports every failure to lock its file with the kind `Other`, and the cause only as text.
fn is_lock_held(error: &str) -> bool {
    error.starts_with("could not acquire lock") && error.contains("WouldBlock")
}

/// Returns the result unchanged, and records an I/O error for the node's status. Otherwise it could
/// go unnoticed, because callers often recover with another copy or at a later attempt.
pub(crate) fn report_io_error<T>(
    dir: &Path,
    result: Result<T, EngineError>,
) -> Result<T, EngineError> {
    if let Err(error @ EngineError::Io(_)) = &result {
        incidents::record(dir, error.to_string());
    }
    result
}

/// Converts the error of a sync.
///
/// If the file system reports only during the sync that it is full, data was lost. As with sled,
/// the engine must then be reopened.
pub(super) fn to_sync_error(error: impl Into<EngineError>) -> EngineError {
    match error.into() {
        error @ EngineError::NoSpace { .. } => EngineError::SpaceRanOut(error.to_string()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk_full_error() -> sled::Error {
        sled::Error::Io(io::ErrorKind::StorageFull.into())
    }

    #[test]
    fn a_write_that_failed_on_a_full_disk_is_not_retried() {
        let guard = FailureGuard::default();
        let first_write = guard.run_write(|| Err::<(), _>(disk_full_error()));
        assert!(
            matches!(first_write, Err(EngineError::SpaceRanOut(_))),
            "{first_write:?}"
        );

        let read = guard.run_read(|| Err::<(), _>(disk_full_error()));
        assert!(matches!(read, Err(EngineError::SpaceRanOut(_))), "{read:?}");

        let later_write =
            guard.run_write(|| -> sled::Result<()> { panic!("sled is called again") });
        assert!(
            matches!(later_write, Err(EngineError::SpaceRanOut(_))),
            "{later_write:?}"
        );
        assert_eq!(guard.run_read(|| Ok(7)).expect("reads continue"), 7);
    }

    #[test]
    fn sync_failure_on_a_full_disk_stops_writes_permanently() {
        let guard = FailureGuard::default();
        let failed = guard.stop_writes_on_error(Err::<(), _>(EngineError::from(io::Error::from(
            io::ErrorKind::StorageFull,
        ))));
        assert!(
            matches!(failed, Err(EngineError::NoSpace { .. })),
            "{failed:?}"
        );

        let later_write = guard.run_write(|| Ok(()));
        assert!(
            matches!(later_write, Err(EngineError::Stopped(_))),
            "{later_write:?}"
        );
    }
}
