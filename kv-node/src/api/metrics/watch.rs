//! The metrics of watches.
//!
//! They come from the hub, which distributes events to feeds. A feed is a client's watch stream or
//! a subscription inside the node.

use metrics::{Counter, Gauge, counter, describe_counter, describe_gauge, gauge};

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
        describe_gauge!(
            "etcd_debugging_mvcc_watch_stream_total",
            "Number of watch streams, including internal ones."
        );
        describe_gauge!(
            "etcd_debugging_mvcc_watcher_total",
            "Open watches on this node, including internal ones."
        );
        describe_gauge!(
            "etcd_debugging_mvcc_slow_watcher_total",
            "Watches that are behind and read past events."
        );
        describe_gauge!(
            "quorate_watch_waiting_bytes",
            "Bytes of events queued for slow clients."
        );
        describe_counter!(
            "etcd_debugging_mvcc_events_total",
            "Events delivered to watches."
        );
        describe_counter!(
            "quorate_watch_fell_behind_total",
            "Number of times a watch stream fell behind and continued from the history."
        );

        WatchGauges {
            streams: gauge!("etcd_debugging_mvcc_watch_stream_total"),
            watches: gauge!("etcd_debugging_mvcc_watcher_total"),
            slow_watches: gauge!("etcd_debugging_mvcc_slow_watcher_total"),
            queued_event_bytes: gauge!("quorate_watch_waiting_bytes"),
            events: counter!("etcd_debugging_mvcc_events_total"),
            times_fell_behind: counter!("quorate_watch_fell_behind_total"),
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
