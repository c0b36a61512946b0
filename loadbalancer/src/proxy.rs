//! Forwards one request: chooses a backend, connects, sends the request and passes the response on. After a
//! failure, it tries another backend or tells the client whether the request may have been executed.
//!
//! A request is retried only if it certainly was not executed, or if it only reads, and only while the whole
//! request body is still in memory.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use kv_proto::Method as Rpc;
use quorate_trace::{Context, Span};

use crate::access_log::{AccessLog, Begun, Logged, Served};
use crate::answer::{Style, Trouble, answer};
use crate::backend::{Backend, Kind, Lease};
use crate::body::{GrpcBody, HttpBody, ProxyBody};
use crate::cache::{Cache, Slot};
use crate::headers::{self, Visitor};
use crate::health::FailureKind;
use crate::pool::{NoBackend, Pool};
use crate::redirect::to_https;
use crate::replay::{Progress, Replay, ReplayBody};
use crate::routes::{Routes, Target};
use crate::upstream::{Failure, Headers};

/// Response header with the request id, which users can quote when they report a problem.
const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// Lists the proxies that a request has passed through (RFC 8586).
const LOOP: HeaderName = HeaderName::from_static("cdn-loop");
/// Maximum number of backends tried per request.
const ATTEMPTS_MAX: usize = 5;

/// Calls that change nothing, although they are POST requests.
const READ_ONLY: [Rpc; 4] = [Rpc::Range, Rpc::Status, Rpc::HashKV, Rpc::MemberList];

/// Passes requests on to the backends of one listener.
#[derive(Debug, Clone)]
pub(crate) struct Proxy {
    kind: Kind,
    routes: Arc<Routes>,
    /// Only for web apps and services.
    log: Option<Arc<AccessLog>>,
    /// Only for web apps and services.
    cache: Option<Arc<Cache>>,
    /// Whether clients that use plain HTTP are redirected to HTTPS.
    is_secure: bool,
    /// Marks the requests that this balancer has forwarded.
    id: HeaderValue,
}

impl Proxy {
    /// A proxy for the routes of a listener.
    #[must_use]
    pub(crate) fn new(kind: Kind, routes: Arc<Routes>, log: Option<Arc<AccessLog>>, is_secure: bool) -> Self {
        let id = HeaderValue::from_str(&format!("quorate-{:016x}", rand::random::<u64>()));
        Proxy {
            kind,
            routes,
            log: log.filter(|_| kind == Kind::Web),
            cache: (kind == Kind::Web).then(Arc::default),
            is_secure,
            id: id.expect("visible characters"),
        }
    }

    /// Answers one request. Requests on the web listener get an id and a line in the access log; clients of storage
    /// nodes do their own tracing.
    pub(crate) async fn handle(
        &self,
        mut request: Request<Incoming>,
        visitor: &Visitor,
    ) -> Response<Logged<ProxyBody>> {
        if self.kind == Kind::Node {
            return self.answer(request, visitor).await.map(Logged::not);
        }
        let mut span = Span::start(request.method().as_str(), Context::of(request.headers()));
        span.set("url.path", request.uri().path());
        span.context().write(request.headers_mut());
        let id = span.context().trace_id();
        let begun = self.log.clone();
        let begun = begun.map(|log| Box::new(Begun::new(log, &request, visitor.ip, &id)));
        // An announced address can lead back to this balancer, possibly through another one.
        let is_loop = request.headers().get_all(LOOP).iter().any(|id| *id == self.id);
        request.headers_mut().append(LOOP, self.id.clone());
        let mut response = match is_loop {
            true => answer(Trouble::Loop, self.kind, Style::Json),
            false => self.answer(request, visitor).await,
        };
        span.answered(response.status());
        if let Ok(id) = HeaderValue::try_from(id) {
            response.headers_mut().insert(REQUEST_ID, id);
        }
        match begun {
            Some(begun) => begun.answered(response),
            None => response.map(Logged::not),
        }
    }

    async fn answer(&self, request: Request<Incoming>, visitor: &Visitor) -> Response<ProxyBody> {
        let started = Instant::now();
        let (parts, body) = request.into_parts();
        let style = Style::of(&parts);
        if self.is_secure && !visitor.is_secure {
            return to_https(&parts.uri, &parts.headers, None);
        }
        if headers::wants_upgrade(&parts) {
            return answer(Trouble::Upgrade, self.kind, style);
        }
        if style == Style::Grpc && parts.version != Version::HTTP_2 {
            return answer(Trouble::GrpcOverHttp1, self.kind, Style::Json);
        }
        let is_loading = self.routes.is_loading();
        let unserved = |trouble| match trouble {
            // A client would take status 404 to mean that its order, for example, does not exist.
            Trouble::NoRoute | Trouble::NoFile | Trouble::NotAllowed if is_loading => {
                answer(Trouble::NotExecuted, self.kind, style)
            }
            _ => answer(trouble, self.kind, style),
        };
        let pool = match self.routes.find(parts.uri.path()) {
            Some(Target::Pool(pool)) => pool,
            Some(Target::Files(files)) => {
                // In a box, because every request would otherwise need room for this future.
                let served = Box::pin(files.serve(&parts)).await;
                return served.unwrap_or_else(unserved);
            }
            None => return unserved(Trouble::NoRoute),
        };
        // The response to a GET with a body is not for everybody.
        let cache = self
            .cache
            .as_ref()
            .filter(|_| parts.method != Method::GET || body.is_end_stream());
        let slot = cache.and_then(|cache| cache.slot(&pool, &parts));
        if let Some(response) = slot.as_ref().and_then(Slot::get) {
            pool.totals.requests.fetch_add(1, Relaxed);
            pool.totals.cached.fetch_add(1, Relaxed);
            return response;
        }
        let mut served = None;
        let delivered = deliver(&pool, &parts, body, style, visitor, &mut served).await;
        let delivered = match (delivered, slot) {
            (Ok(response), Some(slot)) => slot.update(response).await,
            (delivered, _) => delivered,
        };
        let mut response = match delivered {
            Ok(mut response) => {
                let took = started.elapsed();
                pool.totals.duration.observe(took);
                if self.kind == Kind::Node && style != Style::Grpc {
                    headers::set_timing(response.headers_mut(), took);
                }
                response
            }
            Err(trouble) => {
                pool.totals.count(trouble, is_read_only(&parts));
                answer(trouble, self.kind, style)
            }
        };
        if let Some(served) = served.filter(|_| self.log.is_some()) {
            response.extensions_mut().insert(served);
        }
        response
    }
}

/// Tries one backend after the other. `served` tells which one was the last, also after an error.
async fn deliver(
    pool: &Pool,
    parts: &Parts,
    body: Incoming,
    style: Style,
    visitor: &Visitor,
    served: &mut Option<Served>,
) -> Result<Response<ProxyBody>, Trouble> {
    let replay = Replay::new(body, parts.version);
    let mut picker = pool.picker();
    let share = pool.admit(visitor.ip)?;
    // The error to report if no further attempt succeeds.
    let mut trouble = Trouble::NotExecuted;
    let mut failed_on: Option<Arc<Backend>> = None;
    let mut retries = 0;
    for _ in 0..ATTEMPTS_MAX {
        let Some(body) = replay.attempt() else { break };
        if failed_on.is_some() && !pool.retries.spend() {
            pool.totals.retries_denied.fetch_add(1, Relaxed);
            break;
        }
        let lease = match picker.next_backend() {
            Ok(lease) => lease,
            Err(NoBackend::Full) if trouble == Trouble::NotExecuted => return Err(Trouble::Full),
            Err(_) => break,
        };
        if let Some(backend) = failed_on.take() {
            backend.counters.retries.fetch_add(1, Relaxed);
            pool.totals.retries.fetch_add(1, Relaxed);
            retries += 1;
        }
        let backend = Arc::clone(lease.backend());
        *served = Some(Served {
            backend: backend.addr,
            retries,
        });
        let streams = style == Style::Grpc && backend.kind == Kind::Node;
        let result = if streams {
            send_grpc(parts, body, lease, visitor).await
        } else {
            send_http(parts, body, lease, visitor, pool.response_timeout()).await
        };
        match result {
            Ok(mut response) => {
                replay.commit();
                if let ProxyBody::Http(body) = response.body_mut() {
                    body.share = share;
                }
                return Ok(response);
            }
            Err(failure) => {
                let upload_broke_off = match replay.progress() {
                    Progress::Aborted => true,
                    // Normal for a gRPC stream: the client can send until the stream ends.
                    Progress::Coming => !streams,
                    Progress::Complete => false,
                };
                note(&backend, &failure, upload_broke_off);
                if !failure.is_certain() {
                    let timeout = matches!(failure, Failure::Timeout(_));
                    trouble = if timeout {
                        Trouble::Timeout
                    } else {
                        Trouble::Broken
                    };
                    if !is_read_only(parts) || replay.progress() == Progress::Aborted {
                        break;
                    }
                }
                failed_on = Some(backend);
            }
        }
    }
    Err(trouble)
}

/// Whether the request only reads, so that it can safely be executed twice.
fn is_read_only(parts: &Parts) -> bool {
    match parts.method {
        Method::GET | Method::HEAD | Method::OPTIONS => true,
        Method::POST => {
            let path = parts.uri.path();
            let in_gateway = |rpc: &Rpc| {
                path.strip_prefix("/v3/")
                    .is_some_and(|path| rpc.gateway_paths().contains(&path))
            };
            READ_ONLY.iter().any(|rpc| rpc.path() == path || in_gateway(rpc))
        }
        _ => false,
    }
}

/// Records a failed attempt in the backend's health.
///
/// An interrupted upload does not count, because the client can cause it: by sending a body that the backend
/// rejects, by disconnecting, or by being slow. Health checks still detect a broken backend.
fn note(backend: &Backend, failure: &Failure, upload_broke_off: bool) {
    tracing::debug!(backend = %backend.addr, %failure, "attempt failed");
    match failure {
        Failure::Connect(_) => backend.failed(FailureKind::Connect, failure),
        Failure::Upload(_) => {}
        Failure::Broken(_) | Failure::Timeout(_) if upload_broke_off => {}
        Failure::Broken(_) | Failure::Timeout(_) => backend.failed(FailureKind::Request, failure),
        // A graceful shutdown is not a fault.
        Failure::NotExecuted(_) => {}
    }
}

async fn send_grpc(
    parts: &Parts,
    body: ReplayBody,
    lease: Lease,
    visitor: &Visitor,
) -> Result<Response<ProxyBody>, Failure> {
    let backend = lease.backend();
    let connection = backend.http2.connection().await?;
    let head = headers::to_http2(parts, backend.addr, visitor);
    let (response, count) = connection.send(head, body).await?;
    backend.succeeded();
    Ok(response.map(|stream| ProxyBody::Grpc(GrpcBody::new(stream, lease, count))))
}

async fn send_http(
    parts: &Parts,
    body: ReplayBody,
    lease: Lease,
    visitor: &Visitor,
    timeout: Option<Duration>,
) -> Result<Response<ProxyBody>, Failure> {
    let backend = lease.backend();
    let headers = |added: &mut Headers<'_>| {
        headers::to_http1(parts, backend.addr, visitor, |name, value| added.add(name, value))
    };
    let mut response = backend.http1.send(parts, headers, body, timeout).await?;
    // 500 and 502 are failures of the backend itself; 503 and 504 describe the cluster behind it.
    if matches!(
        response.status(),
        StatusCode::INTERNAL_SERVER_ERROR | StatusCode::BAD_GATEWAY
    ) {
        backend.failed(FailureKind::Status, &response.status());
    } else {
        backend.succeeded();
    }
    headers::strip_hop_by_hop(response.headers_mut());
    let is_gateway = backend.kind == Kind::Node && parts.uri.path().starts_with("/v3");
    Ok(response.map(|body| ProxyBody::Http(HttpBody::new(body, is_gateway, lease))))
}
