//! Reads an argument that is a revision or a time.

use std::time::{Duration, SystemTime};

use kv_client::When;
use kv_process::time;

/// Reads a revision, which may be 0, or a time.
pub(crate) fn parse_or_zero(text: &str) -> Result<When, String> {
    match time::When::read(text, true) {
        Ok(time::When::Revision(revision)) => Ok(When::Revision(revision)),
        Ok(time::When::At(unix_ms)) => Ok(When::At(SystemTime::UNIX_EPOCH + Duration::from_millis(unix_ms))),
        Ok(time::When::Ago(ago)) => Ok(When::Ago(ago)),
        _ if text.parse::<i64>().is_ok() => Err("must not be negative".to_owned()),
        other => Err(other.err().unwrap_or_else(|| format!("expected {}", time::FORMS))),
    }
}

/// Reads a revision or a time.
pub(crate) fn parse(text: &str) -> Result<When, String> {
    match parse_or_zero(text)? {
        When::Revision(0) => Err("must be at least 1".to_owned()),
        when => Ok(when),
    }
}
