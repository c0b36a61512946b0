//! A client that watches all keys of a run and records the events.

use std::time::Duration;

use kv_client::{Client, Error, Watch, WatchItem};
use kv_proto::etcdserverpb::WatchCreateRequest;
use kv_proto::mvccpb::{self, event::EventType};
use quorate_checkers::{
    history::{
        ANY_ENDPOINT, Answer, Event, Keys, Outcome, Reply, Request, WatchEnd, WatchResponse,
    },
    wire::{key_and_range_end, key_value as to_history_key_value, text as to_text},
};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Recorder, workload_client};
use crate::cluster::Endpoint;

/// The watch is reopened after this time, to limit the size of a record.
const REOPEN_INTERVAL: Duration = Duration::from_secs(20);
/// How long the watch continues after the other clients have stopped.
const DRAIN_DURATION: Duration = Duration::from_secs(2);
/// Pause before another attempt to open the watch.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The unfinished history record of the watch, from when it was last opened or interrupted.
struct PendingRecord {
    start_ns: u64,
    /// `None` if the watch starts after `created_revision`.
    start_revision: Option<u64>,
    endpoint: String,
    /// The revision at which the watch was created, or after which it was resumed. It is 0 while an
    /// interrupted watch has not resumed yet.
    created_revision: u64,
    responses: Vec<WatchResponse>,
}

struct Watcher {
    recorder: Recorder,
    client_id: u32,
    /// The number of the watch in the history.
    watch_id: u64,
    endpoints: watch::Receiver<Vec<Endpoint>>,
    /// The index of the only node to use; `None` to use any node.
    pinned_node: Option<usize>,
    stop: watch::Receiver<bool>,
}

/// Watches all keys until `stop` is set, and for [`DRAIN_DURATION`] after that.
pub(super) async fn run(
    recorder: Recorder,
    endpoints: watch::Receiver<Vec<Endpoint>>,
    pinned_node: Option<usize>,
    stop: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let mut watcher = Watcher {
        client_id: recorder.next_client_id(),
        watch_id: recorder.next_unique_id(),
        recorder,
        endpoints,
        pinned_node,
        stop,
    };

    let mut start_revision = None;
    while !*watcher.stop.borrow() {
        start_revision = watcher.watch_once(start_revision).await?;
    }
    Ok(())
}

impl Watcher {
    /// Opens the watch and records it until it must be reopened. Returns the `start_revision` for
    /// the next call. That is `None`, which starts after the current revision, until the watch has
    /// been opened once.
    async fn watch_once(&mut self, start_revision: Option<u64>) -> anyhow::Result<Option<u64>> {
        let (client, endpoint) = self.new_client()?;
        let start_ns = self.recorder.now_ns();
        let (key, range_end) = key_and_range_end(&self.keys());
        let create = WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision: start_revision.unwrap_or(0).cast_signed(),
            prev_kv: true,
            progress_notify: true,
            ..WatchCreateRequest::default()
        };

        let mut watch = match client.watch(create).await {
            Ok(watch) => watch,
            Err(error) => {
                let request = self.history_request(start_revision);
                let outcome = Outcome::Failed(error.to_string());
                self.recorder
                    .record(self.client_id, &endpoint, start_ns, request, outcome);
                tokio::time::sleep(RETRY_INTERVAL).await;
                return Ok(start_revision);
            }
        };

        let mut pending = PendingRecord {
            start_ns,
            start_revision,
            endpoint,
            created_revision: watch.created_revision().cast_unsigned(),
            responses: Vec::new(),
        };
        let end = self.receive_responses(&mut watch, &mut pending).await;

        let next_revision = match end {
            WatchEnd::Compacted { compact_revision } => compact_revision,
            _ => watch.next_revision().cast_unsigned(),
        };
        self.finish_record(pending, end);
        Ok(Some(next_revision))
    }

    /// Adds responses to `pending` until the watch ends or it is time to close it. The client
    /// library resumes an interrupted watch automatically, which begins a new record.
    async fn receive_responses(
        &mut self,
        watch: &mut Watch,
        pending: &mut PendingRecord,
    ) -> WatchEnd {
        let reopen_at = Instant::now() + REOPEN_INTERVAL;
        let mut stop = self.stop.clone();
        let time_to_close = async move {
            let stop_requested = async { stop.wait_for(|stop| *stop).await.is_ok() };
            if let Ok(true) = tokio::time::timeout_at(reopen_at, stop_requested).await {
                tokio::time::sleep(DRAIN_DURATION).await;
            }
        };
        let mut time_to_close = std::pin::pin!(time_to_close);

        loop {
            let item = tokio::select! {
                item = watch.next() => item,
                () = &mut time_to_close => return WatchEnd::Closed,
            };

            let at_ns = self.recorder.now_ns();
            match item {
                Some(Ok(WatchItem::Events { events, revision })) => {
                    pending.responses.push(WatchResponse {
                        at_ns,
                        revision: revision.cast_unsigned(),
                        events: events.into_iter().map(to_history_event).collect(),
                    })
                }
                Some(Ok(WatchItem::Progress { revision })) => {
                    pending.responses.push(WatchResponse {
                        at_ns,
                        revision: revision.cast_unsigned(),
                        events: Vec::new(),
                    })
                }
                Some(Ok(WatchItem::Interrupted { reason })) => {
                    let start_revision = Some(watch.next_revision().cast_unsigned());
                    let next = PendingRecord {
                        start_ns: at_ns,
                        start_revision,
                        endpoint: pending.endpoint.clone(),
                        created_revision: 0,
                        responses: Vec::new(),
                    };
                    self.finish_record(std::mem::replace(pending, next), WatchEnd::Broken(reason));
                }
                Some(Ok(WatchItem::Resumed { revision, endpoint })) => {
                    // `revision` is the first one that the resumed watch delivers.
                    pending.created_revision = revision.cast_unsigned().saturating_sub(1);
                    pending.endpoint = self.node_name(&endpoint);
                }
                Some(Ok(_)) => {}
                Some(Err(Error::Compacted { revision })) => {
                    let compact_revision = revision.cast_unsigned();
                    return WatchEnd::Compacted { compact_revision };
                }
                Some(Err(error)) => return WatchEnd::Canceled(error.to_string()),
                None => return WatchEnd::Closed,
            }
        }
    }

    fn finish_record(&self, pending: PendingRecord, end: WatchEnd) {
        let request = self.history_request(pending.start_revision);
        let outcome = Outcome::Ok(Answer {
            revision: pending.created_revision,
            reply: Reply::Watch {
                responses: pending.responses,
                end,
            },
        });

        self.recorder.record(
            self.client_id,
            &pending.endpoint,
            pending.start_ns,
            request,
            outcome,
        );
    }

    /// All keys of the run.
    fn keys(&self) -> Keys {
        Keys::Prefix(self.recorder.prefix().to_owned())
    }

    fn history_request(&self, start_revision: Option<u64>) -> Request {
        Request::Watch {
            watch: self.watch_id,
            keys: self.keys(),
            start_revision,
            prev_kv: true,
        }
    }

    /// The name of the node at `host:port`.
    fn node_name(&self, address: &str) -> String {
        let endpoints = self.endpoints.borrow();
        let endpoint = endpoints
            .iter()
            .find(|endpoint| endpoint.url.ends_with(address));
        endpoint.map_or_else(|| address.to_owned(), |endpoint| endpoint.name.clone())
    }

    /// A new client for the current nodes, and the name of its endpoint in the history.
    fn new_client(&mut self) -> anyhow::Result<(Client, String)> {
        let endpoints = self.endpoints.borrow_and_update().clone();
        match self.pinned_node {
            None => Ok((workload_client(&endpoints)?, ANY_ENDPOINT.to_owned())),
            Some(index) => {
                let endpoint = endpoints[index % endpoints.len()].clone();
                Ok((
                    workload_client(std::slice::from_ref(&endpoint))?,
                    endpoint.name,
                ))
            }
        }
    }
}

fn to_history_event(event: mvccpb::Event) -> Event {
    let deleted = event.r#type() == EventType::Delete;
    let kv = event.kv.unwrap_or_default();
    let prev = event.prev_kv.map(to_history_key_value);

    if deleted {
        Event::Delete {
            key: to_text(&kv.key),
            revision: kv.mod_revision.cast_unsigned(),
            prev,
        }
    } else {
        Event::Put {
            kv: to_history_key_value(kv),
            prev,
        }
    }
}
