//! etcd's Watch service. [`crate::watch`] decides which events a watch receives, and when.

mod responses;
mod stream;

use std::pin::Pin;

use futures::Stream;
use kv_proto::etcdserverpb::{WatchRequest, WatchResponse, watch_server};
use tonic::{Request, Response, Status, Streaming, metadata::MetadataMap};

use crate::{
    api::{calls::Api, errors::ApiError, session::Session},
    consensus::read_index::ReadBarrierError,
};
use stream::WatchStream;

/// The service.
pub(super) struct WatchService(pub(super) Api);

/// The responses to a stream of requests.
pub(super) type Answers = Pin<Box<dyn Stream<Item = Result<WatchResponse, Status>> + Send>>;

/// Serves a stream of requests. With `needs_leader`, it waits for an election in progress, and ends when the leader
/// is lost. As in etcd, it continues after the last request until it is dropped.
///
/// # Errors
/// If there are too many streams, or if a leader is needed and there is none.
pub(super) async fn serve(
    session: Session,
    requests: impl Stream<Item = Result<WatchRequest, Status>> + Send + Unpin + 'static,
    needs_leader: bool,
) -> Result<Answers, ApiError> {
    if needs_leader && !session.node().is_led().await {
        return Err(ReadBarrierError::NoLeader.into());
    }
    // A new watch must not begin before a revision that this node acknowledged before it was restarted. etcd's client
    // libraries end a watch for good at "no leader", even if it does not need one, but resume it after a timeout.
    let is_current = session.node().since_start(session.deadline()).await;
    is_current.map_err(|error| match error {
        ReadBarrierError::NoLeader => ReadBarrierError::TimedOut,
        error => error,
    })?;
    let feed = session.node().hub().feed();
    let feed = feed.ok_or(ReadBarrierError::TooManyRequests)?;
    let served = WatchStream::new(session, requests, feed, needs_leader);
    let answers = futures::stream::unfold(Box::new(served), async |mut served| {
        let answer = served.next().await?;
        Some((answer, served))
    });
    Ok(Box::pin(answers))
}

/// Whether the client uses etcd's `WithRequireLeader`.
pub(super) fn needs_leader(metadata: &MetadataMap) -> bool {
    metadata
        .get("hasleader")
        .is_some_and(|value| value.as_bytes() == b"true")
}

#[tonic::async_trait]
impl watch_server::Watch for WatchService {
    type WatchStream = Answers;

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Result<Response<Answers>, Status> {
        let needs_leader = needs_leader(request.metadata());
        let session = self.0.session(&request);
        Ok(Response::new(
            serve(session, request.into_inner(), needs_leader).await?,
        ))
    }
}
