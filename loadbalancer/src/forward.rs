//! Forwards one request: chooses a backend, connects, sends the request and passes the response on. After a
//! failure, it tries another backend or tells the client whether the request may have been executed.
//!
//! A request is retried only if it certainly was not executed, or if it only reads, and only while the whole
//! request body is still in memory.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http::request::Parts;
use http::{Method, Response, StatusCode, Version};
use hyper::body::Incoming;
use kv_proto::Method as Rpc;

use crate::access_log::Served;
use crate::answer::{Style, Trouble, answer};
use crate::backend::{Backend, Kind, Lease};
use crate::body::{GrpcBody, HttpBody, ProxyBody};
use crate::headers;
use crate::health::FailureKind;
use crate::pool::{NoBackend, Pool};
use crate::replay::{Progress, Replay, ReplayBody};
use crate::upstream::{Failure, Headers};
use crate::visitor::Visitor;

/// Maximum number of backends tried per request.
const ATTEMPTS_MAX: usize = 5;

/// Calls that change nothing, although they are POST requests.
const READ_ONLY: [Rpc; 4] = [Rpc::Range, Rpc::Status, Rpc::HashKV, Rpc::MemberList];

/// The response to a request that cannot be forwarded to any backend.
pub(crate) fn refusal(parts: &Parts, kind: Kind, style: Style) -> Option<Response<ProxyBody>> {
    if headers::wants_upgrade(parts) {
        return Some(answer(Trouble::Upgrade, kind, style));
    }
    (style == Style::Grpc && parts.version != Version::HTTP_2)
        .then(|| answer(Trouble::GrpcOverHttp1, kind, Style::Json))
}

/// Tries one backend after the other. `served` tells which one was the last, also after an error.
pub(crate) async fn deliver(
    pool: &Pool,
    parts: &Parts,
    body: Incoming,
    style: Style,
    visitor: &Visitor,
    served: &mut Option<Served>,
) -> Result<Response<ProxyBody>, Trouble> {
    let replay = Replay::new(body, parts.version);
    let mut picker = pool.picker_for(parts);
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
pub(crate) fn is_read_only(parts: &Parts) -> bool {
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
