//! Request counters. They belong to an app, not to the process, so that several apps in one process
//! have separate ones.

use http::{Method, StatusCode};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};

const REQUESTS_TOTAL: &str = "quorate_web_http_requests_total";

/// Counts requests. Every label has few values: routes are patterns, not paths.
pub(crate) struct RequestMetrics {
    recorder: PrometheusRecorder,
}

impl RequestMetrics {
    pub(crate) fn new() -> RequestMetrics {
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || {
            metrics::describe_counter!(REQUESTS_TOTAL, "Requests by route, method and status.");
        });
        RequestMetrics { recorder }
    }

    pub(crate) fn record_request(&self, route: &str, method: &Method, status: StatusCode) {
        let method = match *method {
            Method::GET => "GET",
            Method::HEAD => "HEAD",
            Method::POST => "POST",
            _ => "other",
        };
        let labels = [
            ("route", route.to_owned()),
            ("method", method.to_owned()),
            ("status", status.as_str().to_owned()),
        ];

        metrics::with_local_recorder(&self.recorder, || {
            metrics::counter!(REQUESTS_TOTAL, &labels).increment(1)
        });
    }

    /// Renders all metrics in Prometheus' text format.
    pub(crate) fn render(&self) -> String {
        self.recorder.handle().render()
    }
}
