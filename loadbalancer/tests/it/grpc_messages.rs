//! What a gRPC client gets if its node fails in the middle of a message.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use bytes::Bytes;
use futures::StreamExt;
use http::Response;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::sync::mpsc;

use crate::support::*;

const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// More than the flow-control window, so a node can send it only if the balancer has read most.
const PART_BYTES: usize = 1 << 20;
/// More than the balancer holds back.
const HUGE_MESSAGE_BYTES: usize = 40 << 20;

/// Starts nodes that answer with a whole message. The first call instead gets `start`, and its node
/// is sent through the channel once that has been taken from it.
async fn start_nodes(start: Bytes) -> ([TestBackend; 2], mpsc::UnboundedReceiver<usize>) {
    let is_first_call = Arc::new(AtomicBool::new(true));
    let (stalled_sender, stalled) = mpsc::unbounded_channel();

    let start_node = async |index| {
        let shared = (start.clone(), is_first_call.clone(), stalled_sender.clone());
        TestBackend::start(move |request| {
            let (start, is_first_call, stalled_sender) = shared.clone();
            async move {
                let is_test_call = [RANGE, TXN, WATCH].contains(&request.uri().path());
                if !is_test_call || !is_first_call.swap(false, SeqCst) {
                    return grpc_ok(grpc_message(b"whole"));
                }

                let parts: Vec<Bytes> =
                    start.chunks(16 << 10).map(Bytes::copy_from_slice).collect();
                let parts = futures::stream::iter(parts).map(|part| Ok(Frame::data(part)));
                let stall = futures::stream::once(async move {
                    stalled_sender.send(index).unwrap();
                    std::future::pending().await
                });
                Response::new(StreamBody::new(parts.chain(stall)).boxed_unsync())
            }
        })
        .await
    };
    ([start_node(0).await, start_node(1).await], stalled)
}

/// The first [`PART_BYTES`] of a message of this length.
fn start_of_message(length: usize) -> Bytes {
    grpc_message(&vec![7; length]).slice(..PART_BYTES)
}

/// Makes a call whose node dies after it has sent `start`.
async fn call_and_kill(path: &str, start: Bytes) -> GrpcResponse {
    let (nodes, mut stalled) = start_nodes(start).await;
    let fixture = Fixture::with_nodes(&[&nodes[0], &nodes[1]]).await;
    let client = fixture.connect_http2().await;

    let kill = async { nodes[stalled.recv().await.unwrap()].kill() };
    tokio::join!(client.call(path, grpc_message(b"")), kill).0
}

#[tokio::test]
async fn a_read_of_which_nothing_was_delivered_goes_to_another_node() {
    let response = call_and_kill(RANGE, start_of_message(2 * PART_BYTES)).await;

    assert_eq!(response.status, GRPC_OK);
    assert_eq!(response.body, grpc_message(b"whole"));
}

#[tokio::test]
async fn a_write_ends_as_unavailable_without_a_part_of_its_response() {
    let response = call_and_kill(TXN, start_of_message(2 * PART_BYTES)).await;

    assert_eq!(response.status, GRPC_UNAVAILABLE);
    assert_eq!(response.body, "");
}

#[tokio::test]
async fn a_stream_ends_after_its_last_whole_message() {
    let first = grpc_message(b"first");
    let start = [first.clone(), start_of_message(2 * PART_BYTES)].concat();

    let response = call_and_kill(WATCH, start.into()).await;

    assert_eq!(response.status, GRPC_UNAVAILABLE);
    assert_eq!(response.body, first);
}

#[tokio::test]
async fn a_message_too_large_to_hold_ends_with_a_reset_that_lets_only_reads_be_repeated() {
    for (path, expected) in [
        (RANGE, h2::Reason::REFUSED_STREAM),
        (TXN, h2::Reason::INTERNAL_ERROR),
    ] {
        let (nodes, mut stalled) = start_nodes(start_of_message(HUGE_MESSAGE_BYTES)).await;
        let fixture = Fixture::with_nodes(&[&nodes[0], &nodes[1]]).await;
        let client = fixture.connect_http2().await;
        let request = grpc_request(path, full_body(grpc_message(b"")));
        let body = client.send(request).await.unwrap().into_body();

        let kill = async { nodes[stalled.recv().await.unwrap()].kill() };
        let error = tokio::join!(body.collect(), kill).0.unwrap_err();

        let cause = std::error::Error::source(&error).unwrap();
        let reason = cause.downcast_ref::<h2::Error>().unwrap().reason();
        assert_eq!(reason, Some(expected), "{path}");
    }
}
