//! Clients that watch. If a watch breaks, it resumes on another node.
//!
//! Each watch is recorded in the history that the checkers verify after the run. `wire` converts
//! between their types and those of etcd's API.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kv_proto::{
    etcdserverpb::{self as pb, watch_client::WatchClient},
    mvccpb,
};
use parking_lot::Mutex;
use quorate_checkers::history::{
    Answer, Event, Keys, Outcome, Record, Reply, Request, WatchEnd, WatchResponse,
};
use quorate_checkers::wire::{self, key_and_range_end};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use crate::{
    clients::Client,
    net::{FIRST_CLIENT_HOST, Host},
};

/// The timeout for creating a watch.
const CREATE_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause before the next node is tried.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum time that a watch stays on one node.
const STREAM_DURATION_MAX: Duration = Duration::from_secs(120);

/// The last revision that each watch has received.
pub(crate) type WatchProgress = Arc<Mutex<BTreeMap<u64, u64>>>;

/// A client with one watch.
pub(crate) struct Watcher {
    client: Client,
    watch_id: u64,
    keys: Keys,
    prev_kv: bool,
    /// Where the watch resumes. `None` until it has first been created, at the current revision.
    next_revision: Option<u64>,
    progress: WatchProgress,
    shutdown: CancellationToken,
}

impl Watcher {
    /// A client that watches keys until `shutdown` is cancelled.
    pub(crate) fn new(
        mut client: Client,
        keys: Keys,
        progress: WatchProgress,
        shutdown: CancellationToken,
    ) -> Watcher {
        Watcher {
            watch_id: u64::from(client.number),
            prev_kv: client.random.chance_percent(30),
            client,
            keys,
            next_revision: None,
            progress,
            shutdown,
        }
    }

    /// Watches until `shutdown` is cancelled.
    pub(crate) async fn run(mut self) {
        while !self.shutdown.is_cancelled() {
            let node = self.client.random_node();
            let start_ns = self.client.trace.now_ns();
            let request = Request::Watch {
                watch: self.watch_id,
                keys: self.keys.clone(),
                start_revision: self.next_revision,
                prev_kv: self.prev_kv,
            };
            let outcome = match timeout(CREATE_TIMEOUT, self.open(node)).await {
                Ok(Ok((stream, revision))) => self.record_responses(stream, revision).await,
                Ok(Err(status)) => Outcome::Failed(status.message().to_owned()),
                Err(_) => Outcome::Failed("the client timed out".to_owned()),
            };

            let Client {
                number,
                trace,
                history,
                ..
            } = &self.client;
            trace.log(format_args!(
                "client {number} watched at node {node} {request:?}: {outcome:?}"
            ));
            history.lock().push(Record {
                client: *number,
                endpoint: format!("n{node}"),
                start_ns,
                end_ns: trace.now_ns(),
                request,
                outcome,
            });

            self.client.sleep_up_to(RETRY_DELAY).await;
        }
    }

    /// Creates the watch on a node. Returns its stream, and the revision of the store at that time.
    async fn open(&mut self, node: Host) -> Result<(Streaming<pb::WatchResponse>, u64), Status> {
        let client_host = FIRST_CLIENT_HOST + self.client.number as usize;
        let mut watches = WatchClient::new(self.client.net.client(client_host, node));
        let (key, range_end) = key_and_range_end(&self.keys);
        let create = pb::WatchCreateRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision: self.next_revision.unwrap_or(0).cast_signed(),
            prev_kv: self.prev_kv,
            ..Default::default()
        };
        let request = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
        };

        // The stream of requests stays open, because its end would end the watch.
        let requests =
            futures::StreamExt::chain(futures::stream::iter([request]), futures::stream::pending());
        let mut stream = watches.watch(requests).await?.into_inner();

        let first_response = stream.message().await?;
        let confirmation = first_response.filter(|response| response.created);
        let header = confirmation.and_then(|response| response.header);
        let header = header.ok_or_else(|| Status::internal("the watch was not created"))?;
        Ok((stream, header.revision.cast_unsigned()))
    }

    /// Records the responses until the watch ends, or is closed after a random time. `revision` is
    /// the revision of the store when the watch was created.
    async fn record_responses(
        &mut self,
        mut stream: Streaming<pb::WatchResponse>,
        revision: u64,
    ) -> Outcome {
        if self.next_revision.is_none() {
            self.next_revision = Some(revision + 1);
        }

        let mut responses = Vec::new();
        let duration = self
            .client
            .random
            .duration_in(Duration::from_secs(1)..STREAM_DURATION_MAX);
        let close_timer = tokio::time::sleep(duration);
        tokio::pin!(close_timer);
        let end = loop {
            let message = tokio::select! {
                biased;
                message = stream.message() => message,
                () = self.shutdown.cancelled() => break WatchEnd::Closed,
                () = &mut close_timer => break WatchEnd::Closed,
            };
            match message {
                Ok(Some(response)) if response.canceled => {
                    break self.handle_cancellation(&response);
                }
                Ok(Some(response)) => responses.push(self.handle_response(response)),
                Ok(None) => break WatchEnd::Broken("the stream ended".to_owned()),
                Err(status) => break WatchEnd::Broken(status.message().to_owned()),
            }
        };

        Outcome::Ok(Answer {
            revision,
            reply: Reply::Watch { responses, end },
        })
    }

    /// If the node has canceled the watch because of a compaction, it resumes at the oldest
    /// revision that is still available.
    fn handle_cancellation(&mut self, response: &pb::WatchResponse) -> WatchEnd {
        match u64::try_from(response.compact_revision) {
            Ok(compact_revision) if compact_revision > 0 => {
                self.next_revision = Some(compact_revision);
                WatchEnd::Compacted { compact_revision }
            }
            _ => WatchEnd::Canceled(response.cancel_reason.clone()),
        }
    }

    fn handle_response(&mut self, response: pb::WatchResponse) -> WatchResponse {
        let revision = response
            .header
            .map_or(0, |header| header.revision.cast_unsigned());
        let events: Vec<Event> = response.events.into_iter().map(convert_event).collect();
        if let Some(last_event) = events.last() {
            let last_revision = last_event.revision();
            self.next_revision = Some(last_revision + 1);
            self.progress.lock().insert(self.watch_id, last_revision);
        }

        WatchResponse {
            at_ns: self.client.trace.now_ns(),
            revision,
            events,
        }
    }
}

fn convert_event(event: mvccpb::Event) -> Event {
    let is_delete = event.r#type() == mvccpb::event::EventType::Delete;
    let kv = wire::key_value(event.kv.unwrap_or_default());
    let prev = event.prev_kv.map(wire::key_value);

    if is_delete {
        Event::Delete {
            key: kv.key,
            revision: kv.mod_revision,
            prev,
        }
    } else {
        Event::Put { kv, prev }
    }
}
