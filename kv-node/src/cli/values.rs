//! Parsers for flag values, which accept the forms that etcd accepts.

use std::time::Duration;

/// The shortest `--reap-after`, the time after which the leader removes an unreachable member.
/// Restarting members must not be removed.
const REAP_AFTER_MIN: Duration = Duration::from_secs(5);

/// A number in one of the forms that etcd accepts: `8589934592`, `8_589_934_592` or `0x200000000`.
pub(super) fn parse_byte_count(text: &str) -> Result<i64, &'static str> {
    let digits = text.replace('_', "");
    let parsed = match digits.strip_prefix("0x").or(digits.strip_prefix("0X")) {
        Some(hexadecimal) => i64::from_str_radix(hexadecimal, 16),
        None => digits.parse(),
    };
    parsed.map_err(|_| "expected a number of bytes, such as 2147483648")
}

/// A duration in the format of etcd's flags: numbers with units, such as `1h30m` or `500ms`.
pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    let total = kv_process::duration::parse(text)
        .ok_or_else(|| format!("{text:?} is not a duration such as 10m, 1.5h or 500ms"))?;
    if total.is_zero() {
        return Err("must be longer than 0".to_owned());
    }
    Ok(total)
}

/// A duration of at least `REAP_AFTER_MIN`, or `0` with or without a unit.
pub(super) fn parse_reap_after(text: &str) -> Result<Duration, String> {
    let duration = parse_duration_or_zero(text)?;
    if !duration.is_zero() && duration < REAP_AFTER_MIN {
        return Err(format!(
            "{text} is too short: a restarting member would be considered dead; use at least 5s, or 0 for never"
        ));
    }
    Ok(duration)
}

/// A duration, or `0` with or without a unit.
pub(super) fn parse_duration_or_zero(text: &str) -> Result<Duration, String> {
    match kv_process::duration::parse(text) {
        Some(Duration::ZERO) => Ok(Duration::ZERO),
        _ => parse_duration(text),
    }
}
