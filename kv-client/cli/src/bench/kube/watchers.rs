//! Imitates the watches with which Kubernetes API servers keep their caches of pods up to date.

use kv_client::{Watch, WatchItem, prefix_end};
use kv_proto::etcdserverpb::WatchCreateRequest;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::args::KubeArgs;
use crate::bench::load::LoadResults;
use crate::bench::watch::{EVENT_TIMEOUT, create_clients, open_watches};
use crate::{Failure, Global};

pub(super) struct Watchers {
    tasks: JoinSet<WatcherStats>,
    /// The revision of the last write, once it is known.
    final_revision: watch::Sender<Option<i64>>,
}

#[derive(Default)]
struct WatcherStats {
    events: u64,
    /// Updates whose event has no previous value. An API server would list all pods again.
    missing_prev_kv: u64,
    has_caught_up: bool,
}

impl Watchers {
    /// Opens the watches, each on a connection of its own.
    pub(super) async fn start(global: &Global, args: &KubeArgs) -> Result<Watchers, Failure> {
        let request = WatchCreateRequest {
            key: args.prefix.clone().into(),
            range_end: prefix_end(args.prefix.as_bytes()),
            prev_kv: true,
            progress_notify: true,
            ..Default::default()
        };
        let watches = open_watches(
            &create_clients(global, args.watchers)?,
            args.watchers,
            &request,
        )
        .await?;

        let final_revision = watch::Sender::new(None);
        let tasks = watches
            .into_iter()
            .map(|watch| receive_events(watch, final_revision.subscribe()))
            .collect();
        Ok(Watchers {
            tasks,
            final_revision,
        })
    }

    /// Waits until all watchers have received `revision` or timed out, and returns the total number
    /// of their events. Missing events and missing previous values count as errors in `results`.
    pub(super) async fn wait_for_revision(self, revision: i64, results: &mut LoadResults) -> u64 {
        self.final_revision.send_replace(Some(revision));

        let mut events = 0;
        for stats in self.tasks.join_all().await {
            events += stats.events;
            if stats.missing_prev_kv > 0 {
                results.count_errors("previous value missing", stats.missing_prev_kv);
            }
            if !stats.has_caught_up {
                results.count_errors("watch did not catch up", 1);
            }
        }
        events
    }
}

/// Counts events until the watch reaches the final revision or fails. Once that revision is known,
/// it also gives up after `EVENT_TIMEOUT` without an event.
async fn receive_events(
    mut watch: Watch,
    mut final_revision: watch::Receiver<Option<i64>>,
) -> WatcherStats {
    let mut stats = WatcherStats::default();
    let mut received_revision = 0;
    loop {
        let target = *final_revision.borrow_and_update();
        if target.is_some_and(|target| received_revision >= target) {
            stats.has_caught_up = true;
            return stats;
        }

        let item = tokio::select! {
            item = watch.next() => item,
            Ok(()) = final_revision.changed() => continue,
            () = sleep(EVENT_TIMEOUT), if target.is_some() => None,
        };
        match item {
            Some(Ok(WatchItem::Events { events, .. })) => {
                for event in &events {
                    let Some(kv) = &event.kv else { continue };
                    received_revision = kv.mod_revision;
                    stats.events += 1;
                    let is_update = kv.version > 1;
                    if is_update && event.prev_kv.is_none() {
                        stats.missing_prev_kv += 1;
                    }
                }
            }
            Some(Ok(_)) => {}
            Some(Err(_)) | None => return stats,
        }
    }
}
