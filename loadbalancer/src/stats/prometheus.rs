//! The snapshot in Prometheus's text format. The text is written by the library that the nodes use.
//!
//! The library only formats the values. Its recorder is not used, because it cannot import the
//! bucket counts of a histogram, and would store every duration until the next scrape.
//!
//! The snapshot is the balancer's statistics at one moment. A *pool* is a group of interchangeable
//! backends, and a *finding* is a problem that the balancer has detected.

use std::fmt::Display;

use kv_serve::MetricInfo;
use metrics::{Key, Label};
use metrics_exporter_prometheus::LabelSet;
use metrics_exporter_prometheus::formatting::{
    write_help_line, write_metric_line, write_type_line,
};

use super::certificates::{CertificateReport, FINDING_CODES};
use super::snapshot::{BackendSnapshot, PoolSnapshot, Snapshot};
use crate::backend::health::State;
use crate::telemetry::histogram::BUCKET_BOUNDS_US;
use crate::telemetry::responses::STATUS_CLASSES;

/// Only the samples of a histogram have a suffix after the name of their metric.
const NO_SUFFIX: Option<&str> = None;

/// `None` if the pool does not have this metric.
type PoolValue = fn(&PoolSnapshot) -> Option<u64>;
type BackendValue = fn(&BackendSnapshot) -> u64;

const POOL_LABELS: &[&str] = &["pool", "service", "route"];
const BACKEND_LABELS: &[&str] = &["pool", "service", "route", "backend"];

const BUILD_INFO: MetricInfo = MetricInfo::gauge(
    "quorate_lb_build_info",
    &["version"],
    "The version of the balancer.",
);
const DRAINING: MetricInfo = MetricInfo::gauge(
    "quorate_lb_draining",
    &[],
    "1 while the balancer is draining.",
);
const BACKEND_INFO: MetricInfo = MetricInfo::gauge(
    "quorate_lb_backend_info",
    &["pool", "service", "route", "backend", "name"],
    "The name of the backend, if it has one.",
);
const RESPONSES: MetricInfo = MetricInfo::counter(
    "quorate_lb_responses_total",
    &["pool", "class"],
    "Responses of the listener by status class, including the balancer's own.",
);
const REQUEST_DURATION: MetricInfo = MetricInfo::histogram(
    "quorate_lb_request_duration_seconds",
    POOL_LABELS,
    "Time to the head of the response, in seconds.",
);
const CERTIFICATE_EXPIRY: MetricInfo = MetricInfo::gauge(
    "quorate_lb_certificate_expiry_timestamp_seconds",
    &["flag"],
    "Expiry time of the certificate in use for this flag, in seconds since the Unix epoch.",
);
const FINDINGS: MetricInfo = MetricInfo::gauge(
    "quorate_lb_findings",
    &["code"],
    "1 while the balancer has a finding about certificates with this code, else 0.",
);

/// Each metric of a pool, and how to read its value.
const POOL_METRICS: [(MetricInfo, PoolValue); 14] = [
    (
        MetricInfo::gauge(
            "quorate_lb_client_connections",
            &["pool"],
            "Open client connections.",
        ),
        |p| Some(p.clients.as_ref()?.connections as u64),
    ),
    (
        MetricInfo::counter(
            "quorate_lb_client_connections_rejected_total",
            &["pool"],
            "Rejected client connections.",
        ),
        |p| Some(p.clients.as_ref()?.connections_rejected),
    ),
    (
        MetricInfo::counter(
            "quorate_lb_requests_total",
            POOL_LABELS,
            "Requests from clients.",
        ),
        |p| Some(p.requests),
    ),
    (
        MetricInfo::counter(
            "quorate_lb_cached_total",
            POOL_LABELS,
            "Requests answered from the cache.",
        ),
        |p| Some(p.cached),
    ),
    (
        MetricInfo::counter(
            "quorate_lb_retries_total",
            POOL_LABELS,
            "Retries on another backend.",
        ),
        |p| Some(p.retries),
    ),
    (
        MetricInfo::counter(
            "quorate_lb_retries_denied_total",
            POOL_LABELS,
            "Requests that were not retried because too many had failed.",
        ),
        |p| Some(p.retries_denied),
    ),
    (
        MetricInfo::gauge(
            "quorate_lb_circuit_open",
            POOL_LABELS,
            "1 if requests fail immediately, because all backends are ejected.",
        ),
        |p| Some(u64::from(p.circuit == "open")),
    ),
    (
        MetricInfo::gauge(
            "quorate_lb_circuit_half_open",
            POOL_LABELS,
            "1 if a trial request is testing whether the service has recovered.",
        ),
        |p| Some(u64::from(p.circuit == "half open")),
    ),
    (
        MetricInfo::counter(
            "quorate_lb_undelivered_total",
            POOL_LABELS,
            "Requests that no backend accepted.",
        ),
        |p| Some(p.undelivered),
    ),
    (
        MetricInfo::counter(
            "quorate_lb_broken_total",
            POOL_LABELS,
            "Requests with an unknown outcome.",
        ),
        |p| Some(p.broken),
    ),
    (
        MetricInfo::counter(
            "quorate_lb_rejected_total",
            POOL_LABELS,
            "Requests rejected because of a limit.",
        ),
        |p| Some(p.rejected),
    ),
    (
        MetricInfo::counter(
            "quorate_lb_all_down_picks_total",
            POOL_LABELS,
            "Requests sent although no backend was up.",
        ),
        |p| Some(p.all_down_picks),
    ),
    (
        MetricInfo::gauge(
            "quorate_lb_usable_backends",
            POOL_LABELS,
            "Usable backends.",
        ),
        |p| p.can_have_backends.then_some(p.usable as u64),
    ),
    (
        MetricInfo::gauge(
            "quorate_lb_rejected_announcements",
            &["pool"],
            "Announced keys, addresses and paths that are ignored.",
        ),
        |p| Some(p.rejections.as_ref()?.count as u64),
    ),
];

/// Each metric of a backend, and how to read its value.
const BACKEND_METRICS: [(MetricInfo, BackendValue); 12] = [
    (
        MetricInfo::gauge(
            "quorate_lb_backend_up",
            BACKEND_LABELS,
            "1 if the backend is up.",
        ),
        |b| u64::from(b.state == State::Up),
    ),
    (
        MetricInfo::gauge(
            "quorate_lb_backend_circuit_open",
            BACKEND_LABELS,
            "1 if the backend is ejected because requests to it failed.",
        ),
        |b| u64::from(b.state == State::Ejected),
    ),
    (
        MetricInfo::gauge(
            "quorate_lb_backend_circuit_half_open",
            BACKEND_LABELS,
            "1 if a trial request is testing whether the backend has recovered.",
        ),
        |b| u64::from(b.state == State::HalfOpen),
    ),
    (
        MetricInfo::gauge(
            "quorate_lb_backend_wrong_cluster",
            BACKEND_LABELS,
            "1 if the backend belongs to a different cluster than the one served.",
        ),
        |b| u64::from(b.state == State::WrongCluster),
    ),
    (
        MetricInfo::gauge(
            "quorate_lb_backend_in_flight",
            BACKEND_LABELS,
            "Requests in flight.",
        ),
        |b| b.in_flight as u64,
    ),
    (
        MetricInfo::gauge(
            "quorate_lb_backend_connections",
            BACKEND_LABELS,
            "Open connections to the backend.",
        ),
        |b| b.connections as u64,
    ),
    (
        MetricInfo::counter(
            "quorate_lb_backend_requests_total",
            BACKEND_LABELS,
            "Attempts to send a request to the backend.",
        ),
        |b| b.requests,
    ),
    (
        MetricInfo::counter(
            "quorate_lb_backend_errors_total",
            BACKEND_LABELS,
            "Failed attempts.",
        ),
        |b| b.errors,
    ),
    (
        MetricInfo::counter(
            "quorate_lb_backend_retries_total",
            BACKEND_LABELS,
            "Failed attempts that were retried on another backend.",
        ),
        |b| b.retries,
    ),
    (
        MetricInfo::counter(
            "quorate_lb_backend_ejections_total",
            BACKEND_LABELS,
            "Ejections of the backend.",
        ),
        |b| b.ejections,
    ),
    (
        MetricInfo::counter(
            "quorate_lb_backend_checks_total",
            BACKEND_LABELS,
            "Health checks.",
        ),
        |b| b.checks,
    ),
    (
        MetricInfo::counter(
            "quorate_lb_backend_checks_failed_total",
            BACKEND_LABELS,
            "Failed health checks.",
        ),
        |b| b.checks_failed,
    ),
];

/// Every metric of the balancer. The reference is generated from this list.
#[must_use]
pub fn all_metrics() -> Vec<MetricInfo> {
    let mut metrics = vec![
        BUILD_INFO,
        DRAINING,
        BACKEND_INFO,
        RESPONSES,
        REQUEST_DURATION,
        CERTIFICATE_EXPIRY,
        FINDINGS,
    ];
    metrics.extend(POOL_METRICS.map(|(metric, _)| metric));
    metrics.extend(BACKEND_METRICS.map(|(metric, _)| metric));
    metrics
}

/// Renders the metrics of the balancer and its pools.
pub(super) fn render(snapshot: &Snapshot) -> String {
    let mut out = String::with_capacity(8 << 10);
    let name = write_header(&mut out, &BUILD_INFO);
    let version = label_set(vec![Label::new("version", snapshot.version)]);
    write_sample(&mut out, name, NO_SUFFIX, &version, 1);

    let name = write_header(&mut out, &DRAINING);
    let draining = u8::from(snapshot.draining);
    write_sample(&mut out, name, NO_SUFFIX, &label_set(Vec::new()), draining);

    for (metric, read_value) in POOL_METRICS {
        let name = write_header(&mut out, &metric);
        for pool in &snapshot.pools {
            if let Some(value) = read_value(pool) {
                write_sample(
                    &mut out,
                    name,
                    NO_SUFFIX,
                    &label_set(pool_labels(pool)),
                    value,
                );
            }
        }
    }

    for (metric, read_value) in BACKEND_METRICS {
        let name = write_header(&mut out, &metric);
        for pool in &snapshot.pools {
            for backend in &pool.backends {
                let labels = label_set(backend_labels(pool, backend));
                write_sample(&mut out, name, NO_SUFFIX, &labels, read_value(backend));
            }
        }
    }

    let name = write_header(&mut out, &BACKEND_INFO);
    for pool in &snapshot.pools {
        write_backend_names(&mut out, name, pool);
    }

    let name = write_header(&mut out, &RESPONSES);
    for pool in &snapshot.pools {
        write_status_classes(&mut out, name, pool);
    }

    let name = write_header(&mut out, &REQUEST_DURATION);
    for pool in &snapshot.pools {
        write_duration_histogram(&mut out, name, pool);
    }
    out
}

fn write_status_classes(out: &mut String, name: &str, pool: &PoolSnapshot) {
    let Some(responses) = pool.responses else {
        return;
    };

    for (class, count) in STATUS_CLASSES.into_iter().zip(responses.counts) {
        let mut labels = pool_labels(pool);
        labels.push(Label::new("class", class));
        write_sample(out, name, NO_SUFFIX, &label_set(labels), count);
    }
}

/// Renders the metrics about certificates.
pub(super) fn render_certificates(report: &CertificateReport) -> String {
    let mut out = String::new();

    let name = write_header(&mut out, &CERTIFICATE_EXPIRY);
    for validity in report.validities.values() {
        let labels = label_set(vec![Label::new("flag", validity.flag)]);
        write_sample(&mut out, name, NO_SUFFIX, &labels, validity.not_after);
    }

    let name = write_header(&mut out, &FINDINGS);
    for code in FINDING_CODES {
        let is_found = report.findings.iter().any(|finding| finding.code == code);
        let labels = label_set(vec![Label::new("code", code)]);
        write_sample(&mut out, name, NO_SUFFIX, &labels, u8::from(is_found));
    }
    out
}

/// Writes an info metric, whose value is always 1, with the name of each backend. As a label on the
/// other metrics, a name that appears or changes would start new time series.
fn write_backend_names(out: &mut String, metric: &str, pool: &PoolSnapshot) {
    for (address, name) in &pool.names {
        let mut labels = pool_labels(pool);
        labels.extend([
            Label::new("backend", address.clone()),
            Label::new("name", name.clone()),
        ]);
        write_sample(out, metric, NO_SUFFIX, &label_set(labels), 1);
    }
}

fn pool_labels(pool: &PoolSnapshot) -> Vec<Label> {
    let mut labels = vec![Label::new("pool", pool.kind.as_str())];
    if let Some(route) = &pool.route {
        labels.push(Label::new("service", route.service.clone()));
        labels.push(Label::new("route", route.path.clone()));
    }
    labels
}

fn backend_labels(pool: &PoolSnapshot, backend: &BackendSnapshot) -> Vec<Label> {
    let mut labels = pool_labels(pool);
    labels.push(Label::new("backend", backend.address.clone()));
    labels
}

/// Converts labels to the library's type, which can only be built from a metric's key. The key's
/// name is unused, and there are no global labels.
fn label_set(labels: Vec<Label>) -> LabelSet {
    LabelSet::from_key_and_global(&Key::from_parts("", labels), &Default::default())
}

/// Writes the `HELP` and `TYPE` lines of a metric, and returns its name. These lines appear even
/// without samples, so the system tests notice a metric that [`all_metrics`] lacks.
fn write_header(out: &mut String, metric: &MetricInfo) -> &'static str {
    let unit = None;
    write_help_line(out, metric.name, unit, NO_SUFFIX, metric.help);
    write_type_line(out, metric.name, unit, NO_SUFFIX, metric.kind.as_str());
    metric.name
}

fn write_sample(
    out: &mut String,
    name: &str,
    suffix: Option<&'static str>,
    labels: &LabelSet,
    value: impl Display,
) {
    let extra_label = None::<(_, &str)>;
    let unit = None;
    write_metric_line(out, name, suffix, labels, extra_label, value, unit);
}

fn write_duration_histogram(out: &mut String, name: &str, pool: &PoolSnapshot) {
    let labels = &label_set(pool_labels(pool));
    let (counts, sum_us) = &pool.duration;
    // The counts are cumulative, so the last bucket (`+Inf`) has the total.
    let total = counts[BUCKET_BOUNDS_US.len()];

    let bounds = BUCKET_BOUNDS_US
        .iter()
        .map(|us| micros_to_seconds(*us).to_string());
    for (bound, count) in bounds.chain(["+Inf".to_owned()]).zip(counts) {
        let bound = Some(("le", bound));
        let unit = None;
        write_metric_line(out, name, Some("bucket"), labels, bound, count, unit);
    }

    write_sample(out, name, Some("sum"), labels, micros_to_seconds(*sum_us));
    write_sample(out, name, Some("count"), labels, total);
}

#[allow(
    clippy::cast_precision_loss,
    reason = "microseconds of decades fit in 53 bits"
)]
fn micros_to_seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use super::*;
    use crate::backend::health::Thresholds;
    use crate::backend::{Backend, Kind};
    use crate::pool::Pool;
    use crate::stats::snapshot::{RouteSnapshot, pool_snapshot};
    use crate::upstream::Limits;

    /// The metrics page, if this pool belongs to a service with a path.
    fn render_pool(pool: &Pool) -> String {
        let route = RouteSnapshot {
            path: "/admin".into(),
            service: "storefront".into(),
        };
        render(&Snapshot {
            host: String::new(),
            version: "1.2.3",
            uptime_s: 0,
            draining: false,
            pools: vec![PoolSnapshot {
                route: Some(route),
                ..pool_snapshot(pool, SocketAddr::from(([127, 0, 0, 1], 80)))
            }],
        })
    }

    #[test]
    fn backends_that_are_gone_have_no_metrics() {
        let addr = SocketAddr::from(([127, 0, 0, 1], 3000));
        let in_flight_max = 1;
        let pool = Pool::for_service(in_flight_max);
        let backend = Backend::new(
            addr.into(),
            Kind::Web,
            Thresholds::default(),
            &Limits::default(),
        );
        pool.publish(vec![backend]);

        let line = "quorate_lb_backend_requests_total\
            {pool=\"web\",service=\"storefront\",route=\"/admin\",backend=\"127.0.0.1:3000\"} 0";
        let before = render_pool(&pool);
        assert!(before.lines().any(|actual| actual == line), "{before}");

        pool.publish(Vec::new());
        let after = render_pool(&pool);
        assert!(!after.contains("127.0.0.1:3000"), "{after}");
    }

    #[test]
    fn durations_are_counted_in_every_bucket_above_them() {
        let in_flight_max = 1;
        let pool = Pool::for_service(in_flight_max);
        for us in [100, 2_000, 9_000_000] {
            pool.totals.duration.observe(Duration::from_micros(us));
        }

        let page = render_pool(&pool);
        let (_, actual) = page
            .split_once("# HELP quorate_lb_request_duration_seconds ")
            .unwrap();
        let actual = actual.replace("quorate_lb_request_duration_seconds", "NAME");
        let actual = actual.replace(
            "pool=\"web\",service=\"storefront\",route=\"/admin\"",
            "LABELS",
        );

        let expected = r#"Time to the head of the response, in seconds.
# TYPE NAME histogram
NAME_bucket{LABELS,le="0.0001"} 1
NAME_bucket{LABELS,le="0.00025"} 1
NAME_bucket{LABELS,le="0.0005"} 1
NAME_bucket{LABELS,le="0.001"} 1
NAME_bucket{LABELS,le="0.0025"} 2
NAME_bucket{LABELS,le="0.005"} 2
NAME_bucket{LABELS,le="0.01"} 2
NAME_bucket{LABELS,le="0.025"} 2
NAME_bucket{LABELS,le="0.05"} 2
NAME_bucket{LABELS,le="0.1"} 2
NAME_bucket{LABELS,le="0.25"} 2
NAME_bucket{LABELS,le="0.5"} 2
NAME_bucket{LABELS,le="1"} 2
NAME_bucket{LABELS,le="5"} 2
NAME_bucket{LABELS,le="+Inf"} 3
NAME_sum{LABELS} 9.0021
NAME_count{LABELS} 3
"#;
        assert_eq!(actual, expected);
    }
}
