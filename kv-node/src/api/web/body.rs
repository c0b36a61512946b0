//! Reads request bodies, with limits on size and time.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use tokio::time::Instant;

/// How much of an oversized body is read and discarded before the error is sent, and for how long.
const DISCARD_BYTES_MAX: usize = 16 << 20;
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum transfer rate at which a body may take longer than the request timeout.
const BYTES_PER_SECOND_MIN: usize = 8 << 10;
/// Maximum time without progress for a body that takes longer than the request timeout.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a body could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::api) enum BodyError {
    /// The body is larger than the limit.
    TooLarge,
    /// The connection ended before the body was complete.
    Incomplete,
    /// The body did not arrive before the deadline.
    TimedOut,
}

/// Reads a complete body. Received bytes extend the deadline, so a slow link succeeds, but a client
/// below the minimum rate times out.
pub(in crate::api) async fn read_to_end(
    mut body: Body,
    bytes_max: usize,
    deadline: Instant,
) -> Result<Bytes, BodyError> {
    let mut pieces = Vec::<Bytes>::new();
    let mut bytes = 0;
    loop {
        let extension = Duration::from_secs((bytes / BYTES_PER_SECOND_MIN) as u64);
        // Until `deadline`, the client may be silent. After it, the body must both keep up the
        // minimum rate and never stall for longer than `STALL_TIMEOUT`.
        let rate_deadline = deadline + extension;
        let stall_deadline = deadline.max(Instant::now() + STALL_TIMEOUT);
        let frame_deadline = rate_deadline.min(stall_deadline);
        let piece = match tokio::time::timeout_at(frame_deadline, body.frame()).await {
            Ok(Some(Ok(frame))) => frame.into_data().unwrap_or_default(),
            Ok(Some(Err(_))) => return Err(BodyError::Incomplete),
            Ok(None) if pieces.len() == 1 => return Ok(pieces.swap_remove(0)),
            Ok(None) => return Ok(pieces.concat().into()),
            Err(_) => return Err(BodyError::TimedOut),
        };

        bytes += piece.len();
        if bytes > bytes_max {
            drop(pieces);
            discard(body).await;
            return Err(BodyError::TooLarge);
        }
        if !piece.is_empty() {
            pieces.push(piece);
        }
    }
}

/// Reads the rest of a body that is too large. A client that is still sending when the connection
/// closes would see an I/O error and not the response.
async fn discard(body: Body) {
    let rest = Limited::new(body, DISCARD_BYTES_MAX).collect();
    // The response is sent in any case.
    let _ = tokio::time::timeout(DISCARD_TIMEOUT, rest).await;
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::{StreamExt, stream};

    use super::*;

    /// Reads a piece of this size each second, for a minute.
    async fn read_at_rate(bytes: usize) -> Result<usize, BodyError> {
        let pieces = stream::iter(0..60).then(move |_| async move {
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok::<_, Infallible>(Bytes::from(vec![0; bytes]))
        });
        let bytes_max = 1 << 20;
        let deadline = Instant::now() + Duration::from_secs(5);
        let body = read_to_end(Body::from_stream(pieces), bytes_max, deadline);
        body.await.map(|body| body.len())
    }

    #[tokio::test(start_paused = true)]
    async fn body_below_the_minimum_rate_times_out() {
        assert_eq!(
            read_at_rate(BYTES_PER_SECOND_MIN).await,
            Ok(60 * BYTES_PER_SECOND_MIN)
        );
        assert_eq!(
            read_at_rate(BYTES_PER_SECOND_MIN / 2).await,
            Err(BodyError::TimedOut)
        );
        assert_eq!(read_at_rate(1 << 16).await, Err(BodyError::TooLarge));
    }
}
