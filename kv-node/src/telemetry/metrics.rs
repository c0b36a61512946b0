//! Metrics that all nodes in this process share. Each node shows them on its `/metrics` page, where
//! `crate::api` adds its own.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use kv_proto::Method;
use metrics::{Counter, Histogram};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};

use super::{catalog, durations, scrub};

/// How often samples are merged into the buckets of their histograms, so that they do not
/// accumulate if the metrics are never scraped.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Upper bounds for durations, in seconds: etcd's (1 ms doubled up to 8.192 s) and three smaller
/// ones for fast disks.
const DURATION_BUCKETS: [f64; 17] = [
    0.000_125, 0.000_25, 0.000_5, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256,
    0.512, 1.024, 2.048, 4.096, 8.192,
];

/// Upper bounds for the TTLs of leases, in seconds: etcd's, up to 97 days.
const TTL_BUCKETS: [f64; 24] = exponential_buckets(1.0);

/// Upper bounds for reads of the store, in seconds: etcd's, up to 52 s.
const RANGE_BUCKETS: [f64; 20] = exponential_buckets(0.000_1);

/// Upper bounds for the duration of gRPC calls, in seconds: etcd's, which are the defaults of
/// Prometheus' library for Go.
const CALL_BUCKETS: [f64; 11] = [
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];

/// Bounds that are each twice the one before.
pub(super) const fn exponential_buckets<const COUNT: usize>(first: f64) -> [f64; COUNT] {
    let mut bounds = [first; COUNT];
    let mut index = 1;
    while index < COUNT {
        bounds[index] = bounds[index - 1] * 2.0;
        index += 1;
    }
    bounds
}

/// Whether the duration of gRPC calls is measured.
static RECORDS_CALL_DURATIONS: AtomicBool = AtomicBool::new(false);
/// Set by `install`. It holds `None` if the program has installed its own recorder.
static RECORDER_HANDLE: OnceLock<Option<PrometheusHandle>> = OnceLock::new();

/// Installs the process's recorder; further calls do nothing.
///
/// Handles that are created before this call count nothing, so call it first. If the program has
/// installed its own recorder, that one stays, and `/metrics` does not show its metrics.
pub(crate) fn install() {
    RECORDER_HANDLE.get_or_init(|| {
        let buckets: [(_, &[f64]); 5] = [
            (Matcher::Suffix("_duration_seconds".into()), &DURATION_BUCKETS),
            (Matcher::Full(catalog::WATCH_LOOP_WATCH_STREAM_DURATION_PER_EVENT.name().into()), &DURATION_BUCKETS),
            (Matcher::Full(catalog::SERVER_RANGE_DURATION.name().into()), &RANGE_BUCKETS),
            (Matcher::Full(catalog::LEASE_TTL.name().into()), &TTL_BUCKETS),
            (Matcher::Full(catalog::GRPC_SERVER_HANDLING.name().into()), &CALL_BUCKETS),
        ];
        let mut buckets = buckets.into_iter();
        let recorder = buckets
            .try_fold(PrometheusBuilder::new(), |builder, (metrics, bounds)| {
                builder.set_buckets_for_metric(metrics, bounds)
            })
            .expect("there are buckets")
            .build_recorder();

        let handle = recorder.handle();
        metrics::set_global_recorder(recorder).ok()?;
        catalog::describe();
        register_process_metrics();

        let upkeep_handle = handle.clone();
        let spawn_result = thread::Builder::new().name("metrics-upkeep".into()).spawn(move || {
            loop {
                thread::sleep(UPKEEP_INTERVAL);
                upkeep_handle.run_upkeep();
            }
        });
        if let Err(error) = spawn_result {
            tracing::warn!(%error, "cannot start a thread for metrics; histograms are only processed when scraped");
        }
        Some(handle)
    });
}

/// Makes the metrics of the layers below the API appear before their first event.
fn register_process_metrics() {
    super::audit::register_metrics();
    super::archive_status::register_metrics();
    // Creating the handles registers the watch histograms before their first sample.
    std::sync::LazyLock::force(&durations::WATCHES);
    scrub::register_metrics();
    super::damage::register_metrics();
    super::instruments::Rejections::register_metrics();

    // Adding 0 makes a counter appear before its first event.
    slow_applies().increment(0);
    for metric in [
        catalog::SERVER_HEARTBEAT_SEND_FAILURES,
        catalog::SERVER_READ_INDEXES_FAILED,
        catalog::SERVER_SLOW_READ_INDEXES,
    ] {
        metric.handle().increment(0);
    }
}

/// Counts a linearizable read whose read index was slow to arrive or, with `is_failed`, never did.
pub(crate) fn record_late_read_index(is_failed: bool) {
    let metric = if is_failed {
        catalog::SERVER_READ_INDEXES_FAILED
    } else {
        catalog::SERVER_SLOW_READ_INDEXES
    };
    metric.handle().increment(1);
}

/// Records how long a backup took.
pub(crate) fn record_backup_duration(duration: Duration) {
    catalog::DISK_BACKEND_SNAPSHOT_DURATION
        .handle()
        .record(duration);
}

/// Measures how long the gRPC calls of this process take, as etcd does with `--metrics extensive`.
pub(crate) fn enable_call_durations() {
    RECORDS_CALL_DURATIONS.store(true, Ordering::Relaxed);
}

/// The histogram for the calls of a method, if they are measured.
pub(crate) fn call_histogram(method: Method) -> Option<Histogram> {
    install();
    RECORDS_CALL_DURATIONS.load(Ordering::Relaxed).then(|| {
        catalog::GRPC_SERVER_HANDLING.with_labels([
            method.name(),
            method.service(),
            method.kind().name(),
        ])
    })
}

/// The counter of batches that were slow to apply.
pub(crate) fn slow_applies() -> Counter {
    catalog::SERVER_SLOW_APPLY.handle()
}

/// Counts the bytes of gRPC messages from and to clients, or another member.
#[derive(Debug)]
pub(crate) struct TrafficCounters {
    /// Bytes received.
    pub(crate) received: Counter,
    /// Bytes sent.
    pub(crate) sent: Counter,
}

impl TrafficCounters {
    /// The counters for clients. Those for members are in [`super::peers`].
    pub(crate) fn for_clients() -> Arc<TrafficCounters> {
        static CLIENTS: OnceLock<Arc<TrafficCounters>> = OnceLock::new();
        let counters = CLIENTS.get_or_init(|| {
            install();
            Arc::new(TrafficCounters {
                received: catalog::NETWORK_CLIENT_GRPC_RECEIVED_BYTES.handle(),
                sent: catalog::NETWORK_CLIENT_GRPC_SENT_BYTES.handle(),
            })
        });
        counters.clone()
    }
}

/// For [`kv_wal::Options::on_sync`]: records the duration of each sync in a histogram.
pub(crate) fn wal_sync_observer() -> kv_wal::SyncObserver {
    install();
    let syncs = catalog::DISK_WAL_FSYNC_DURATION.handle();
    Arc::new(move |duration| syncs.record(duration))
}

/// Counts leader changes seen by this process.
pub(crate) fn leader_changes() -> Counter {
    install();
    catalog::SERVER_LEADER_CHANGES_SEEN.handle()
}

pub(crate) fn set_leader_priority(priority: u8) {
    install();
    catalog::LEADER_PRIORITY.handle().set(priority);
}

/// Counts autopilot's changes of one kind.
pub(crate) fn autopilot_actions(action: &'static str) -> Counter {
    install();
    catalog::AUTOPILOT_ACTIONS.with_labels([action])
}

/// The recorded metrics in Prometheus' text format. Empty if the program has installed its own
/// recorder.
pub(crate) fn render() -> String {
    RECORDER_HANDLE
        .get()
        .and_then(Option::as_ref)
        .map(PrometheusHandle::render)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_metrics_are_rendered_with_their_buckets() {
        install();
        install();
        metrics::counter!("quorate_test_total").increment(3);
        metrics::histogram!("quorate_test_duration_seconds").record(0.0003);
        enable_call_durations();
        call_histogram(Method::ALL[0]).unwrap().record(0.003);

        let page = RECORDER_HANDLE
            .get()
            .and_then(Option::as_ref)
            .map(PrometheusHandle::render)
            .unwrap();
        assert!(page.contains("quorate_test_total 3"), "{page}");
        assert!(
            page.contains("quorate_test_duration_seconds_bucket{le=\"0.0005\"} 1"),
            "{page}"
        );
        assert!(
            page.contains("quorate_test_duration_seconds_bucket{le=\"0.00025\"} 0"),
            "{page}"
        );

        let call_bucket = page
            .lines()
            .find(|line| line.starts_with("grpc_server_handling_seconds_bucket"));
        assert!(
            call_bucket.is_some_and(|line| line.ends_with("le=\"0.005\"} 1")),
            "{page}"
        );
    }

    #[test]
    fn the_commit_histogram_measures_the_sync_of_the_store() {
        use kv_store::{Batch, Engine, SledOptions, ValueLog};

        let dir = tempfile::tempdir().unwrap();
        let engine = ValueLog::open(dir.path(), &SledOptions::default()).unwrap();
        let mut batch = Batch::default();
        batch.put("key".into(), "value".into());
        engine.batch(&batch).unwrap();

        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || engine.sync().unwrap());

        let page = recorder.handle().render();
        let expected = format!("{}_count 1", kv_store::COMMIT_DURATION);
        assert!(page.lines().any(|line| line == expected), "{page}");
    }
}
