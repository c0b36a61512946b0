//! Forwards one request: chooses a backend, connects, sends the request and passes the response on.
//! After a failure, it tries another backend or tells the client whether the request may have been
//! executed.
//!
//! A request is retried if it certainly was not executed. One that only reads, or that allows it
//! ([`crate::request::resend`]), is also retried once after its backend has died or frozen, but
//! never after a timeout. Retries need the whole request body in memory. If no node can serve a
//! call of etcd's API, the call is *held*: it waits for a node ([`hold`]).
//!
//! A backend is frozen if it keeps its connections open but misses its health checks. A
//! `BackendLease` is a slot for one request at a backend. `ProxyError::Full` means that there is no
//! free slot, and `ProxyError::Broken` that the connection broke after the request was sent.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http::header::CONTENT_LENGTH;
use http::request::Parts;
use http::{Method, Response, StatusCode, Version};

use crate::backend::{Backend, BackendLease, Kind};
use crate::pool::{BackendPicker, PickError, Pool};
use crate::request::headers;
use crate::request::replay::{ReplayBody, UploadProgress};
use crate::request::shares::ShareGuard;
use crate::response::body::{BackendBody, BodySource, ProxyBody};
use crate::response::error::{ErrorFormat, ProxyError, error_response, local_response};
use crate::telemetry::access_log::LastAttempt;
use crate::upstream::UpstreamError;
use crate::upstream::protocol::Protocol;

mod attempt;
mod hold;
mod outcome;
mod streams;

pub(crate) use attempt::ClientRequest;
pub(crate) use streams::StreamShutdown;

/// Maximum number of backends tried in a row for a request.
const ATTEMPTS_MAX: usize = 5;

/// The response to a request that cannot be forwarded to any backend. `None` if it can be.
pub(crate) fn reject_unsupported(
    parts: &Parts,
    kind: Kind,
    format: ErrorFormat,
) -> Option<Response<ProxyBody>> {
    if parts.method == Method::CONNECT {
        return Some(error_response(ProxyError::Connect, kind, format));
    }
    if headers::has_unsupported_transfer_coding(&parts.headers) {
        return Some(error_response(
            ProxyError::UnsupportedTransferCoding,
            kind,
            format,
        ));
    }
    if format == ErrorFormat::Grpc && parts.version != Version::HTTP_2 {
        return Some(error_response(
            ProxyError::GrpcOverHttp1,
            kind,
            ErrorFormat::Json,
        ));
    }
    None
}

/// Tries one backend after the other. `last_attempt` is set even if the result is an error.
pub(crate) async fn deliver(
    pool: &Pool,
    request: &mut ClientRequest<'_>,
    last_attempt: &mut Option<LastAttempt>,
) -> Result<Response<ProxyBody>, ProxyError> {
    let mut picker = pool.picker_for_request(&request.parts, request.is_read_only);
    if let Some(client) = request.login_owner {
        picker.start_at(|backend| backend.http1.has_login_of(client));
    } else if request.prefers_leader {
        picker.start_at(Backend::is_leader);
    }

    let mut delivery = Delivery {
        pool,
        picker,
        share: pool.admit(request.client.ip)?,
        request,
        last_attempt,
        error: ProxyError::NotExecuted,
        retries: 0,
        was_connection_stale: false,
    };

    loop {
        match delivery.try_backends().await {
            Ok(Some(response)) => return Ok(response),
            Ok(None) => {}
            Err(error) => return Err(delivery.to_retryable_error_if_safe(error)),
        }
        // In a box, because every request would otherwise need room for this future.
        if !Box::pin(delivery.wait_for_node()).await {
            return Err(delivery.to_retryable_error_if_safe(delivery.error));
        }
    }
}

/// A response for the client, `None` if the request may be sent again, or a final error.
type AttemptResult = Result<Option<Response<ProxyBody>>, ProxyError>;

/// The state of a request across its attempts.
struct Delivery<'a, 'request> {
    pool: &'a Pool,
    picker: BackendPicker<'a>,
    /// Counts the request towards its client's share of the pool's limit.
    share: Option<ShareGuard>,
    request: &'a mut ClientRequest<'request>,
    last_attempt: &'a mut Option<LastAttempt>,
    /// The error to report if no further attempt succeeds. It begins as `NotExecuted`. Once it is
    /// `Broken` or `InvalidResponse`, it must stay one of those, because the request may have been
    /// executed.
    error: ProxyError,
    retries: u32,
    /// Whether the last attempt met an idle connection that had been closed. Healthy backends do
    /// that too, so the next attempt does not count as a retry.
    was_connection_stale: bool,
}

impl Delivery<'_, '_> {
    /// Tries each backend at most once.
    async fn try_backends(&mut self) -> AttemptResult {
        let mut failed_backend: Option<Arc<Backend>> = None;
        for _ in 0..ATTEMPTS_MAX {
            let body = self
                .request
                .replay_buffer
                .next_attempt()
                .ok_or(self.error)?;
            let Some(lease) = self.next_backend(failed_backend.take())? else {
                break;
            };
            let backend = Arc::clone(lease.backend());

            // HTTP/1.1 cannot carry gRPC, but another instance of the service may speak HTTP/2.
            if self.request.is_grpc
                && (backend.kind, backend.dial.protocol) == (Kind::Web, Protocol::Http)
            {
                if self.error == ProxyError::NotExecuted {
                    self.error = ProxyError::GrpcToHttp1Service;
                }
                continue;
            }

            if let Some(response) = self.try_backend(lease, body).await? {
                return Ok(Some(response));
            }
            if let Some(hold) = &mut self.request.hold {
                hold.record_retry();
            }
            if !std::mem::take(&mut self.was_connection_stale) {
                failed_backend = Some(backend);
            }
        }
        Ok(None)
    }

    /// Chooses a backend. If the request has failed on another one, that counts as a retry. `None`
    /// if no backend is left, or the retry budget is used up.
    fn next_backend(
        &mut self,
        failed_backend: Option<Arc<Backend>>,
    ) -> Result<Option<BackendLease>, ProxyError> {
        let totals = &self.pool.totals;
        if failed_backend.is_some() && !self.pool.retry_budget.try_withdraw() {
            totals.retries_denied.fetch_add(1, Relaxed);
            return Ok(None);
        }

        let lease = match self.picker.next_backend() {
            Ok(lease) => lease,
            Err(PickError::Full) if self.error == ProxyError::NotExecuted => {
                return Err(ProxyError::Full);
            }
            Err(_) => return Ok(None),
        };

        if let Some(backend) = failed_backend {
            backend.counters.retries.fetch_add(1, Relaxed);
            totals.retries.fetch_add(1, Relaxed);
            self.retries += 1;
        }
        *self.last_attempt = Some(LastAttempt {
            backend: lease.backend().addr,
            retries: self.retries,
        });
        Ok(Some(lease))
    }

    async fn try_backend(&mut self, lease: BackendLease, body: ReplayBody) -> AttemptResult {
        let backend = lease.backend();
        let stream_shutdown = &self.request.shutdown.streams;
        // A request that is safe to repeat can leave a frozen backend for another one. gRPC does
        // not need this, because pings close its connections. Missed health checks prove a freeze
        // only if the backend is concurrent, which means that it answers them during slow requests.
        let may_abandon = self.request.may_execute_again()
            && !self.request.is_grpc
            && backend.answers_checks_while_busy();
        let is_open_ended = self.request.is_open_ended;

        let result = {
            let has_other_backend = || self.picker.has_usable_backend();
            // Pinned here, because `select!` would copy this large future twice.
            let response = pin!(self.request.send(backend, body, has_other_backend));
            tokio::select! {
                biased;
                result = response => result,
                () = wait_until_replaceable(backend, &self.picker), if may_abandon => Err(UpstreamError::Frozen),
                () = stream_shutdown.cancelled(), if is_open_ended => return Err(ProxyError::Broken),
            }
        };
        // `send` may have reconnected after an attempt with an unknown outcome.
        if self.request.executions > 0 && self.error != ProxyError::InvalidResponse {
            self.error = ProxyError::Broken;
        }
        let response = match result {
            Ok(response) => response,
            Err(failure) => return self.handle_failure(backend, &failure),
        };

        outcome::record_response(self.pool, backend, self.request, response.status());
        if self.should_retry(&response) {
            return Ok(None);
        }

        let idle_timeout = self.idle_timeout(backend, &response);
        Ok(Some(into_client_response(
            response,
            self.request,
            idle_timeout,
            lease,
            self.share.take(),
        )))
    }

    fn handle_failure(&mut self, backend: &Backend, failure: &UpstreamError) -> AttemptResult {
        if matches!(failure, UpstreamError::TooLarge) {
            let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
            return Ok(Some(local_response(
                status,
                "text/plain",
                format!("{failure}\n"),
            )));
        }

        self.was_connection_stale = matches!(failure, UpstreamError::Stale(_));
        if !(self.was_connection_stale && self.request.may_execute_again()) {
            outcome::record_failure(self.pool, backend, self.request, failure);
        }
        let is_aborted = self.request.replay_buffer.progress() == UploadProgress::Aborted;
        // Over HTTP/1, the body may be malformed while the client still waits for a response. Over
        // HTTP/2, an aborted body means that the stream has been reset.
        if is_aborted && self.request.parts.version != Version::HTTP_2 {
            return Err(ProxyError::BadBody);
        }
        if matches!(failure, UpstreamError::Timeout(_)) {
            return Err(ProxyError::Timeout);
        }

        // A node at its connection limit is overloaded, and Quorate's client would mistake
        // `NotExecuted` for a lost quorum. Calls that are held wait for a node instead.
        if failure.is_connection_limit()
            && self.request.hold.is_none()
            && self.error == ProxyError::NotExecuted
        {
            self.error = ProxyError::Full;
        }

        if !failure.is_not_executed() {
            // Clients of the store recognize an unknown outcome only by etcd's messages.
            self.error = match (failure, backend.kind) {
                (UpstreamError::InvalidResponse(_), Kind::Web) => ProxyError::InvalidResponse,
                _ => ProxyError::Broken,
            };
            if !self.request.may_execute_again() || is_aborted {
                return Err(self.error);
            }
            self.request.record_possible_execution();
        }
        Ok(None)
    }

    /// How long the backend may pause in the body of a response. `None` if there is no limit.
    fn idle_timeout(&self, backend: &Backend, response: &Response<BodySource>) -> Option<Duration> {
        let headers = response.headers();
        // A node sends a body of unknown length for watches and for the progress of long work.
        let is_node_stream = backend.kind == Kind::Node && !headers.contains_key(CONTENT_LENGTH);
        if self.request.is_grpc || is_node_stream || streams::may_stay_idle(headers) {
            return None;
        }

        // A short timeout for the head of a response says nothing about pauses in a download.
        let response_timeout = self.pool.response_timeout().unwrap_or_default();
        let default = backend.http2.limits.response_timeout.max(response_timeout);
        Some(self.pool.idle_timeout().unwrap_or(default))
    }

    /// Whether a response is a refusal that the client should not get yet.
    fn should_retry(&self, response: &Response<BodySource>) -> bool {
        let headers = response.headers();
        // Only refusals from nodes are retried. A web app may pass on such an error from the store
        // after it has already executed part of the request.
        if self.pool.kind != Kind::Node
            || !hold::is_retryable_rejection(headers)
            || !self.request.replay_buffer.is_replayable()
        {
            return false;
        }

        // A held call can wait for a node, or try another one at once. Other clients handle
        // refusals themselves, so their requests are only retried if the node is at its connection
        // limit.
        match self.request.hold {
            Some(hold) => hold.continues_after_rejection() || self.picker.has_usable_backend(),
            None => hold::is_at_connection_limit(headers) && self.picker.has_usable_backend(),
        }
    }

    /// Waits until the nodes should be tried again. Returns `false` if the request has to fail.
    async fn wait_for_node(&mut self) -> bool {
        let Some(hold) = self.request.hold.as_mut().filter(|hold| !hold.is_expired()) else {
            return false;
        };

        let waited = self
            .request
            .shutdown
            .streams
            .run_until_cancelled(hold.wait_for_node(self.pool))
            .await;
        hold.record_retry();
        self.picker.restart();
        waited.is_some()
    }

    /// Replaces an error with `NoConnection` if the call is safe to repeat, and the client (etcd's
    /// Go client) would only repeat it after that error.
    fn to_retryable_error_if_safe(&self, error: ProxyError) -> ProxyError {
        let is_safe_to_repeat = error == ProxyError::NotExecuted
            || (error == ProxyError::Broken && self.request.is_idempotent);
        match self.request.hold {
            Some(hold) if is_safe_to_repeat && hold.policy.needs_no_connection_error() => {
                ProxyError::NoConnection
            }
            _ => error,
        }
    }
}

/// Resolves once a backend is frozen and another one can take its request. If there is no other
/// backend, the request keeps waiting, because this one may recover.
async fn wait_until_replaceable(backend: &Backend, picker: &BackendPicker<'_>) {
    loop {
        backend.wait_until_frozen().await;
        if picker.has_usable_backend() {
            return;
        }
    }
}

/// Turns the response of a backend into that for the client.
fn into_client_response(
    response: Response<BodySource>,
    request: &ClientRequest<'_>,
    idle_timeout: Option<Duration>,
    lease: BackendLease,
    share: Option<ShareGuard>,
) -> Response<ProxyBody> {
    // There will be no retry, so the buffered request body can be freed.
    request.replay_buffer.rule_out_retries();

    let backend = lease.backend();
    let is_json_gateway = backend.kind == Kind::Node
        && !request.is_grpc
        && request.parts.uri.path().starts_with("/v3");
    let is_stream =
        request.is_open_ended || streams::is_subscription(&request.parts, response.headers());
    // A stream is interrupted when the balancer stops or the backend is frozen.
    let interruption = is_stream.then(|| request.stream_interruption(backend));

    response.map(|source| {
        let body = BackendBody::new(
            source,
            request.replay_buffer.clone(),
            lease,
            share,
            is_json_gateway,
        );
        let body = body
            .with_interruption(interruption)
            .with_idle_timeout(idle_timeout)
            .with_idempotence(request.is_idempotent);
        ProxyBody::Backend(Box::new(body))
    })
}
