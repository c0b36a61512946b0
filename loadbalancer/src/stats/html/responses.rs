//! The status classes and the response times of a listener.

use std::fmt::Write as _;

use super::text::format_count;
use crate::stats::snapshot::PoolSnapshot;
use crate::telemetry::histogram::BUCKET_BOUNDS_US;
use crate::telemetry::responses::{CLIENT_ERRORS, ResponseTimes, SERVER_ERRORS, STATUS_CLASSES};

/// Writes two lists of figures, if the pool is that of a listener.
pub(super) fn write_responses(out: &mut String, pool: &PoolSnapshot) {
    let Some(responses) = pool.responses else {
        return;
    };

    out.push_str(
        "<div class=\"responses\"><div><h3>Responses <small>since the start</small></h3><dl>",
    );
    for (index, count) in responses.counts.into_iter().enumerate() {
        let class = match (index, count) {
            // Only protocol upgrades have a status below 200.
            (0, 0) => continue,
            (CLIENT_ERRORS, 1..) => "notice",
            (SERVER_ERRORS, 1..) => "bad",
            _ => "",
        };
        let _ = write!(
            out,
            "<div><dt>{}</dt><dd class=\"{class}\">{}</dd></div>",
            STATUS_CLASSES[index],
            format_count(count)
        );
    }

    out.push_str("</dl></div><div><h3>Response times <small>in the last minute</small></h3><dl>");
    write_times(out, responses.times);
    out.push_str("</dl></div></div>\n");
}

fn write_times(out: &mut String, times: Option<ResponseTimes>) {
    let bounds = times.map(|times| [times.p50_us, times.p90_us, times.p99_us]);
    for (index, name) in ["median", "p90", "p99"].into_iter().enumerate() {
        let text = bounds.map_or_else(|| "–".to_owned(), |bounds| format_bound(bounds[index]));
        let _ = write!(out, "<div><dt>{name}</dt><dd>{text}</dd></div>");
    }
}

/// The upper bound of a histogram's bucket. `None` stands for the bucket without one.
fn format_bound(bound_us: Option<u64>) -> String {
    let [.., longest_us] = BUCKET_BOUNDS_US;
    match bound_us {
        None => format!("&gt; {} s", longest_us / 1_000_000),
        Some(us @ 1_000_000..) => format!("≤ {} s", us / 1_000_000),
        Some(us) => format!("≤ {} ms", us as f64 / 1000.0),
    }
}
