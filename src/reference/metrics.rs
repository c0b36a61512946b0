//! docs/reference/metrics.md: the metrics of all servers. tests/system/surface/metrics.rs compares
//! the page with what real servers report.

use kv_serve::MetricInfo;

use super::markdown::{code_list, inline_code, inline_text, table};
use super::template;

pub(super) fn render_page() -> String {
    template::render("metrics.md", |placeholder| {
        let metrics = match placeholder {
            "table node" => kv_node::reference::METRICS.to_vec(),
            "table balancer" => loadbalancer::reference::all_metrics(),
            "table web" => webapp::METRICS.to_vec(),
            _ => return None,
        };
        Some(render_table(metrics))
    })
}

fn render_table(mut metrics: Vec<MetricInfo>) -> String {
    metrics.sort_by_key(|metric| metric.name);
    for pair in metrics.windows(2) {
        assert_ne!(pair[0].name, pair[1].name, "a metric is declared twice");
    }

    let rows: Vec<_> = metrics.iter().map(render_row).collect();
    table(["metric", "type", "labels", "meaning"], &rows)
}

fn render_row(metric: &MetricInfo) -> [String; 4] {
    assert!(!metric.help.is_empty(), "{} has no help text", metric.name);
    [
        inline_code(metric.name),
        metric.kind.as_str().to_owned(),
        code_list(metric.labels, ", "),
        inline_text(metric.help),
    ]
}
