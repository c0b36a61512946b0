//! etcd's gRPC services, with its limit on the size of requests.

pub(super) mod auth;
mod balancer_report;
mod cluster;
pub(super) mod convert;
mod election;
mod keep_alive;
mod kv;
mod kv_fast_path;
pub(super) mod lease;
mod lock;
mod lock_queue;
mod maintenance;
mod range_stream;
mod watch;

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};

use axum::middleware;
use futures::{FutureExt, future::Map};
use http::{HeaderValue, Request, Response};
use kv_proto::{
    etcdserverpb::{
        auth_server::AuthServer, cluster_server::ClusterServer, kv_server::KvServer,
        lease_server::LeaseServer, maintenance_server::MaintenanceServer,
    },
    v3electionpb::election_server::ElectionServer,
    v3lockpb::lock_server::LockServer,
};
use tonic::{
    Code, Status, body::Body, codec::CompressionEncoding::Gzip, server::NamedService,
    service::Routes,
};
use tower::Service;

use super::{
    admin::health,
    errors::transport,
    request::{calls::Api, guard::authorize_call},
};
use auth::AuthService;
use cluster::ClusterService;
use election::ElectionService;
use kv::KvService;
pub(crate) use kv_fast_path::KvEndpoint;
use lease::LeaseService;
use lock::LockService;
use maintenance::MaintenanceService;
use watch::WatchEndpoint;

/// The path of the KV service.
pub(super) const KV_PATH: &str = kv_proto::Service::Kv.prefix();

/// The KV service as tonic serves it, for the JSON gateway.
pub(super) fn kv_service(api: &Api) -> SizeErrorMapper<KvServer<KvService>> {
    tonic_kv_server(Arc::new(KvService { api: api.clone() }))
}

fn tonic_kv_server(service: Arc<KvService>) -> SizeErrorMapper<KvServer<KvService>> {
    let limit = service.api.message_bytes_max();
    let kv = KvServer::from_arc(service).max_decoding_message_size(limit);
    SizeErrorMapper(
        kv.accept_compressed(Gzip)
            .max_encoding_message_size(usize::MAX),
    )
}

/// The KV service for gRPC clients, with a fast path that bypasses tonic for most requests.
pub(super) fn kv_endpoint(api: &Api) -> KvEndpoint {
    KvEndpoint(Arc::new(KvService { api: api.clone() }))
}

/// The other services. Requests can be compressed with gzip; the limit applies to the decompressed
/// message. Unknown paths are left to the fallback of the router that this one is merged into.
pub(super) fn router(api: &Api) -> axum::Router {
    let limit = api.message_bytes_max();
    let cluster =
        ClusterServer::new(ClusterService { api: api.clone() }).max_decoding_message_size(limit);
    let maintenance = MaintenanceServer::new(MaintenanceService { api: api.clone() })
        .max_decoding_message_size(limit);
    let auth = AuthServer::new(AuthService { api: api.clone() }).max_decoding_message_size(limit);
    let lease =
        LeaseServer::new(LeaseService { api: api.clone() }).max_decoding_message_size(limit);
    let lock = LockServer::new(LockService { api: api.clone() }).max_decoding_message_size(limit);
    let election =
        ElectionServer::new(ElectionService { api: api.clone() }).max_decoding_message_size(limit);

    Routes::new(SizeErrorMapper(cluster.accept_compressed(Gzip)))
        .add_service(SizeErrorMapper(auth.accept_compressed(Gzip)))
        .add_service(SizeErrorMapper(WatchEndpoint::new(api)))
        .add_service(SizeErrorMapper(maintenance.accept_compressed(Gzip)))
        .add_service(SizeErrorMapper(lease.accept_compressed(Gzip)))
        .add_service(SizeErrorMapper(lock.accept_compressed(Gzip)))
        .add_service(SizeErrorMapper(election.accept_compressed(Gzip)))
        .add_service(health::service(api))
        .into_axum_router()
        .route_layer(middleware::from_fn_with_state(api.clone(), authorize_call))
}

/// Rejects messages that exceed the transport's limit with RESOURCE_EXHAUSTED, as gRPC's own
/// implementations do. tonic returns OUT_OF_RANGE, which means a compacted or future revision to
/// etcd's clients.
#[derive(Clone)]
pub(crate) struct SizeErrorMapper<S>(S);

impl<S: NamedService> NamedService for SizeErrorMapper<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, B> Service<Request<B>> for SizeErrorMapper<S>
where
    S: Service<Request<B>, Response = Response<Body>, Error = Infallible>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Map<
        S::Future,
        fn(Result<Response<Body>, Infallible>) -> Result<Response<Body>, Infallible>,
    >;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        self.0
            .call(request)
            .map(|response| response.map(map_size_error))
    }
}

/// Replaces tonic's error for an oversized message. It is in the headers of a response without a
/// body, so all other responses cost only one lookup.
fn map_size_error(response: Response<Body>) -> Response<Body> {
    let headers = response.headers();
    let out_of_range = HeaderValue::from(Code::OutOfRange as i32);
    // Errors about revisions have the same code. Only tonic's text begins with "Error,".
    let is_size_error = headers.get(Status::GRPC_STATUS) == Some(&out_of_range)
        && headers
            .get(Status::GRPC_MESSAGE)
            .is_some_and(|message| message.as_bytes().starts_with(b"Error,"));
    if is_size_error {
        return Status::from(transport::MESSAGE_TOO_LARGE).into_http();
    }
    response
}
