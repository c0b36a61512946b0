//! The metrics of prefix quotas.
//!
//! Anyone can read `/metrics`, so labels contain only prefixes that root has configured, and never
//! the name of a key.

use std::fmt::Write;

use kv_core::internals::{QuotaStatus, has_quotas, quota_statuses};
use metrics::{counter, describe_counter, describe_gauge, gauge};
use metrics_exporter_prometheus::PrometheusBuilder;

use crate::{node::Node, runtime::blocking::block_in_place};

const QUOTA_USED: &str = "quorate_prefix_quota_used";
const QUOTA_LIMIT: &str = "quorate_prefix_quota_limit";
const QUOTA_REJECTIONS: &str = "quorate_prefix_quota_rejected_writes_total";

/// Renders the current quotas. A recorder never forgets a series, so each call uses a new one.
pub(super) fn render(node: &Node) -> String {
    if !node.store().with_state(has_quotas) {
        return String::new();
    }

    block_in_place(|| {
        let statuses = node.store().with_state(quota_statuses);
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || {
            describe();
            statuses.iter().for_each(record);
        });
        recorder.handle().render()
    })
}

fn describe() {
    describe_gauge!(
        QUOTA_USED,
        "The bytes, including history, or the keys under a prefix with a quota. The prefix is percent-encoded."
    );
    describe_gauge!(
        QUOTA_LIMIT,
        "The limit of a prefix quota on bytes or keys, if it has one."
    );
    describe_counter!(
        QUOTA_REJECTIONS,
        "Writes that a prefix quota has rejected. Each member counts those of the whole cluster."
    );
}

fn record(status: &QuotaStatus) {
    let prefix = encode_label(&status.quota.prefix);
    for (resource, used, limit) in [
        ("bytes", status.usage.bytes, status.quota.bytes_max),
        ("keys", status.usage.keys, status.quota.keys_max),
    ] {
        gauge!(QUOTA_USED, "prefix" => prefix.clone(), "resource" => resource).set(used as f64);
        if let Some(limit) = limit {
            gauge!(QUOTA_LIMIT, "prefix" => prefix.clone(), "resource" => resource)
                .set(limit as f64);
        }
    }

    counter!(QUOTA_REJECTIONS, "prefix" => prefix).absolute(status.rejected_writes);
}

/// Percent-encodes a prefix for a label. The exporter's own escaping gives the same label for one
/// backslash and for two, which would merge the series of different quotas.
fn encode_label(prefix: &[u8]) -> String {
    let mut label = String::new();
    for &byte in prefix {
        if byte.is_ascii_graphic() && !b"%\\\"".contains(&byte) {
            label.push(char::from(byte));
        } else {
            let _ = write!(label, "%{byte:02X}");
        }
    }
    label
}
