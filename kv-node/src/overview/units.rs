//! Durations and sizes in the units of a report.

use std::time::Duration;

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Whole MiB, or KiB for less than one.
pub(super) fn format_size(bytes: u64) -> String {
    match bytes >> 20 {
        0 => format!("{} KiB", bytes >> 10),
        mib => format!("{mib} MiB"),
    }
}

/// A limit of zero counts as used up.
pub(super) fn percent(used: u64, limit: u64) -> u64 {
    used.saturating_mul(100).checked_div(limit).unwrap_or(100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_below_one_mib_is_given_in_kib() {
        assert_eq!(format_size(512 << 10), "512 KiB");
        assert_eq!(format_size(1 << 20), "1 MiB");
    }
}
