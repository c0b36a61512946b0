//! A snapshot of the balancer's statistics as JSON.

use super::snapshot::Snapshot;

/// Renders the document.
pub(super) fn render(snapshot: &Snapshot) -> String {
    let mut text = serde_json::to_string_pretty(snapshot)
        .unwrap_or_else(|error| serde_json::json!({ "error": error.to_string() }).to_string());
    text.push('\n');
    text
}
