//! Forwards one request: chooses a backend, connects, sends the request and passes the response on.
//! After a failure, it tries another backend or tells the client whether the request may have been
//! executed.
//!
//! A request is retried if it certainly was not executed. One that only reads, or that allows it
//! ([`crate::resend`]), is also retried once after its backend has died or frozen, but never after
//! a timeout. Retries need the whole request body in memory. If no node can serve a call of etcd's
//! API, it waits for one ([`hold`]).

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
use crate::replay::{Progress, ReplayBody};
use crate::shares::Share;
use crate::upstream::Failure;

mod attempt;
mod hold;
mod outcome;
mod streams;

pub(crate) use attempt::Attempt;

/// Maximum number of backends tried in a row for a request.
const ATTEMPTS_MAX: usize = 5;
/// Maximum number of backends that may execute a request, because the request itself may be what
/// crashes them.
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
    attempt: Attempt<'_>,
    served: &mut Option<Served>,
) -> Result<Response<ProxyBody>, ProxyError> {
    let mut delivery = Delivery {
        pool,
        picker: pool.picker_for(&attempt.parts, attempt.is_read_only),
        share: pool.admit(attempt.visitor.ip)?,
        attempt,
        served,
        error: ProxyError::NotExecuted,
        retries: 0,
        executions: 0,
    };

    loop {
        match delivery.try_backends().await {
            Ok(Some(response)) => return Ok(response),
            Ok(None) => {}
            Err(error) => return Err(delivery.client_error(error)),
        }
        // In a box, because every request would otherwise need room for this future.
        if !Box::pin(delivery.wait_for_node()).await {
            return Err(delivery.client_error(delivery.error));
        }
    }
}

/// A response for the client, `None` if the request may be sent again, or a final error.
type Delivered = Result<Option<Response<ProxyBody>>, ProxyError>;

/// The state of a request across its attempts.
struct Delivery<'a> {
    pool: &'a Pool,
    picker: Picker<'a>,
    share: Option<Share>,
    attempt: Attempt<'a>,
    served: &'a mut Option<Served>,
    /// The error to report if no further attempt succeeds.
    error: ProxyError,
    retries: u32,
    /// How many backends may have executed the request.
    executions: usize,
}

impl Delivery<'_> {
    /// Tries each backend at most once.
    async fn try_backends(&mut self) -> Delivered {
        let mut failed_on: Option<Arc<Backend>> = None;
        for _ in 0..ATTEMPTS_MAX {
            let body = self.attempt.replay.attempt().ok_or(self.error)?;
            let Some(lease) = self.next_backend(failed_on.take())? else {
                break;
            };
            let backend = Arc::clone(lease.backend());

            if self.attempt.is_grpc
                && (backend.kind, backend.dial.protocol) == (Kind::Web, Protocol::Http)
            {
                if self.error == ProxyError::NotExecuted {
                    self.error = ProxyError::NoGrpc;
                }
                continue;
            }

            if let Some(response) = self.try_backend(lease, body).await? {
                return Ok(Some(response));
            }
            if let Some(hold) = &mut self.attempt.hold {
                hold.record_retry();
            }
            failed_on = Some(backend);
        }
        Ok(None)
    }

    /// Chooses a backend. If the request has failed on another one, that counts as a retry.
    fn next_backend(
        &mut self,
        failed_on: Option<Arc<Backend>>,
    ) -> Result<Option<Lease>, ProxyError> {
        let totals = &self.pool.totals;
        if failed_on.is_some() && !self.pool.retries.spend() {
            totals.retries_denied.fetch_add(1, Relaxed);
            return Ok(None);
        }

        let lease = match self.picker.next_backend() {
            Ok(lease) => lease,
            Err(NoBackend::Full) if self.error == ProxyError::NotExecuted => {
                return Err(ProxyError::Full);
            }
            Err(_) => return Ok(None),
        };

        if let Some(backend) = failed_on {
            backend.counters.retries.fetch_add(1, Relaxed);
            totals.retries.fetch_add(1, Relaxed);
            self.retries += 1;
        }
        *self.served = Some(Served {
            backend: lease.backend().addr,
            retries: self.retries,
        });
        Ok(Some(lease))
    }

    async fn try_backend(&mut self, lease: Lease, body: ReplayBody) -> Delivered {
        let backend = lease.backend();
        let end_streams = self.attempt.end_streams;
        // Pings detect a frozen node on the connections of gRPC.
        let may_abandon =
            self.may_execute_again() && !self.attempt.is_grpc && backend.is_concurrent();

        let result = tokio::select! {
            biased;
            result = self.attempt.send(backend, body) => result,
            () = until_replaceable(backend, &self.picker), if may_abandon => Err(Failure::Frozen),
            () = end_streams.cancelled(), if self.attempt.is_open_ended => return Err(ProxyError::Broken),
        };
        let response = match result {
            Ok(response) => response,
            Err(failure) => return self.handle_failure(backend, &failure),
        };

        outcome::record_response(self.pool, backend, &self.attempt, response.status());
        if self.retries_after(&response) {
            return Ok(None);
        }
        Ok(Some(pass_on(
            response,
            &self.attempt,
            lease,
            self.share.take(),
        )))
    }

    fn handle_failure(&mut self, backend: &Backend, failure: &Failure) -> Delivered {
        if matches!(failure, Failure::TooLarge) {
            let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
            return Ok(Some(own(status, "text/plain", format!("{failure}\n"))));
        }

        outcome::record_failure(self.pool, backend, &self.attempt, failure);
        let is_aborted = self.attempt.replay.progress() == Progress::Aborted;
        if is_aborted && self.attempt.parts.version != Version::HTTP_2 {
            return Err(ProxyError::BadBody);
        }
        if matches!(failure, Failure::Timeout(_)) {
            return Err(ProxyError::Timeout);
        }

        // Our client would take the usual error for a lost quorum.
        if failure.is_connection_limit()
            && self.attempt.hold.is_none()
            && self.error == ProxyError::NotExecuted
        {
            self.error = ProxyError::Full;
        }

        if !failure.is_certain() || self.attempt.has_lost_connection {
            if !self.may_execute_again() || is_aborted {
                return Err(ProxyError::Broken);
            }
            self.error = ProxyError::Broken;
            self.executions += 1;
            self.attempt.mark_as_resent();
        }
        Ok(None)
    }

    fn may_execute_again(&self) -> bool {
        self.attempt.is_idempotent && self.executions + 1 < EXECUTIONS_MAX
    }

    /// Whether a response is a refusal that the client should not get yet.
    fn retries_after(&self, response: &Response<Source>) -> bool {
        let headers = response.headers();
        // A web app may pass on an error of the store after it has done something itself.
        if self.pool.kind != Kind::Node
            || !hold::is_refusal(headers)
            || !self.attempt.replay.is_replayable()
        {
            return false;
        }

        match self.attempt.hold {
            Some(hold) => hold.continues_after_refusal() || self.picker.has_usable(),
            None => hold::is_at_connection_limit(headers) && self.picker.has_usable(),
        }
    }

    /// Waits until the nodes should be tried again. Returns `false` if the request has to fail.
    async fn wait_for_node(&mut self) -> bool {
        let Some(hold) = self.attempt.hold.as_mut().filter(|hold| !hold.is_over()) else {
            return false;
        };

        let waited = self
            .attempt
            .end_streams
            .run_until_cancelled(hold.wait_for_node(self.pool))
            .await;
        hold.record_retry();
        self.picker.restart();
        waited.is_some()
    }

    /// Replaces an error with one after which the client repeats the call, if that is safe.
    fn client_error(&self, error: ProxyError) -> ProxyError {
        let is_safe = error == ProxyError::NotExecuted
            || (error == ProxyError::Broken && self.attempt.is_idempotent);
        match self.attempt.hold {
            Some(hold) if is_safe && hold.policy.needs_no_connection_error() => {
                ProxyError::NoConnection
            }
            _ => error,
        }
    }
}

/// Resolves once a backend is frozen and another one can take its request. Without one, waiting is
/// the best chance.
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
    let is_gateway = backend.kind == Kind::Node
        && !attempt.is_grpc
        && attempt.parts.uri.path().starts_with("/v3");
    let is_stream =
        attempt.is_open_ended || streams::is_subscription(&attempt.parts, response.headers());
    let interruption = is_stream.then(|| attempt.interruption(backend));

    response.map(|source| {
        let body = BackendBody::new(source, attempt.replay.clone(), (lease, share), is_gateway);
        ProxyBody::Backend(Box::new(body.until(interruption)))
    })
}
