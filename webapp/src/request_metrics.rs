//! Request counters. They belong to an app, not to the process, so that several apps in one process
//! have separate ones.

use http::{Method, StatusCode};
use metrics::Counter;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};

kv_serve::metric_table! {
    REQUESTS: Counter["route", "method", "status"] = "quorate_web_http_requests_total",
        "Requests by route, method and status.";
}

/// Counts requests. Every label has few values: routes are patterns, not paths.
pub(crate) struct RequestMetrics {
    recorder: PrometheusRecorder,
}

impl RequestMetrics {
    pub(crate) fn new() -> RequestMetrics {
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, describe);
        RequestMetrics { recorder }
    }

    pub(crate) fn record_request(&self, route: &str, method: &Method, status: StatusCode) {
        let method = match *method {
            Method::GET => "GET",
            Method::HEAD => "HEAD",
            Method::POST => "POST",
            _ => "other",
        };
        let labels = [route, method, status.as_str()].map(str::to_owned);

        metrics::with_local_recorder(&self.recorder, || REQUESTS.with_labels(labels).increment(1));
    }

    /// Renders all metrics in Prometheus' text format.
    pub(crate) fn render(&self) -> String {
        self.recorder.handle().render()
    }
}
