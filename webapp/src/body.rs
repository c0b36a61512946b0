//! Reads request bodies, and limits their type, size and duration.

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, Request, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use std::time::Duration;

/// Maximum number of bytes of a request body.
pub const BODY_BYTES_MAX: usize = 16 * 1024;
/// Timeout for receiving a body.
pub(crate) const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of bytes that are read and discarded from a body that is too large.
const DISCARD_BYTES_MAX: usize = 4 << 20;
/// Timeout for discarding them.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a body was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BodyError {
    /// The `Content-Type` is wrong or missing.
    #[error("the body must be {expected}, with a matching Content-Type header")]
    WrongType {
        /// The accepted type.
        expected: &'static str,
    },
    /// More than [`BODY_BYTES_MAX`].
    #[error("the body is larger than {BODY_BYTES_MAX} bytes")]
    TooLarge,
    /// The body did not arrive within [`BODY_TIMEOUT`].
    #[error("the body did not arrive within {} seconds", BODY_TIMEOUT.as_secs())]
    TooSlow,
    /// The connection broke or the framing is wrong.
    #[error("the body is incomplete")]
    Broken,
}

/// Reads the whole body of a request. Its `Content-Type` must be `expected`; parameters are
/// ignored.
///
/// # Errors
/// Any [`BodyError`].
pub(crate) async fn read(
    request: Request<Body>,
    expected: &'static str,
) -> Result<Bytes, BodyError> {
    if !has_content_type(request.headers(), expected) {
        return Err(BodyError::WrongType { expected });
    }

    let mut body = request.into_body();
    let collect = Limited::new(&mut body, BODY_BYTES_MAX).collect();
    let body_error = match tokio::time::timeout(BODY_TIMEOUT, collect).await {
        Err(_) => BodyError::TooSlow,
        Ok(Ok(body)) => return Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => BodyError::TooLarge,
        Ok(Err(_)) => BodyError::Broken,
    };

    if body_error == BodyError::TooLarge {
        discard(body).await;
    }
    Err(body_error)
}

/// Discards the rest of a body that is too large, within [`DISCARD_BYTES_MAX`] and
/// [`DISCARD_TIMEOUT`]. Closing a connection with unread data resets it, and many clients then lose
/// the response.
async fn discard(mut body: Body) {
    let drain = async {
        let mut remaining_bytes = DISCARD_BYTES_MAX;
        while let Some(Ok(frame)) = body.frame().await {
            let len = frame.data_ref().map_or(0, Bytes::len);
            let Some(rest) = remaining_bytes.checked_sub(len) else {
                return;
            };
            remaining_bytes = rest;
        }
    };

    // The response is sent even after a timeout.
    let _ = tokio::time::timeout(DISCARD_TIMEOUT, drain).await;
}

fn has_content_type(headers: &HeaderMap, expected: &str) -> bool {
    let value = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let media_type = value.and_then(|value| value.split(';').next());
    media_type.is_some_and(|media_type| media_type.trim().eq_ignore_ascii_case(expected))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compares_media_types() {
        let is_json = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::CONTENT_TYPE, value.parse().unwrap());
            has_content_type(&headers, "application/json")
        };

        assert!(is_json("application/json"));
        assert!(is_json("Application/JSON; charset=utf-8"));
        assert!(!is_json("text/plain"));
        assert!(!is_json("application/json-patch+json"));
        assert!(!has_content_type(&HeaderMap::new(), "application/json"));
    }
}
