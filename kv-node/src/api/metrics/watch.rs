//! The metrics of watches.
//!
//! They come from the hub, which distributes events to feeds. A feed is a client's watch stream or
//! a subscription inside the node.

use metrics::{Counter, Gauge};

use crate::telemetry::catalog;
use crate::watch::HubStats;

/// Handles for these metrics.
pub(in crate::api) struct WatchGauges {
    streams: Gauge,
    watches: Gauge,
    slow_watches: Gauge,
    queued_event_bytes: Gauge,
    events: Counter,
    times_fell_behind: Counter,
}

impl WatchGauges {
    pub(in crate::api) fn new() -> WatchGauges {
        WatchGauges {
            streams: catalog::MVCC_WATCH_STREAM.handle(),
            watches: catalog::MVCC_WATCHER.handle(),
            slow_watches: catalog::MVCC_SLOW_WATCHER.handle(),
            queued_event_bytes: catalog::WATCH_WAITING_BYTES.handle(),
            events: catalog::MVCC_EVENTS.handle(),
            times_fell_behind: catalog::WATCH_FELL_BEHIND.handle(),
        }
    }

    pub(in crate::api) fn update(&self, stats: &HubStats) {
        self.streams.set(stats.feeds as f64);
        self.watches.set(stats.watches as f64);
        self.slow_watches.set(stats.behind as f64);
        self.queued_event_bytes.set(stats.waiting_bytes as f64);
        self.events.absolute(stats.events);
        self.times_fell_behind.absolute(stats.fell_behind);
    }
}
