//! The ID with which a request can be found in the logs of all programs, whether or not its trace
//! is recorded.

use http::{HeaderMap, HeaderName};

/// The header with the ID of a request.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

const ID_BYTES_MAX: usize = 128;

/// The ID of a request, if it has exactly one that is safe to write into a log: up to 128 ASCII
/// letters, digits and `-_.:+/=`.
#[must_use]
pub fn request_id(headers: &HeaderMap) -> Option<&str> {
    let mut values = headers.get_all(REQUEST_ID).iter();
    let id = values.next()?.to_str().ok()?;

    let is_log_safe = id
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.:+/=".contains(&byte));
    let is_valid = (1..=ID_BYTES_MAX).contains(&id.len()) && is_log_safe;
    (is_valid && values.next().is_none()).then_some(id)
}
