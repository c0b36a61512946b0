//! Progress-based timeouts for the object store. The timeout of `object_store` covers a whole
//! request, regardless of its size.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::{ArchiveError, error::NO_RESPONSE};

/// The store may take this long to answer, and to send the next bytes of an answer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// `object_store` does not report upload progress, so an upload's timeout assumes this rate. The
/// kernel closes a connection that stalls for 30 s (`TCP_USER_TIMEOUT`, which reqwest sets), so
/// the timeout only matters for a store that receives the whole upload and never responds.
const UPLOAD_BYTES_PER_S_MIN: u64 = 16 << 10;

/// Enforces the timeouts of the requests to one store. [`Deadline::extend`] affects all clones.
#[derive(Debug, Clone, Default)]
pub(crate) struct Deadline {
    extension_count: Arc<AtomicU64>,
}

impl Deadline {
    /// Gives all current requests one more timeout period. Called when a request is retried,
    /// because the timeout is only meant to detect a store that does not respond at all.
    pub(crate) fn extend(&self) {
        self.extension_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits for a response, or for its next part.
    pub(crate) async fn await_response<T>(
        &self,
        response: impl Future<Output = T>,
    ) -> Result<T, ArchiveError> {
        let upload_bytes = 0;
        self.await_upload(upload_bytes, response).await
    }

    /// Waits for the response to an upload.
    pub(crate) async fn await_upload<T>(
        &self,
        bytes: usize,
        response: impl Future<Output = T>,
    ) -> Result<T, ArchiveError> {
        let timeout = IDLE_TIMEOUT + Duration::from_secs(bytes as u64 / UPLOAD_BYTES_PER_S_MIN);
        test_only_bug!("deadline-for-whole-upload" => let timeout = IDLE_TIMEOUT);

        tokio::select! {
            biased;
            response = response => Ok(response),
            // Polled only if there is anything to wait for, so that a store in memory needs no
            // runtime.
            () = self.wait_for_expiry(timeout) => {
                let message = format!("{NO_RESPONSE} within {} s", timeout.as_secs());
                Err(ArchiveError::Store(message))
            }
        }
    }

    /// Resolves after a period without an extension.
    async fn wait_for_expiry(&self, period: Duration) {
        loop {
            let count_before = self.extension_count.load(Ordering::Relaxed);
            tokio::time::sleep(period).await;
            if self.extension_count.load(Ordering::Relaxed) == count_before {
                return;
            }
        }
    }
}
