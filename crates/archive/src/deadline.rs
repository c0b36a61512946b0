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
/// `object_store` does not report upload progress. The kernel ends a connection whose bytes are not
/// taken for 30 s (`TCP_USER_TIMEOUT`, which reqwest sets), so this rate only ends the wait for a
/// store that has taken everything, and never answers.
const UPLOAD_BYTES_PER_S_MIN: u64 = 16 << 10;

/// The deadlines of the requests to one store. Clones share their extensions.
#[derive(Debug, Clone, Default)]
pub(crate) struct Deadline {
    extensions: Arc<AtomicU64>,
}

impl Deadline {
    /// Gives current requests more time, because one is being retried. A store that answers with
    /// errors is not silent.
    pub(crate) fn extend(&self) {
        self.extensions.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits for a response, or for its next part.
    pub(crate) async fn await_response<T>(
        &self,
        response: impl Future<Output = T>,
    ) -> Result<T, ArchiveError> {
        self.await_upload(0, response).await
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
            let extensions_before = self.extensions.load(Ordering::Relaxed);
            tokio::time::sleep(period).await;
            if self.extensions.load(Ordering::Relaxed) == extensions_before {
                return;
            }
        }
    }
}
