//! The status classes and the response times of a listener.

use crate::stats::snapshot::ResponsesSnapshot;
use crate::telemetry::histogram::BUCKET_BOUNDS_US;
use crate::telemetry::responses::{CLIENT_ERRORS, SERVER_ERRORS, STATUS_CLASSES};

/// The number of responses in one class of statuses, such as `5xx`.
pub(super) struct StatusCount {
    pub(super) label: &'static str,
    pub(super) count: u64,
    /// The CSS class of the number.
    pub(super) class: &'static str,
}

pub(super) fn status_counts(responses: &ResponsesSnapshot) -> Vec<StatusCount> {
    let mut counts = Vec::new();
    for (index, count) in responses.counts.into_iter().enumerate() {
        let class = match (index, count) {
            // Only protocol upgrades have a status below 200.
            (0, 0) => continue,
            (CLIENT_ERRORS, 1..) => "notice",
            (SERVER_ERRORS, 1..) => "bad",
            _ => "",
        };
        counts.push(StatusCount {
            label: STATUS_CLASSES[index],
            count,
            class,
        });
    }
    counts
}

/// The name and the response time of each percentile.
pub(super) fn percentiles(responses: &ResponsesSnapshot) -> Vec<(&'static str, String)> {
    let times = match responses.times {
        Some(times) => [times.p50_us, times.p90_us, times.p99_us].map(format_bound),
        None => ["–"; 3].map(str::to_owned),
    };
    ["median", "p90", "p99"].into_iter().zip(times).collect()
}

/// The upper bound of a histogram's bucket. `None` stands for the bucket without one.
fn format_bound(bound_us: Option<u64>) -> String {
    let [.., longest_us] = BUCKET_BOUNDS_US;
    match bound_us {
        None => format!("> {} s", longest_us / 1_000_000),
        Some(us @ 1_000_000..) => format!("≤ {} s", us / 1_000_000),
        Some(us) => format!("≤ {} ms", us as f64 / 1000.0),
    }
}
