//! The metrics of prefix quotas.
//!
//! Anyone can read `/metrics`, so labels contain only prefixes that root has configured, and never
//! the name of a key.

use kv_core::QuotaStatus;
use metrics_exporter_prometheus::PrometheusBuilder;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

use crate::telemetry::catalog;
use crate::{node::Node, runtime::blocking::block_in_place};

/// Renders the current quotas. A recorder never forgets a series, so each call uses a new one.
pub(super) fn render(node: &Node) -> String {
    if !node.store().with_state(kv_core::State::has_quotas) {
        return String::new();
    }

    block_in_place(|| {
        let statuses = node.store().with_state(kv_core::State::quota_statuses);
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || {
            catalog::describe();
            statuses.iter().for_each(record);
        });
        recorder.handle().render()
    })
}

fn record(status: &QuotaStatus) {
    let prefix = encode_label(&status.quota.prefix);
    for (resource, used, limit) in [
        ("bytes", status.usage.bytes, status.quota.bytes_max),
        ("keys", status.usage.keys, status.quota.keys_max),
    ] {
        catalog::PREFIX_QUOTA_USED
            .with_labels([prefix.clone(), resource.into()])
            .set(used as f64);
        if let Some(limit) = limit {
            catalog::PREFIX_QUOTA_LIMIT
                .with_labels([prefix.clone(), resource.into()])
                .set(limit as f64);
        }
    }

    catalog::PREFIX_QUOTA_REJECTED_WRITES
        .with_labels([prefix])
        .absolute(status.rejected_writes);
}

/// Percent-encodes a prefix for a label. The exporter's own escaping gives the same label for one
/// backslash and for two, which would merge the series of different quotas.
fn encode_label(prefix: &[u8]) -> String {
    const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'\\').add(b'"');
    percent_encode(prefix, ESCAPED).to_string()
}
