//! Forwards one request: chooses a backend, connects, sends the request and passes the response on. After a
//! failure, it tries another backend or tells the client whether the request may have been executed.
//!
//! A request is retried if it certainly was not executed. One that only reads, or that allows it ([`crate::resend`]),
//! is also retried once after its backend has died or frozen, but never after a timeout. Retries need the whole
//! request body in memory.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use http::request::Parts;
use http::{Method, Response, StatusCode, Version};

use crate::access_log::Served;
use crate::answer::{ProxyError, Style, answer, own};
use crate::backend::{Backend, Kind, Lease};
use crate::body::{BackendBody, ProxyBody, Source};
use crate::headers;
use crate::pool::{NoBackend, Picker, Pool};
use crate::protocol::Protocol;
use crate::replay::Progress;
use crate::shares::Share;
use crate::upstream::Failure;

mod attempt;
mod outcome;
mod streams;

pub(crate) use attempt::{Attempt, is_read_only};

/// Maximum number of backends tried per request.
const ATTEMPTS_MAX: usize = 5;
/// Maximum number of backends that may execute a request, because the request itself may be what crashes them.
const EXECUTIONS_MAX: usize = 2;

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
    mut attempt: Attempt<'_>,
    served: &mut Option<Served>,
) -> Result<Response<ProxyBody>, ProxyError> {
    let (replay, end_streams) = (attempt.replay, attempt.end_streams);
    let mut picker = pool.picker_for(&attempt.parts, attempt.is_read_only);
    let share = pool.admit(attempt.visitor.ip)?;

    // The error to report if no further attempt succeeds.
    let mut error = ProxyError::NotExecuted;
    let mut failed_on: Option<Arc<Backend>> = None;
    let mut retries = 0;
    let mut executions = 0;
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

        let may_repeat = attempt.is_idempotent && executions + 1 < EXECUTIONS_MAX;
        // Pings detect a frozen node on the connections of gRPC.
        let may_abandon = may_repeat && !attempt.is_grpc && backend.is_concurrent();
        let result = tokio::select! {
            biased;
            result = attempt.send(&backend, body) => result,
            () = until_replaceable(&backend, &picker), if may_abandon => Err(Failure::Frozen),
            () = end_streams.cancelled(), if attempt.is_open_ended => return Err(ProxyError::Broken),
        };
        let failure = match result {
            Ok(response) => {
                outcome::record_response(pool, &backend, &attempt, response.status());
                return Ok(pass_on(response, &attempt, lease, share));
            }
            Err(failure @ Failure::TooLarge) => {
                let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
                return Ok(own(status, "text/plain", format!("{failure}\n")));
            }
            Err(failure) => failure,
        };

        outcome::record_failure(pool, &backend, &attempt, &failure);
        if replay.progress() == Progress::Aborted && attempt.parts.version != Version::HTTP_2 {
            return Err(ProxyError::BadBody);
        }
        if matches!(failure, Failure::Timeout(_)) {
            return Err(ProxyError::Timeout);
        }
        if !failure.is_certain() || attempt.has_lost_connection {
            error = ProxyError::Broken;
            if !may_repeat || replay.progress() == Progress::Aborted {
                break;
            }
            executions += 1;
            attempt.mark_as_resent();
        }
        failed_on = Some(backend);
    }
    Err(error)
}

/// Resolves once a backend is frozen and another one can take its request. Without one, waiting is the best chance.
async fn until_replaceable(backend: &Backend, picker: &Picker<'_>) {
    loop {
        backend.frozen().await;
        if picker.has_usable() {
            return;
        }
    }
}

/// Turns the response of a backend into that for the client.
fn pass_on(
    response: Response<Source>,
    attempt: &Attempt<'_>,
    lease: Lease,
    share: Option<Share>,
) -> Response<ProxyBody> {
    attempt.replay.commit();
    let backend = lease.backend();
    let is_gateway =
        backend.kind == Kind::Node && !attempt.is_grpc && attempt.parts.uri.path().starts_with("/v3");
    let is_stream = attempt.is_open_ended || streams::is_subscription(&attempt.parts, response.headers());
    let interruption = is_stream.then(|| attempt.interruption(backend));

    response.map(|source| {
        let body = BackendBody::new(source, attempt.replay.clone(), (lease, share), is_gateway);
        ProxyBody::Backend(Box::new(body.until(interruption)))
    })
}
