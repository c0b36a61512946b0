//! Deadlines for the object store, which measure progress. The library's own one is for a whole request, however large.

use std::time::Duration;

use crate::ArchiveError;

/// The store may take this long to answer, and to send the next bytes of an answer.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The library does not tell how far an upload is. The kernel ends a connection whose bytes are not taken for 30 s (`TCP_USER_TIMEOUT`,
/// which reqwest sets), so this rate only ends the wait for a store that has taken everything, and never answers.
const UPLOAD_BYTES_PER_S_MIN: u64 = 16 << 10;

/// Waits for an answer, or for its next part.
pub(crate) async fn unless_silent<T>(answer: impl Future<Output = T>) -> Result<T, ArchiveError> {
    after_sending(0, answer).await
}

/// Waits for the answer to an upload.
pub(crate) async fn after_sending<T>(
    bytes: usize,
    answer: impl Future<Output = T>,
) -> Result<T, ArchiveError> {
    let allowed = SILENCE_MAX + Duration::from_secs(bytes as u64 / UPLOAD_BYTES_PER_S_MIN);
    planted!("deadline-for-whole-upload" => let allowed = SILENCE_MAX);
    tokio::select! {
        biased;
        answer = answer => Ok(answer),
        // Created only if there is anything to wait for, so that a store in memory needs no runtime.
        () = async { tokio::time::sleep(allowed).await } => {
            Err(ArchiveError::Store(format!("the object store has not answered within {} s", allowed.as_secs())))
        }
    }
}
