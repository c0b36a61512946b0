//! Watches against servers that end streams and cut connections.
//!
//! The guarantee under test: wherever the connection breaks, each event is returned exactly once,
//! in order and by whole revisions.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::channel::mpsc;
use futures::{SinkExt, StreamExt};
use kv_client::{Client, Config, Error, WatchItem};
use kv_proto::etcdserverpb::watch_request::RequestUnion;
use kv_proto::etcdserverpb::watch_server::{Watch, WatchServer};
use kv_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use kv_proto::mvccpb::{Event, KeyValue};
use proptest::collection::vec;
use proptest::prelude::*;
use tonic::codegen::BoxStream;
use tonic::transport::Server;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::support::TcpRelay;

const EMPTY_STORE_REVISION: i64 = 1;
const FIRST_WRITE_REVISION: i64 = 2;
/// The start revision of a watch that only wants future events.
const FROM_NOW: i64 = 0;

/// How a server ends a stream.
#[derive(Clone, Copy, Debug)]
enum StreamEnd {
    /// A normal end of the stream.
    Clean,
    /// The error of a member that is shutting down.
    Stopped,
    /// The error of a member that lost its leader.
    NoLeader,
    /// The connection is cut.
    Disconnect,
}

/// What a server does with one stream.
#[derive(Clone, Debug)]
struct StreamPlan {
    revisions_per_batch: usize,
    /// A batch with more events is sent as several responses, each of which is a fragment.
    events_per_fragment: usize,
    /// The number of responses before the end, including the one that confirms the creation, and
    /// how it ends. With `None`, all responses are sent and the stream stays open.
    end: Option<(usize, StreamEnd)>,
}

const UNINTERRUPTED: StreamPlan = StreamPlan {
    revisions_per_batch: 10,
    events_per_fragment: 100,
    end: None,
};

/// A node with a history and a script for its streams. After the end of the script, it sends
/// everything and keeps the stream open.
struct ScriptedNode {
    endpoint: String,
    /// The start revision of each watch request.
    start_revisions: Arc<Mutex<Vec<i64>>>,
}

#[derive(Clone)]
struct WatchService {
    history: Arc<Vec<Event>>,
    script: Arc<Mutex<VecDeque<StreamPlan>>>,
    start_revisions: Arc<Mutex<Vec<i64>>>,
    relay: Arc<TcpRelay>,
    /// If set, this one response is sent instead of the history.
    fixed_response: Option<WatchResponse>,
}

impl ScriptedNode {
    async fn start(history: &Arc<Vec<Event>>, script: Vec<StreamPlan>) -> ScriptedNode {
        ScriptedNode::start_with_response(history, script, None).await
    }

    async fn start_with_response(
        history: &Arc<Vec<Event>>,
        script: Vec<StreamPlan>,
        fixed_response: Option<WatchResponse>,
    ) -> ScriptedNode {
        let service = WatchService {
            history: history.clone(),
            script: Arc::new(Mutex::new(script.into())),
            start_revisions: Arc::default(),
            relay: Arc::default(),
            fixed_response,
        };
        let start_revisions = service.start_revisions.clone();

        let address = service
            .relay
            .clone()
            .serve(Server::builder().add_service(WatchServer::new(service)))
            .await;
        ScriptedNode {
            endpoint: address.to_string(),
            start_revisions,
        }
    }

    fn start_revisions(&self) -> Vec<i64> {
        self.start_revisions.lock().unwrap().clone()
    }
}

fn header_at_revision(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..Default::default()
    })
}

fn event_revision(event: &Event) -> i64 {
    event.kv.as_ref().unwrap().mod_revision
}

/// Builds a history with these numbers of events in consecutive revisions. The `version` field only
/// serves to distinguish the events of one revision.
fn build_history(event_counts: &[i64]) -> Arc<Vec<Event>> {
    let mut events = Vec::new();
    for (mod_revision, &event_count) in (FIRST_WRITE_REVISION..).zip(event_counts) {
        for version in 0..event_count {
            events.push(Event {
                kv: Some(KeyValue {
                    mod_revision,
                    version,
                    ..Default::default()
                }),
                ..Default::default()
            });
        }
    }
    Arc::new(events)
}

impl WatchService {
    /// The responses for a watch from a revision on.
    fn responses(&self, start_revision: i64, plan: &StreamPlan) -> Vec<WatchResponse> {
        if let Some(fixed_response) = &self.fixed_response {
            return vec![fixed_response.clone()];
        }

        let last_revision = self
            .history
            .last()
            .map_or(EMPTY_STORE_REVISION, event_revision);
        let requested_events: Vec<Event> = self
            .history
            .iter()
            .filter(|event| event_revision(event) >= start_revision)
            .cloned()
            .collect();
        let by_revision: Vec<&[Event]> = requested_events
            .chunk_by(|a, b| event_revision(a) == event_revision(b))
            .collect();

        let mut responses = Vec::new();
        for batch in by_revision.chunks(plan.revisions_per_batch) {
            let batch = batch.concat();
            let fragment_count = batch.chunks(plan.events_per_fragment).count();
            for (index, events) in batch.chunks(plan.events_per_fragment).enumerate() {
                responses.push(WatchResponse {
                    header: header_at_revision(last_revision),
                    events: events.to_vec(),
                    fragment: index + 1 < fragment_count,
                    ..Default::default()
                });
            }
        }
        responses
    }
}

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = BoxStream<WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        // The client must ask the server to end the stream if it loses its leader.
        assert_eq!(request.metadata().get("hasleader").unwrap(), "true");
        let mut requests = request.into_inner();
        let first_request = requests.message().await?.unwrap();
        let Some(RequestUnion::CreateRequest(create)) = first_request.request_union else {
            return Err(Status::invalid_argument("a create request comes first"));
        };

        self.start_revisions
            .lock()
            .unwrap()
            .push(create.start_revision);
        let plan = self
            .script
            .lock()
            .unwrap()
            .pop_front()
            .unwrap_or(UNINTERRUPTED);
        let responses = self.responses(create.start_revision, &plan);

        let (mut sender, receiver) = mpsc::channel(0);
        let relay = self.relay.clone();
        tokio::spawn(async move {
            let created = WatchResponse {
                header: header_at_revision(EMPTY_STORE_REVISION),
                created: true,
                ..Default::default()
            };
            let response_limit = plan.end.map_or(usize::MAX, |(count, _)| count);
            for response in [created].into_iter().chain(responses).take(response_limit) {
                if sender.send(Ok(response)).await.is_err() {
                    return;
                }
            }

            match plan.end {
                // Keep the stream open until the client closes it.
                None => while let Ok(Some(_)) = requests.message().await {},
                Some((_, StreamEnd::Clean)) => {}
                Some((_, StreamEnd::Stopped)) => {
                    let _ = sender
                        .send(Err(Status::unavailable("etcdserver: server stopped")))
                        .await;
                }
                Some((_, StreamEnd::NoLeader)) => {
                    let _ = sender
                        .send(Err(Status::unavailable("etcdserver: no leader")))
                        .await;
                }
                Some((_, StreamEnd::Disconnect)) => {
                    relay.disconnect_all();
                    std::future::pending::<()>().await;
                }
            }
        });

        Ok(Response::new(receiver.boxed()))
    }
}

fn client(nodes: &[ScriptedNode]) -> Client {
    let endpoints = nodes.iter().map(|node| node.endpoint.clone());
    let config = Config {
        request_timeout: Duration::from_secs(20),
        ..Config::new(endpoints)
    };
    Client::new(config).unwrap()
}

fn watch_request(start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        start_revision,
        ..Default::default()
    }
}

/// Watches until `count` events have arrived. Also returns how often the watch has resumed.
async fn collect_events(client: &Client, count: usize) -> (Vec<Event>, usize) {
    let mut watch = client
        .watch(watch_request(FIRST_WRITE_REVISION))
        .await
        .unwrap();
    let mut received = Vec::new();
    let mut resume_count = 0;

    while received.len() < count {
        match watch.next().await.unwrap().unwrap() {
            WatchItem::Events { events, .. } => {
                assert!(watch.next_revision() > event_revision(events.last().unwrap()));
                received.extend(events);
            }
            WatchItem::Resumed {
                revision: resume_revision,
                ..
            } => {
                let last_revision = received.last().map_or(EMPTY_STORE_REVISION, event_revision);
                assert_eq!(resume_revision, last_revision + 1);
                resume_count += 1;
            }
            WatchItem::Interrupted { reason } => assert!(reason.contains("127.0.0.1:"), "{reason}"),
            other => panic!("{other:?}"),
        }
    }
    (received, resume_count)
}

fn arbitrary_stream_plan() -> impl Strategy<Value = StreamPlan> {
    let end = prop_oneof![
        Just(StreamEnd::Clean),
        Just(StreamEnd::Stopped),
        Just(StreamEnd::NoLeader),
        Just(StreamEnd::Disconnect)
    ];
    (1..4_usize, 1..4_usize, 0..6_usize, end).prop_map(
        |(revisions_per_batch, events_per_fragment, response_count, end)| StreamPlan {
            revisions_per_batch,
            events_per_fragment,
            end: Some((response_count, end)),
        },
    )
}

fn proptest_config() -> ProptestConfig {
    let is_long_run = std::env::var("QUORATE_LONG_TESTS").is_ok();
    ProptestConfig {
        cases: if is_long_run { 500 } else { 8 },
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(proptest_config())]
    #[test]
    fn each_event_once_and_in_order(
        event_counts in vec(1..5_i64, 1..12),
        scripts in vec(vec(arbitrary_stream_plan(), 0..3), 1..4),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let history = build_history(&event_counts);
            let mut nodes = Vec::new();
            for script in scripts {
                nodes.push(ScriptedNode::start(&history, script).await);
            }
            let (received, _) = collect_events(&client(&nodes), history.len()).await;
            assert_eq!(received, *history);
        });
    }
}

#[tokio::test]
async fn watch_resumes_at_another_endpoint() {
    let history = build_history(&[1, 2, 1]);
    let plan = StreamPlan {
        revisions_per_batch: 1,
        events_per_fragment: 100,
        end: Some((2, StreamEnd::Stopped)),
    };
    let nodes = [
        ScriptedNode::start(&history, vec![plan]).await,
        ScriptedNode::start(&history, vec![]).await,
    ];

    let (received, resume_count) = collect_events(&client(&nodes), history.len()).await;
    assert_eq!((received, resume_count), (history.to_vec(), 1));
    assert_eq!(
        (nodes[0].start_revisions(), nodes[1].start_revisions()),
        (vec![2], vec![3])
    );
}

#[tokio::test]
async fn progress_moves_the_resume_revision() {
    let progress = WatchResponse {
        header: header_at_revision(40),
        ..Default::default()
    };
    // The first stream ends after two responses: the confirmation of the watch and the progress.
    let plan = StreamPlan {
        end: Some((2, StreamEnd::Stopped)),
        ..UNINTERRUPTED
    };
    let node =
        ScriptedNode::start_with_response(&build_history(&[]), vec![plan], Some(progress)).await;
    let client = client(std::slice::from_ref(&node));

    let request = WatchCreateRequest {
        progress_notify: true,
        ..watch_request(FROM_NOW)
    };
    let mut watch = client.watch(request).await.unwrap();
    assert_eq!((watch.created_revision(), watch.next_revision()), (1, 2));

    let mut items = Vec::new();
    for _ in 0..3 {
        items.push(watch.next().await.unwrap().unwrap());
    }

    assert_eq!(items[0], WatchItem::Progress { revision: 40 });
    assert!(
        matches!(items[1], WatchItem::Interrupted { .. }),
        "{items:?}"
    );
    assert!(
        matches!(items[2], WatchItem::Resumed { revision: 41, .. }),
        "{items:?}"
    );
    assert_eq!(node.start_revisions(), [0, 41]);
}

#[tokio::test]
async fn compaction_and_denied_permission_end_a_watch() {
    let compacted = WatchResponse {
        canceled: true,
        compact_revision: 9,
        ..Default::default()
    };
    let node =
        ScriptedNode::start_with_response(&build_history(&[]), vec![], Some(compacted)).await;
    let mut watch = client(&[node])
        .watch(watch_request(FIRST_WRITE_REVISION))
        .await
        .unwrap();
    let error = watch.next().await.unwrap().unwrap_err();
    assert!(
        matches!(error, Error::Compacted { revision: 9 }),
        "{error:?}"
    );
    assert!(watch.next().await.is_none());

    let denied = WatchResponse {
        canceled: true,
        cancel_reason: "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
            .to_owned(),
        ..Default::default()
    };
    let node = ScriptedNode::start_with_response(&build_history(&[]), vec![], Some(denied)).await;
    let mut watch = client(&[node])
        .watch(watch_request(FIRST_WRITE_REVISION))
        .await
        .unwrap();
    let error = watch.next().await.unwrap().unwrap_err();
    match error {
        Error::Rejected { code, message } => {
            assert_eq!(
                (code, message.as_str()),
                (Code::PermissionDenied, "etcdserver: permission denied")
            );
        }
        other => panic!("{other:?}"),
    }
    assert!(watch.next().await.is_none());
}
