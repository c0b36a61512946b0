//! Tests the Watch service by comparing transcripts, which are text logs of requests and responses.
//! If `ETCD_ENDPOINT` is the URL of an etcd 3.5.24 or later without other clients, each transcript
//! is also recorded there and must be the same.

mod streams;
mod transcripts;

use std::fmt::Write;

use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use kv_node::watch::FEED_WATCHES_MAX as STREAM_WATCHES_MAX;
use kv_proto::{
    etcdserverpb::{
        self as pb, CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
        WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
        kv_client::KvClient, lease_client::LeaseClient, request_op::Request as Op,
        watch_client::WatchClient, watch_create_request::FilterType, watch_request::RequestUnion,
    },
    mvccpb::event::EventType,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Code, Request, Response, Status,
    transport::{Channel, Endpoint},
};

use crate::api_server::harness::TestServer;
use crate::common::{Launcher, TEST_TIMEOUT, wait_until, wait_until_ready};

/// A client with one watch stream, and its transcript. Revisions are relative to the start of the
/// stream.
struct WatchSession {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    requests: mpsc::Sender<WatchRequest>,
    responses: BoxStream<'static, Result<WatchResponse, Status>>,
    base_revision: i64,
    transcript: String,
}

fn put(key: &str, value: impl Into<Bytes>) -> PutRequest {
    PutRequest {
        key: Bytes::from(key.to_owned()),
        value: value.into(),
        ..Default::default()
    }
}

fn delete(key: &str) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: Bytes::from(key.to_owned()),
        ..Default::default()
    }
}

fn watch_key(key: &str) -> WatchCreateRequest {
    WatchCreateRequest {
        key: Bytes::from(key.to_owned()),
        ..Default::default()
    }
}

fn watch_range(key: &str, range_end: &str) -> WatchCreateRequest {
    WatchCreateRequest {
        range_end: Bytes::from(range_end.to_owned()),
        ..watch_key(key)
    }
}

fn watch_all() -> WatchCreateRequest {
    watch_range("\0", "\0")
}

impl WatchSession {
    /// Deletes all keys, and then writes one to establish `base_revision`.
    async fn connect(url: String) -> WatchSession {
        let channel = Endpoint::from_shared(url).unwrap().connect_lazy();
        let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let lease = LeaseClient::new(channel.clone());
        let (requests, queue) = mpsc::channel(16);
        let mut watch = WatchClient::new(channel).max_decoding_message_size(usize::MAX);

        let everything = DeleteRangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            ..Default::default()
        };
        kv.delete_range(everything).await.unwrap();
        let first = kv.put(put("began", "")).await.unwrap().into_inner();

        // The call is not awaited here, because etcd sends nothing, not even headers, before the
        // first response.
        let call = async move {
            watch
                .watch(ReceiverStream::new(queue))
                .await
                .map(Response::into_inner)
        };
        WatchSession {
            kv,
            lease,
            requests,
            responses: stream::once(call).try_flatten().boxed(),
            base_revision: first.header.unwrap().revision,
            transcript: String::new(),
        }
    }

    async fn send(&mut self, request: RequestUnion) {
        let request = WatchRequest {
            request_union: Some(request),
        };
        self.requests.send(request).await.unwrap();
    }

    /// Creates a watch and records the response. `start_revision` is relative to `base_revision`,
    /// except for 0, which keeps its usual meaning: after the current revision.
    async fn create_watch(&mut self, request: WatchCreateRequest) {
        let id_suffix = match request.watch_id {
            0 => String::new(),
            id => format!(" as {id}"),
        };
        let start_suffix = match request.start_revision {
            0 => String::new(),
            revision => format!(" from {revision:+}"),
        };
        let request = WatchCreateRequest {
            start_revision: match request.start_revision {
                0 => 0,
                relative => self.base_revision + relative,
            },
            ..request
        };

        let key = text(&request.key);
        let end = text(&request.range_end);
        writeln!(
            self.transcript,
            "> watch {key:?} {end:?}{id_suffix}{start_suffix}"
        )
        .unwrap();
        self.send(RequestUnion::CreateRequest(request)).await;
        self.record_response().await;
    }

    async fn cancel(&mut self, watch_id: i64) {
        writeln!(self.transcript, "> cancel {watch_id}").unwrap();
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
            .await;
    }

    async fn request_progress(&mut self) {
        writeln!(self.transcript, "> progress").unwrap();
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}))
            .await;
    }

    async fn put(&mut self, key: &str, value: &str) {
        writeln!(self.transcript, "> put {key} {value}").unwrap();
        self.kv.put(put(key, value.to_owned())).await.unwrap();
    }

    async fn delete(&mut self, key: &str) {
        writeln!(self.transcript, "> delete {key}").unwrap();
        self.kv.delete_range(delete(key)).await.unwrap();
    }

    async fn compact(&mut self, revision: i64) {
        writeln!(self.transcript, "> compact {revision:+}").unwrap();
        let compact = CompactionRequest {
            revision: self.base_revision + revision,
            physical: true,
        };
        self.kv.compact(compact).await.unwrap();
    }

    async fn next_response(&mut self) -> WatchResponse {
        let response = tokio::time::timeout(TEST_TIMEOUT, self.responses.next()).await;
        response.expect("in time").expect("not the end").unwrap()
    }

    /// Records the next response.
    async fn record_response(&mut self) {
        let response = self.next_response().await;
        self.transcript
            .push_str(&format_response(&response, self.base_revision));
    }
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

/// Formats a response as `<watch ID> at <revision>` with its flags, and then one indented line for
/// each event.
fn format_response(response: &WatchResponse, base_revision: i64) -> String {
    let header = response.header.as_ref().unwrap();
    assert!(header.cluster_id != 0 && header.member_id != 0 && header.raft_term > 0);

    let revision = match header.revision {
        0 => "NONE".to_owned(),
        revision => format!("{:+}", revision - base_revision),
    };
    let mut output = format!("{} at {revision}", response.watch_id);
    for (flag, name) in [
        (response.created, "created"),
        (response.canceled, "canceled"),
        (response.fragment, "fragment"),
    ] {
        if flag {
            write!(output, " {name}").unwrap();
        }
    }
    if response.compact_revision != 0 {
        write!(
            output,
            " compacted {:+}",
            response.compact_revision - base_revision
        )
        .unwrap();
    }
    if !response.cancel_reason.is_empty() {
        write!(output, " ({})", response.cancel_reason).unwrap();
    }
    output.push('\n');

    for event in &response.events {
        let kv = event.kv.as_ref().unwrap();
        let kind = match event.r#type() {
            EventType::Put => "put",
            EventType::Delete => "delete",
        };
        write!(
            output,
            "    {kind} {} {:+}",
            text(&kv.key),
            kv.mod_revision - base_revision
        )
        .unwrap();

        // These fields must be empty in a deletion. If they are not, the transcript shows them.
        let has_put_fields = kv.version != 0 || kv.create_revision != 0 || !kv.value.is_empty();
        if event.r#type() == EventType::Put || has_put_fields {
            let created = kv.create_revision - base_revision;
            write!(
                output,
                " = {:?} created {created:+} version {}",
                text(&kv.value),
                kv.version
            )
            .unwrap();
        }
        if let Some(previous) = &event.prev_kv {
            let previous_revision = previous.mod_revision - base_revision;
            write!(
                output,
                " was {:?} of {previous_revision:+}",
                text(&previous.value)
            )
            .unwrap();
        }
        output.push('\n');
    }
    output
}

/// Runs `scenario` on a Quorate node, and on etcd if there is one, and compares the transcripts
/// with `expected`.
async fn assert_transcript(scenario: impl AsyncFn(WatchSession) -> String, expected: &str) {
    if let Ok(etcd) = std::env::var("ETCD_ENDPOINT") {
        assert_eq!(
            scenario(WatchSession::connect(etcd).await).await,
            expected,
            "etcd"
        );
    }

    let server = TestServer::start().await;
    let transcript = scenario(WatchSession::connect(server.url("")).await).await;
    assert_eq!(transcript, expected);
    server.stop().await;
}

fn txn(ops: impl IntoIterator<Item = Op>) -> TxnRequest {
    TxnRequest {
        success: ops
            .into_iter()
            .map(|op| RequestOp { request: Some(op) })
            .collect(),
        ..Default::default()
    }
}
