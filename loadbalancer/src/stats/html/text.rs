//! Texts and figures as the page shows them.

use std::fmt::{Display, Write as _};

use crate::telemetry::history;

/// A chart of the requests per second in the last minute, newest on the right.
pub(super) struct RateChart {
    /// The points of an SVG `polyline`.
    pub(super) points: String,
    pub(super) latest: u32,
    /// The highest rate, which is the scale of the chart.
    pub(super) peak: u32,
}

impl RateChart {
    pub(super) const WIDTH_PX: u32 = 120;
    pub(super) const HEIGHT_PX: u32 = 24;

    pub(super) fn new(per_second: &[u32]) -> RateChart {
        let peak = per_second.iter().copied().max().unwrap_or(0);
        let height = f64::from(Self::HEIGHT_PX);
        let px_per_second = f64::from(Self::WIDTH_PX) / (history::WINDOW_SECONDS - 1) as f64;
        // A history that is shorter than the window is aligned with the right edge.
        let first_second = history::WINDOW_SECONDS.saturating_sub(per_second.len());

        let mut points = String::new();
        for (i, value) in per_second.iter().enumerate() {
            let x = (first_second + i) as f64 * px_per_second;
            // The y axis points down. A margin of one pixel above and below keeps the line visible.
            let fraction_of_peak = f64::from(*value) / f64::from(peak.max(1));
            let y = height - 1.0 - fraction_of_peak * (height - 2.0);
            let _ = write!(points, "{x:.1},{y:.1} ");
        }

        RateChart {
            points,
            latest: per_second.last().copied().unwrap_or(0),
            peak,
        }
    }
}

/// An unsigned integer with commas between groups of three digits, as in the console. The type is
/// generic, because templates pass some numbers by reference.
pub(super) fn format_count(n: impl Display) -> String {
    let digits = n.to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3 * 3);
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// A time span, rounded down. It uses minutes, hours or days once there are at least two of them.
pub(super) fn format_duration(ms: u64) -> String {
    match ms / 1000 {
        0 => "now".into(),
        s @ 1..=119 => format!("{s} s"),
        s @ 120..=7199 => format!("{} min", s / 60),
        s @ 7200..=172_799 => format!("{} h", s / 3600),
        s => format!("{} d", s / 86_400),
    }
}

pub(super) fn format_latency(us: u64) -> String {
    if us < 1000 {
        format!("{us} µs")
    } else {
        format!("{}.{} ms", us / 1000, us % 1000 / 100)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_durations_and_latencies_are_formatted() {
        assert_eq!(format_count(0), "0");
        assert_eq!(format_count(1_234_567), "1,234,567");
        assert_eq!(format_count(123), "123");
        assert_eq!(
            ["now", "5 s", "2 min", "2 h", "3 d"],
            [900, 5_000, 120_000, 7_300_000, 260_000_000].map(format_duration)[..]
        );
        assert_eq!(
            [format_latency(80), format_latency(1_250)],
            ["80 µs", "1.2 ms"]
        );
    }
}
