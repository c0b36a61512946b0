//! Reads an argument that is a revision or a time.

use std::time::{Duration, SystemTime};

use kv_client::When;
use kv_process::time;

/// Appended to the error message for an invalid argument.
const TIME_FORMATS_HELP: &str = "\
Accepted forms of a time:
  ago          90s, 2d12h, '10 minutes ago', now-5m
  local        14:30, '2:30 pm', 'yesterday 23:50', 2026-03-01, '2026-03-01 14:30:15', 'Mar 1 2026 14:30'
  with a zone  2026-03-01T14:30:00Z, or a local form followed by UTC, +01:00 or Europe/Berlin
  since 1970   @1772375400";

/// Reads a revision, which may be 0, or a time.
pub(crate) fn parse_allowing_zero(text: &str) -> Result<When, String> {
    let use_local_zone = true;
    match time::When::read(text, use_local_zone) {
        Ok(time::When::Revision(revision)) => Ok(When::Revision(revision)),
        Ok(time::When::At(unix_ms)) => Ok(When::At(
            SystemTime::UNIX_EPOCH + Duration::from_millis(unix_ms),
        )),
        Ok(time::When::Ago(ago)) => Ok(When::Ago(ago)),
        _ if text.parse::<i64>().is_ok() => Err("must not be negative".to_owned()),
        // Either an error, or a variant that `time::When` may gain later.
        other => {
            let reason = other
                .err()
                .unwrap_or_else(|| format!("expected {}", time::FORMS));
            Err(format!("{reason}\n\n{TIME_FORMATS_HELP}"))
        }
    }
}

/// Reads a revision or a time.
pub(crate) fn parse(text: &str) -> Result<When, String> {
    match parse_allowing_zero(text)? {
        When::Revision(0) => Err("must be at least 1".to_owned()),
        when => Ok(when),
    }
}

/// Reads a time, but not a revision, as milliseconds since 1970.
pub(crate) fn parse_time(text: &str, now_ms: u64) -> Result<u64, String> {
    let use_local_zone = true;
    let reason = match time::When::read(text, use_local_zone).map(|when| when.unix_ms(now_ms)) {
        Ok(Some(unix_ms)) => return Ok(unix_ms),
        Ok(None) => "a number needs a unit, as in 10m".to_owned(),
        Err(reason) => reason,
    };
    Err(format!("{reason}\n\n{TIME_FORMATS_HELP}"))
}
