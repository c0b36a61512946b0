//! etcd 3.7's `RangeStream`, which spares the server from holding a whole response.

use kv_proto::etcdserverpb::{RangeRequest, RangeResponse, kv_client::KvClient};
use tonic::Status;

use crate::{Client, Error, call::request_with_leader_check, connection::Channel, failover};

/// Like [`Client::range`], but receives the response as a stream and merges its pieces. If the
/// stream breaks, the whole request is repeated, so all keys are from one revision.
///
/// # Errors
/// Those of [`Client::range`].
pub async fn range_streamed(
    client: &Client,
    request: RangeRequest,
) -> Result<RangeResponse, Error> {
    let call = move |channel| collect_range_stream(channel, request.clone());
    Box::pin(failover::read(client.pool(), client.timeouts(), call)).await
}

async fn collect_range_stream(
    channel: Channel,
    request: RangeRequest,
) -> Result<RangeResponse, Status> {
    let server_uri = channel.origin.clone();
    let response_bytes_max = channel.config.range_bytes_max;
    let mut service =
        KvClient::with_origin(channel, server_uri).max_decoding_message_size(response_bytes_max);
    let needs_leader = !request.serializable;
    let response = service
        .range_stream(request_with_leader_check(request, needs_leader))
        .await?;

    let mut pieces = response.into_inner();
    let mut kvs = Vec::new();
    let mut last_piece = RangeResponse::default();
    while let Some(piece) = pieces.message().await? {
        last_piece = piece.range_response.unwrap_or_default();
        kvs.append(&mut last_piece.kvs);
    }

    // Only the last piece has a header.
    match last_piece.header {
        Some(_) => Ok(RangeResponse { kvs, ..last_piece }),
        None => Err(Status::unavailable("the stream of keys ended early")),
    }
}
