//! Progress-based timeouts for the object store. The timeout of `object_store` covers a whole
//! request, regardless of its size.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::{ArchiveError, error::SILENT};

/// The store may take this long to answer, and to send the next bytes of an answer.
const SILENCE_MAX: Duration = Duration::from_secs(30);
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

    /// Waits for an answer, or for its next part.
    pub(crate) async fn unless_silent<T>(
        &self,
        answer: impl Future<Output = T>,
    ) -> Result<T, ArchiveError> {
        self.after_sending(0, answer).await
    }

    /// Waits for the answer to an upload.
    pub(crate) async fn after_sending<T>(
        &self,
        bytes: usize,
        answer: impl Future<Output = T>,
    ) -> Result<T, ArchiveError> {
        let allowed = SILENCE_MAX + Duration::from_secs(bytes as u64 / UPLOAD_BYTES_PER_S_MIN);
        planted!("deadline-for-whole-upload" => let allowed = SILENCE_MAX);
        tokio::select! {
            biased;
            answer = answer => Ok(answer),
            // Polled only if there is anything to wait for, so that a store in memory needs no
            // runtime.
            () = self.expiry(allowed) => Err(ArchiveError::Store(format!("{SILENT} within {} s", allowed.as_secs()))),
        }
    }

    /// Resolves after a period without an extension.
    async fn expiry(&self, period: Duration) {
        loop {
            let before = self.extensions.load(Ordering::Relaxed);
            tokio::time::sleep(period).await;
            if self.extensions.load(Ordering::Relaxed) == before {
                return;
            }
        }
    }
}
