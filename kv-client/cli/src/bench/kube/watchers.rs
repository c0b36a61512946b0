//! The watches that fill the caches of API servers.

use kv_client::{Watch, WatchItem, prefix_end};
use kv_proto::etcdserverpb::WatchCreateRequest;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::args::KubeArgs;
use crate::bench::load::Results;
use crate::bench::watch::{SILENCE_MAX, clients, open};
use crate::{Failure, Global};

pub(super) struct Watchers {
    tasks: JoinSet<Followed>,
    /// The revision of the last write, once it is known.
    last: watch::Sender<Option<i64>>,
}

#[derive(Default)]
struct Followed {
    events: u64,
    /// Updates whose event has no previous value. An API server would list all pods again.
    incomplete: u64,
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
        let watches = open(&clients(global, args.watchers)?, args.watchers, &request).await?;
        let last = watch::Sender::new(None);
        let tasks = watches
            .into_iter()
            .map(|watch| follow(watch, last.subscribe()))
            .collect();
        Ok(Watchers { tasks, last })
    }

    /// Waits until all watchers have received this revision, and returns the number of their
    /// events.
    pub(super) async fn finish(self, revision: i64, results: &mut Results) -> u64 {
        self.last.send_replace(Some(revision));
        let mut events = 0;
        for followed in self.tasks.join_all().await {
            events += followed.events;
            if followed.incomplete > 0 {
                results.count_errors("previous value missing", followed.incomplete);
            }
            if !followed.has_caught_up {
                results.count_errors("watch did not catch up", 1);
            }
        }
        events
    }
}

async fn follow(mut watch: Watch, mut last: watch::Receiver<Option<i64>>) -> Followed {
    let mut followed = Followed::default();
    let mut reached = 0;
    loop {
        let awaited = *last.borrow_and_update();
        if awaited.is_some_and(|awaited| reached >= awaited) {
            followed.has_caught_up = true;
            return followed;
        }
        let item = tokio::select! {
            item = watch.next() => item,
            Ok(()) = last.changed() => continue,
            () = sleep(SILENCE_MAX), if awaited.is_some() => None,
        };
        match item {
            Some(Ok(WatchItem::Events { events, .. })) => {
                for event in &events {
                    let Some(kv) = &event.kv else { continue };
                    reached = kv.mod_revision;
                    followed.events += 1;
                    followed.incomplete += u64::from(kv.version > 1 && event.prev_kv.is_none());
                }
            }
            Some(Ok(_)) => {}
            Some(Err(_)) | None => return followed,
        }
    }
}
