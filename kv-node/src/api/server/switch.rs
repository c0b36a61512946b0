//! Routes the requests of a port to the gRPC service that is called most often, or to a router for
//! everything else.
//!
//! The gRPC service is called directly, because a router boxes and clones every request, which
//! costs more than most reads. A node answers requests even before it is up, so the service of a
//! port is set later.

use std::{
    convert::Infallible,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
};

use axum::{
    BoxError, Router,
    body::Body,
    http::{Request, StatusCode},
    response::{IntoResponse, Response},
    routing::future::RouteFuture,
};
use bytes::Bytes;
use futures::{
    FutureExt, TryFutureExt,
    future::{BoxFuture, Either, MapOk, Ready, ready},
};
use tower::Service;

use crate::api::is_probe;

/// The entry point of a port: passes requests below `path` to a gRPC service, and all others to a
/// router.
#[derive(Clone)]
pub struct Front<G> {
    /// The path prefix of the service, such as `/package.Service/`.
    pub path: &'static str,
    /// The service.
    pub grpc: G,
    /// The router for all remaining paths, whether or not they belong to the REST API.
    pub rest: Router,
}

impl<G, B, R> Service<Request<R>> for Front<G>
where
    G: Service<Request<R>, Response = http::Response<B>, Error = Infallible>,
    B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    R: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type Response = Response;
    type Error = Infallible;
    type Future =
        Either<MapOk<G::Future, fn(http::Response<B>) -> Response>, RouteFuture<Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // A router is always ready.
        self.grpc.poll_ready(context)
    }

    fn call(&mut self, request: Request<R>) -> Self::Future {
        if request.uri().path().starts_with(self.path) {
            Either::Left(
                self.grpc
                    .call(request)
                    .map_ok(|response| response.map(Body::new)),
            )
        } else {
            Either::Right(self.rest.call(request))
        }
    }
}

/// A port whose service is set later.
pub struct Port<S> {
    service: Arc<OnceLock<S>>,
    startup_router: Router,
}

impl<S> Clone for Port<S> {
    fn clone(&self) -> Port<S> {
        Port {
            service: self.service.clone(),
            startup_router: self.startup_router.clone(),
        }
    }
}

impl<S> Port<S> {
    /// A port on which `startup_router` answers until the service is set.
    pub fn new(startup_router: Router) -> Port<S> {
        Port {
            service: Arc::default(),
            startup_router,
        }
    }

    /// Sets the service. Can only be called once.
    pub fn set(&self, service: S) {
        assert!(self.service.set(service).is_ok(), "a node starts once");
    }
}

impl<S, R> Service<Request<R>> for Port<S>
where
    S: Service<Request<R>, Response = Response, Error = Infallible, Future: Send>
        + Clone
        + Send
        + Sync
        + 'static,
    R: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    type Response = Response;
    type Error = Infallible;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response, Infallible>>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // tonic's services and axum's routers are always ready.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<R>) -> Self::Future {
        match self.service.get() {
            Some(service) => Either::Left(service.clone().call(request)),
            None => Either::Right(self.startup_router.call(request).boxed()),
        }
    }
}

/// Answers only health probes and requests for metrics, on the ports of `--listen-metrics-urls`.
#[derive(Clone)]
pub(crate) struct ProbesOnly<S>(pub(crate) S);

impl<S, R> Service<Request<R>> for ProbesOnly<S>
where
    S: Service<Request<R>, Response = Response, Error = Infallible>,
{
    type Response = Response;
    type Error = Infallible;
    type Future = Either<S::Future, Ready<Result<Response, Infallible>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<R>) -> Self::Future {
        if is_probe(request.uri()) {
            return Either::Left(self.0.call(request));
        }
        let text = "this port (--listen-metrics-urls) only has /metrics, /health, /livez, /readyz and /version\n";
        Either::Right(ready(Ok((StatusCode::NOT_FOUND, text).into_response())))
    }
}
