//! How long requests, reads of the store and the work for watches take, with etcd's names.

use std::{
    sync::{LazyLock, OnceLock},
    time::Instant,
};

use kv_proto::{Method, Service};
use metrics::Histogram;

use super::catalog;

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
        let series = self.by_success[usize::from(success)].get_or_init(|| {
            catalog::SERVER_REQUEST_DURATION.with_labels([self.name.clone(), success.to_string()])
        });
        series.record(started_at.elapsed());
    }
}

/// Records a read of the store.
pub(crate) fn record_range(started_at: Instant, success: bool) {
    static BY_SUCCESS: [OnceLock<Histogram>; 2] = [const { OnceLock::new() }; 2];
    let series = BY_SUCCESS[usize::from(success)]
        .get_or_init(|| catalog::SERVER_RANGE_DURATION.with_labels([success.to_string()]));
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
    per_batch: catalog::WATCH_LOOP_WATCH_STREAM_DURATION.handle(),
    per_event: catalog::WATCH_LOOP_WATCH_STREAM_DURATION_PER_EVENT.handle(),
    control: catalog::WATCH_LOOP_CONTROL_STREAM_DURATION.handle(),
    progress: catalog::WATCH_LOOP_PROGRESS_DURATION.handle(),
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
