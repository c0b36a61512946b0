//! Texts and figures as the page shows them.

use std::fmt::{self, Write as _};

use kv_process::plain::{Plain, is_control};

use crate::telemetry::history;

/// Width and height of the chart of requests per second, in pixels.
const CHART_SIZE_PX: (u32, u32) = (120, 24);

/// Untrusted text, escaped for HTML.
pub(super) struct Escaped<'a>(pub &'a str);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for c in self.0.chars() {
            match c {
                '&' => f.write_str("&amp;")?,
                '<' => f.write_str("&lt;")?,
                '>' => f.write_str("&gt;")?,
                '"' => f.write_str("&quot;")?,
                '\'' => f.write_str("&#39;")?,
                // `Plain` shows a control character as a visible escape.
                c if is_control(c) => write!(f, "{}", Plain(c))?,
                c => f.write_char(c)?,
            }
        }
        Ok(())
    }
}

/// A chart of the last minute, newest on the right, followed by the latest rate and the peak, which
/// is its scale.
pub(super) fn write_rate_chart(out: &mut String, per_second: &[u32]) {
    let (width, height) = CHART_SIZE_PX;
    let peak = per_second.iter().copied().max().unwrap_or(0);
    let scale = peak.max(1);
    let _ = write!(
        out,
        "<span class=\"rate\"><svg preserveAspectRatio=\"none\" width=\"{width}\" height=\"{height}\" viewBox=\"0 0 {width} {height}\" aria-hidden=\"true\">\
         <polyline points=\""
    );

    let px_per_second = f64::from(width) / (history::WINDOW_SECONDS - 1) as f64;
    // A history that is shorter than the window is aligned with the right edge.
    let first_second = history::WINDOW_SECONDS.saturating_sub(per_second.len());
    for (i, value) in per_second.iter().enumerate() {
        let x = (first_second + i) as f64 * px_per_second;
        // The y axis points down. A margin of one pixel above and below keeps the line visible.
        let fraction_of_peak = f64::from(*value) / f64::from(scale);
        let y = f64::from(height - 1) - fraction_of_peak * f64::from(height - 2);
        let _ = write!(out, "{x:.1},{y:.1} ");
    }

    let last = per_second.last().copied().unwrap_or(0);
    let _ = write!(
        out,
        "\"/></svg><small>{}/s · peak {}/s</small></span>",
        format_count(u64::from(last)),
        format_count(u64::from(peak))
    );
}

/// A number with commas between groups of three digits, as in the console.
pub(super) fn format_count(n: u64) -> String {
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
