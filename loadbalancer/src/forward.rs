//! Forwards one request: chooses a backend, connects, sends the request and passes the response on. After a
//! failure, it tries another backend or tells the client whether the request may have been executed.
//!
//! A request is retried only if it certainly was not executed, or if it only reads, and only while the whole
//! request body is still in memory.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use h2::Reason;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderMap, Method, Response, StatusCode, Version};
use hyper::body::Incoming;

use crate::access_log::Served;
use crate::answer::{ProxyError, Style, answer, own};
use crate::backend::{Backend, Kind};
use crate::body::{BackendBody, ProxyBody};
use crate::headers;
use crate::health::FailureKind;
use crate::pool::{NoBackend, Pool};
use crate::protocol::Protocol;
use crate::replay::{Progress, Replay};
use crate::upstream::Failure;
use crate::visitor::Visitor;

mod attempt;

use attempt::Attempt;
pub(crate) use attempt::is_read_only;

/// Maximum number of backends tried per request.
const ATTEMPTS_MAX: usize = 5;

/// The response to a request that cannot be forwarded to any backend.
pub(crate) fn refusal(parts: &Parts, kind: Kind, style: Style) -> Option<Response<ProxyBody>> {
    if parts.method == Method::CONNECT {
        return Some(answer(ProxyError::Connect, kind, style));
    }
    if headers::has_other_coding(&parts.headers) {
        return Some(answer(ProxyError::Coding, kind, style));
    }
    (style == Style::Grpc && parts.version != Version::HTTP_2)
        .then(|| answer(ProxyError::GrpcOverHttp1, kind, Style::Json))
}

/// Tries one backend after the other. `served` tells which one was the last, also after an error.
pub(crate) async fn deliver(
    pool: &Pool,
    parts: &Parts,
    body: Incoming,
    style: Style,
    visitor: &Visitor,
    served: &mut Option<Served>,
) -> Result<Response<ProxyBody>, ProxyError> {
    let replay = Replay::new(body, parts.version);
    let attempt = Attempt::new(parts, visitor, &replay, style, pool.response_timeout());
    let mut picker = pool.picker_for(parts, attempt.is_read_only);
    let share = pool.admit(visitor.ip)?;
    // The error to report if no further attempt succeeds.
    let mut error = ProxyError::NotExecuted;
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
            Err(NoBackend::Full) if error == ProxyError::NotExecuted => return Err(ProxyError::Full),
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
        if attempt.is_grpc && (backend.kind, backend.dial.protocol) == (Kind::Web, Protocol::Http) {
            error = if error == ProxyError::NotExecuted {
                ProxyError::NoGrpc
            } else {
                error
            };
            continue;
        }
        let failure = match attempt.send(&backend, body).await {
            Ok(response) => {
                replay.commit();
                let is_gateway =
                    backend.kind == Kind::Node && !attempt.is_grpc && parts.uri.path().starts_with("/v3");
                let is_watch = backend.kind == Kind::Node && is_http_watch(parts, response.headers());
                let body = |source| Box::new(BackendBody::new(source, replay, (lease, share), is_gateway));
                let mut response = response.map(body);
                if is_watch {
                    response.body_mut().end_if_frozen();
                }
                return Ok(response.map(ProxyBody::Backend));
            }
            Err(failure @ Failure::TooLarge) => {
                let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
                return Ok(own(status, "text/plain", format!("{failure}\n")));
            }
            Err(failure) => failure,
        };
        note(&backend, &failure, &attempt);
        if replay.progress() == Progress::Aborted && parts.version != Version::HTTP_2 {
            return Err(ProxyError::BadBody);
        }
        if !failure.is_certain() {
            error = match failure {
                Failure::Timeout(_) => ProxyError::Timeout,
                _ => ProxyError::Broken,
            };
            if !attempt.is_read_only || replay.progress() == Progress::Aborted {
                break;
            }
        }
        failed_on = Some(backend);
    }
    Err(error)
}

/// Whether a node's response is a stream of events, as server-sent events or through the JSON gateway.
fn is_http_watch(request: &Parts, response: &HeaderMap) -> bool {
    let path = request.uri.path();
    (path.starts_with("/v3") && (path.ends_with("/watch") || path.ends_with("/observe")))
        || response
            .get(CONTENT_TYPE)
            .is_some_and(|kind| kind == headers::EVENT_STREAM)
}

/// Records a failed attempt in the backend's health.
///
/// An interrupted upload does not count, because the client can cause it: by sending a body that the backend
/// rejects, by disconnecting, or by being slow. Health checks still detect a broken backend.
fn note(backend: &Backend, failure: &Failure, attempt: &Attempt<'_>) {
    tracing::debug!(backend = %backend.addr, %failure, "attempt failed");
    let upload_broke_off = match attempt.replay.progress() {
        Progress::Aborted => true,
        // Normal for a gRPC stream: the client can send until the stream ends.
        Progress::Coming => !attempt.is_grpc,
        Progress::Complete => false,
    };
    match failure {
        Failure::Connect(_) => backend.failed(FailureKind::Connect, failure),
        // A graceful shutdown is not a fault.
        Failure::NotExecuted(_) | Failure::Closing(_) | Failure::Upload(_) | Failure::TooLarge => {}
        _ if upload_broke_off => {}
        // A service with HTTP/2 need not understand the handshake, which uses HTTP/1.1.
        _ if attempt.is_websocket && backend.dial.protocol == Protocol::Http2 => {}
        Failure::Timeout(_) => backend.failed(FailureKind::Timeout, failure),
        Failure::Broken(_) | Failure::Reset(Reason::INTERNAL_ERROR) => {
            backend.failed(FailureKind::Broken, failure);
        }
        // This happens to healthy backends too.
        Failure::Stale(_) | Failure::Reset(_) => drop(backend.counters.errors.fetch_add(1, Relaxed)),
    }
}
