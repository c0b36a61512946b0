//! etcd's Watch service. [`crate::watch`] decides which events a watch receives, and when.
//!
//! tonic accepts the call and decodes the requests, but `body` encodes the responses. The service
//! returns an empty stream with the real body in an extension, and `WatchEndpoint` then puts that
//! body in place.
//!
//! The node's *hub* distributes events, and a *feed* has the watches of one stream.

mod body;
mod encoding;
mod from_now;
mod responses;
mod stream;

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};

use futures::{
    FutureExt, Stream, StreamExt,
    future::BoxFuture,
    stream::{BoxStream, Empty},
};
use kv_proto::{
    Method,
    etcdserverpb::{
        WatchRequest, WatchResponse,
        watch_server::{self, WatchServer},
    },
};
use parking_lot::Mutex;
use tonic::{
    Request, Response, Status, Streaming, body::Body, codec::CompressionEncoding::Gzip,
    metadata::MetadataMap, server::NamedService,
};
use tower::Service;

use crate::{
    api::{
        errors::ApiError,
        request::{calls::Api, session::Session, watch_permit::reject_watch},
        server::NextMessageSize,
    },
    consensus::read_index::ReadBarrierError,
};
use body::{ResponseBatch, WatchBody};
use encoding::EventEncoder;
use stream::WatchStream;

/// The service. Clones share it.
#[derive(Clone)]
pub(super) struct WatchEndpoint(WatchServer<WatchService>);

struct WatchService {
    api: Api,
    encoder: EventEncoder,
}

/// A body in the extensions of a response, which must be `Clone` and `Sync`.
type BodyExtension = Arc<Mutex<WatchBody>>;

impl WatchEndpoint {
    pub(super) fn new(api: &Api) -> WatchEndpoint {
        let server = WatchServer::new(WatchService {
            api: api.clone(),
            encoder: EventEncoder::default(),
        });
        WatchEndpoint(
            server
                .max_decoding_message_size(api.message_bytes_max())
                .accept_compressed(Gzip),
        )
    }
}

impl NamedService for WatchEndpoint {
    const NAME: &'static str = WatchServer::<WatchService>::NAME;
}

impl Service<http::Request<Body>> for WatchEndpoint {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.0.call(request).map(|Ok(mut response)| {
            let extension = response.extensions_mut().remove::<BodyExtension>();
            if let Some(body) = extension.and_then(Arc::into_inner) {
                *response.body_mut() = Body::new(body.into_inner());
            }
            Ok(response)
        }))
    }
}

/// Serves a stream of requests. With `needs_leader`, it waits for an election in progress, and ends
/// when the leader is lost. As in etcd, it continues after the last request until it is dropped.
///
/// # Errors
/// If there are too many streams, if another cluster has taken over, or if a leader is needed and
/// there is none.
async fn serve_stream(
    session: Session,
    requests: impl Stream<Item = Result<WatchRequest, Status>> + Send + Unpin + 'static,
    needs_leader: bool,
) -> Result<BoxStream<'static, Result<ResponseBatch, Status>>, ApiError> {
    if needs_leader {
        session.require_leader().await?;
    }

    // A new watch must not begin before a revision that this node acknowledged before it was
    // restarted. etcd's client libraries end a watch permanently on "no leader", even if it does
    // not need one, but resume it after a timeout.
    let catch_up_result = session.node().startup_barrier(session.deadline()).await;
    catch_up_result.map_err(|error| match error {
        ReadBarrierError::NoLeader => ReadBarrierError::TimedOut,
        error => error,
    })?;
    session.require_cluster_not_retired()?;

    // `None` if the node has reached its limit of watch streams.
    let feed = session.node().hub().feed();
    let feed = feed.ok_or_else(|| reject_watch(&session))?;
    let watch_stream = WatchStream::new(session, requests, feed);
    let batches = futures::stream::unfold(Box::new(watch_stream), async |mut watch_stream| {
        let batch = watch_stream.next().await?;
        Some((batch, watch_stream))
    });
    Ok(batches.boxed())
}

/// Whether the client uses etcd's `WithRequireLeader`.
pub(super) fn needs_leader(metadata: &MetadataMap) -> bool {
    crate::api::request::session::needs_leader(metadata.as_ref())
}

#[tonic::async_trait]
impl watch_server::Watch for WatchService {
    type WatchStream = Empty<Result<WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let needs_leader = needs_leader(request.metadata());
        let session = self.api.session(&request);
        let batches = serve_stream(session, request.into_inner(), needs_leader)
            .await
            .map_err(|error| self.api.metrics().count_refusal(Method::Watch, error))?;

        // Makes new writes yield while events are sent to watches that lag behind.
        let priority = self.api.node().hub().priority().clone();
        // Lets the server count a message that spans several frames towards its memory limit.
        let next_message_size = NextMessageSize::default();
        let body = WatchBody::new(
            batches,
            self.encoder.clone(),
            priority,
            next_message_size.clone(),
        );

        let mut response = Response::new(futures::stream::empty());
        response
            .extensions_mut()
            .insert(BodyExtension::new(Mutex::new(body)));
        response.extensions_mut().insert(next_message_size);
        Ok(response)
    }
}
