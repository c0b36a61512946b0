//! How long requests, reads of the store and the work for watches take, with etcd's names.

use std::{
    sync::{LazyLock, OnceLock},
    time::Instant,
};

use kv_proto::{Method, Service};
use metrics::{Histogram, describe_histogram, histogram};

const REQUEST_DURATION: &str = "etcd_server_request_duration_seconds";
pub(super) const RANGE_DURATION: &str = "etcd_server_range_duration_seconds";
const WATCH_BATCH_DURATION: &str =
    "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds";
pub(super) const WATCH_PER_EVENT_DURATION: &str =
    "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds";
const WATCH_CONTROL_DURATION: &str =
    "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds";
const WATCH_PROGRESS_DURATION: &str =
    "etcd_debugging_server_watch_send_loop_progress_duration_seconds";

/// Registers the descriptions for `/metrics`.
pub(super) fn describe() {
    describe_histogram!(
        REQUEST_DURATION,
        "Duration of calls about keys, leases, alarms and users, over gRPC and the JSON gateway."
    );
    describe_histogram!(
        RANGE_DURATION,
        "Duration of reading a range from the store, without the wait for the leader."
    );
    describe_histogram!(
        WATCH_BATCH_DURATION,
        "Duration of converting a batch of events into watch responses, excluding encoding and sending."
    );
    describe_histogram!(
        WATCH_PER_EVENT_DURATION,
        "Duration of converting a batch of events into watch responses, per event."
    );
    describe_histogram!(
        WATCH_CONTROL_DURATION,
        "Duration of serving a batch of requests that create or cancel watches, or ask for progress."
    );
    describe_histogram!(
        WATCH_PROGRESS_DURATION,
        "Duration of creating the periodic progress notifications of a watch stream."
    );
}

/// The durations of one type of request. As in etcd, a series appears with its first sample.
pub(crate) struct RequestDurations {
    /// The value of the label `type`.
    name: String,
    /// The series for failures, and the one for successes.
    by_success: [OnceLock<Histogram>; 2],
}

impl RequestDurations {
    /// `None` for methods that etcd does not measure.
    pub(crate) fn for_method(method: Method) -> Option<RequestDurations> {
        let name = method.name();
        // etcd labels the methods of the Auth service with the prefix `Auth`.
        let name = match method {
            Method::Range | Method::Put | Method::DeleteRange | Method::Txn => name.to_owned(),
            Method::LeaseGrant | Method::LeaseRevoke | Method::Alarm => name.to_owned(),
            Method::Compact => "Compaction".to_owned(),
            _ if Service::of_path(method.path()) != Some(Service::Auth) => return None,
            _ if name.starts_with("Auth") => name.to_owned(),
            _ => format!("Auth{name}"),
        };
        Some(RequestDurations::new(name))
    }

    pub(crate) fn read_only_txn() -> RequestDurations {
        RequestDurations::new("ReadonlyTxn".to_owned())
    }

    fn new(name: String) -> RequestDurations {
        let by_success = Default::default();
        RequestDurations { name, by_success }
    }

    pub(crate) fn record(&self, started_at: Instant, success: bool) {
        let series = self.by_success[usize::from(success)].get_or_init(
            || histogram!(REQUEST_DURATION, "type" => self.name.clone(), "success" => success.to_string()),
        );
        series.record(started_at.elapsed());
    }
}

/// Records a read of the store.
pub(crate) fn record_range(started_at: Instant, success: bool) {
    static BY_SUCCESS: [OnceLock<Histogram>; 2] = [const { OnceLock::new() }; 2];
    let series = BY_SUCCESS[usize::from(success)]
        .get_or_init(|| histogram!(RANGE_DURATION, "success" => success.to_string()));
    series.record(started_at.elapsed());
}

/// The durations of the work of watch streams.
pub(crate) struct WatchDurations {
    per_batch: Histogram,
    per_event: Histogram,
    /// Requests that create or cancel watches, or ask for progress.
    pub(crate) control: Histogram,
    /// Periodic progress notifications.
    pub(crate) progress: Histogram,
}

/// The histograms of all watch streams. The metrics recorder must be installed before the first
/// use.
pub(crate) static WATCHES: LazyLock<WatchDurations> = LazyLock::new(|| WatchDurations {
    per_batch: histogram!(WATCH_BATCH_DURATION),
    per_event: histogram!(WATCH_PER_EVENT_DURATION),
    control: histogram!(WATCH_CONTROL_DURATION),
    progress: histogram!(WATCH_PROGRESS_DURATION),
});

impl WatchDurations {
    /// Records a batch with this many events.
    pub(crate) fn record_batch(&self, started_at: Instant, events: usize) {
        if events > 0 {
            let seconds = started_at.elapsed().as_secs_f64();
            self.per_batch.record(seconds);
            self.per_event.record(seconds / events as f64);
        }
    }
}
