//! Sends a request to one backend, in the protocol that suits both.
//!
//! A backend is *frozen* if it does not answer health checks at all. That is only conclusive if it
//! is *concurrent*: it answers them even during slow requests.

use std::borrow::Cow;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use h2::Reason;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, UPGRADE};
use http::request::Parts;
use http::uri::Scheme;
use http::{HeaderValue, Method, Response, StatusCode, Version};
use kv_proto::Method as Rpc;
use kv_proto::internals::hold::time_left;
use kv_proto::internals::retry::{is_open_ended, method_of_path, retry_rule};

use super::hold::CallHold;
use super::streams::{self, StreamShutdown};
use crate::backend::{Backend, Kind};
use crate::pool::Pool;
use crate::pool::retry_budget::RetryBudget;
use crate::request::client_info::ClientInfo;
use crate::request::connection_login::LoginOwner;
use crate::request::headers::{self, ForwardedRequest};
use crate::request::replay::{ReplayBody, ReplayBuffer, UploadProgress};
use crate::request::resend;
use crate::response::body::BodySource;
use crate::response::error::ErrorFormat;
use crate::upstream::protocol::Protocol;
use crate::upstream::{GrpcBody, ReusePolicy, TunnelEnd, UpstreamError, open_tunnel};

/// Maximum number of times that a request may be executed, because the request itself may be what
/// crashes a backend's worker.
const EXECUTIONS_MAX: usize = 2;

/// A request from a client, with the properties that decide how it is sent and retried.
pub(crate) struct ClientRequest<'a> {
    pub parts: Cow<'a, Parts>,
    pub client: &'a ClientInfo,
    /// Keeps the request body for another attempt.
    pub replay_buffer: &'a ReplayBuffer,
    pub shutdown: &'a StreamShutdown,
    /// Set if the client may have logged in on a connection to a backend.
    pub login_owner: Option<LoginOwner>,
    pub is_grpc: bool,
    pub is_websocket: bool,
    pub is_read_only: bool,
    /// Whether the request can safely be executed twice.
    pub is_idempotent: bool,
    /// Whether the request is a call to a node that can last indefinitely.
    pub is_open_ended: bool,
    /// Whether the request goes to the leader first, instead of taking its turn.
    pub prefers_leader: bool,
    /// How many failed attempts may have executed the request.
    pub executions: usize,
    /// Set for a call that waits while no node can serve it.
    pub hold: Option<CallHold>,
    /// The service's own timeout for the head of the response. If `None`, the balancer's applies.
    response_timeout: Option<Duration>,
    retry_budget: &'a RetryBudget,
}

impl<'a> ClientRequest<'a> {
    pub(crate) fn new(
        pool: &'a Pool,
        parts: &'a Parts,
        client: &'a ClientInfo,
        replay_buffer: &'a ReplayBuffer,
        format: ErrorFormat,
        shutdown: &'a StreamShutdown,
    ) -> Self {
        let is_for_node = pool.kind == Kind::Node;
        let rpc = if is_for_node {
            method_of_path(parts.uri.path())
        } else {
            None
        };
        let is_repeatable_rpc = parts.method == Method::POST
            && rpc.is_some_and(|rpc| retry_rule(rpc).is_safe_to_repeat);
        let is_read_rpc = is_repeatable_rpc && !rpc.is_some_and(is_open_ended);
        let is_read_only =
            matches!(parts.method, Method::GET | Method::HEAD | Method::OPTIONS) || is_read_rpc;
        let allows_resend = if is_for_node {
            is_repeatable_rpc
        } else {
            // A web app opts in with a parameter in the request's query.
            resend::is_declared_safe(&parts.uri)
        };
        // Only programs that were written for etcd are held.
        let hold = rpc.and_then(|rpc| CallHold::start(rpc, &parts.headers));

        ClientRequest {
            parts: Cow::Borrowed(parts),
            client,
            replay_buffer,
            shutdown,
            login_owner: client.login_owner(parts),
            is_grpc: format == ErrorFormat::Grpc,
            // A handshake has no body, so its upload is complete from the start.
            is_websocket: headers::is_websocket_handshake(parts)
                && replay_buffer.progress() == UploadProgress::Complete,
            is_read_only,
            is_idempotent: is_read_only || allows_resend,
            // Unlike `is_open_ended`, this also covers the `Watch` of gRPC's health service.
            is_open_ended: is_for_node && streams::is_open_ended_call(parts, rpc),
            // etcdctl moves the leadership only through an endpoint whose status is that of the
            // leader. The revision in the status would also go backwards between nodes. Our own
            // client must keep its turns, because `defrag` recognizes a balancer by them.
            prefers_leader: hold.is_some() && matches!(rpc, Some(Rpc::Status | Rpc::MoveLeader)),
            hold,
            executions: 0,
            response_timeout: pool.response_timeout(),
            retry_budget: &pool.retry_budget,
        }
    }

    /// Whether the request may be sent again even if the current attempt has executed it.
    pub(super) fn may_execute_again(&self) -> bool {
        self.is_idempotent && self.executions + 1 < EXECUTIONS_MAX
    }

    /// Counts an attempt with an unknown outcome. If the request is a write, the next backend is
    /// told that it may have been executed already.
    pub(super) fn record_possible_execution(&mut self) {
        self.executions += 1;
        if !self.is_read_only
            && let Some(uri) = resend::add_marker(&self.parts.uri)
        {
            self.parts.to_mut().uri = uri;
        }
    }

    /// Whether an unresponsive node should get time to recover before the call is interrupted.
    fn needs_grace_period(&self) -> bool {
        self.hold.is_some_and(|hold| hold.needs_grace_period())
    }

    /// Resolves when the client of a stream should reconnect: the balancer stops, or the backend is
    /// frozen.
    pub(super) fn stream_interruption(&self, backend: &Backend) -> BoxFuture<'static, ()> {
        let stopping = self.shutdown.streams.clone().cancelled_owned();
        // A node with a stalled disk misses its health checks, but can keep a watch open if that
        // does not require a leader. Such a call is therefore interrupted only after a grace
        // period.
        let frozen = if self.hold.is_some_and(|hold| !hold.policy.requires_leader) {
            backend.wait_until_frozen_beyond_grace()
        } else {
            backend.wait_until_frozen()
        };
        // gRPC connections detect a frozen backend with pings instead.
        let ends_if_frozen = !self.is_grpc && backend.answers_checks_while_busy();

        Box::pin(async move {
            tokio::select! {
                () = stopping => {}
                () = frozen, if ends_if_frozen => {}
            }
        })
    }

    /// Sends the request, and waits for the head of the response.
    ///
    /// Backends may close idle connections at any moment. A request that meets such a connection
    /// gets a new one, if it is safe to repeat it. Reconnecting counts neither as a fault of the
    /// backend nor as a retry.
    ///
    /// The backend may also have died, so a request that it may have read is left to another
    /// backend if `has_other_backend` says that there is one.
    pub(super) async fn send(
        &mut self,
        backend: &Backend,
        mut body: ReplayBody,
        has_other_backend: impl Fn() -> bool,
    ) -> Result<Response<BodySource>, UpstreamError> {
        // gRPC needs HTTP/2, which nodes speak beside HTTP/1.1. A WebSocket needs HTTP/1.1.
        let is_http1 = match backend.dial.protocol {
            Protocol::Http => !self.is_grpc,
            Protocol::Http2 => self.is_websocket,
            Protocol::Grpc => false,
        };
        let mut reuse = if self.executions > 0 && (is_http1 || backend.kind == Kind::Web) {
            // The last execution must not be lost on a connection that the backend is closing.
            ReusePolicy::Never
        } else if self.is_read_only {
            ReusePolicy::Any
        } else {
            // A write avoids connections that have been idle for long.
            ReusePolicy::Recent
        };

        loop {
            let result = if is_http1 {
                self.send_http1(backend, body, reuse).await
            } else {
                self.send_http2(backend, body, reuse).await
            };

            let is_repeatable = match &result {
                // The request was not executed, because the backend is closing this connection.
                // A node sends GOAWAY only when it stops or has too many connections, so a new
                // HTTP/2 connection would not help.
                Err(UpstreamError::Closing(_)) => is_http1 || backend.kind == Kind::Web,
                // An idle connection ended after the request was sent, so it may have been read.
                Err(UpstreamError::Stale(_)) => self.may_execute_again() && !has_other_backend(),
                // A gRPC server counts a cancelled call against its connection's limit on streams
                // until the handler has ended, so it can refuse a stream that HTTP/2 allows. The
                // budget spares a server that refuses everything a new connection for each call.
                Err(UpstreamError::NotExecuted(_)) => {
                    backend.dial.protocol == Protocol::Grpc
                        && reuse != ReusePolicy::Never
                        && self.retry_budget.try_withdraw()
                }
                _ => false,
            };
            if !is_repeatable || reuse == ReusePolicy::Never {
                return result;
            }
            let Some(next_body) = self.replay_buffer.next_attempt() else {
                return result;
            };
            body = next_body;
            reuse = ReusePolicy::Never;

            if matches!(result, Err(UpstreamError::Stale(_))) {
                self.record_possible_execution();
            }
        }
    }

    fn forwarded_request(&self, backend: &Backend, body: &ReplayBody) -> ForwardedRequest<'_> {
        ForwardedRequest {
            parts: &self.parts,
            body_length: body.length(),
            client: self.client,
            backend: backend.addr,
        }
    }

    async fn send_http1(
        &self,
        backend: &Backend,
        body: ReplayBody,
        reuse: ReusePolicy,
    ) -> Result<Response<BodySource>, UpstreamError> {
        let mut request = self
            .forwarded_request(backend, &body)
            .to_http1(self.is_websocket)
            .map(|()| body);
        // The headers tell the node that the balancer will repeat a refused call. The balancer
        // cannot repeat the calls within an open WebSocket, so a handshake is sent without them.
        if let Some(hold) = self.hold.filter(|_| !self.is_websocket) {
            hold.add_headers(request.headers_mut());
        }

        let (mut response, connection) = backend
            .http1
            .send(
                request,
                self.replay_buffer,
                reuse,
                self.response_timeout,
                self.login_owner,
            )
            .await?;

        let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        if is_upgrade
            && !(self.is_websocket && headers::has_token(response.headers(), &UPGRADE, "websocket"))
        {
            return Err(UpstreamError::InvalidResponse(
                "status 101 for a protocol that was not requested".into(),
            ));
        }
        if headers::has_unsupported_transfer_coding(response.headers()) {
            return Err(UpstreamError::InvalidResponse(
                "unsupported Transfer-Encoding".into(),
            ));
        }

        headers::strip_hop_by_hop(response.headers_mut());
        headers::merge_content_lengths(response.headers_mut());
        // The backend's version says nothing about the client's connection (RFC 9110, 2.5).
        *response.version_mut() = Version::HTTP_11;

        if is_upgrade {
            let end = match backend.kind {
                // A node's sockets carry watches, which can continue on another node.
                Kind::Node => TunnelEnd::At(self.stream_interruption(backend)),
                Kind::Web => TunnelEnd::WhenIdleAfter(self.shutdown.idle_tunnels.clone()),
            };
            // In a box, because every request would otherwise need room for this future.
            Box::pin(open_tunnel(&mut response, end)).await?;
        }
        Ok(response.map(|body| BodySource::Http1(body, Some(connection))))
    }

    /// The deadline of a gRPC call that is sent to a service now. `None` for calls to nodes.
    fn service_call_deadline(&self, backend: &Backend) -> Option<Instant> {
        match backend.kind {
            Kind::Web => Instant::now().checked_add(time_left(&self.parts.headers)?),
            Kind::Node => None,
        }
    }

    async fn send_http2(
        &self,
        backend: &Backend,
        body: ReplayBody,
        reuse: ReusePolicy,
    ) -> Result<Response<BodySource>, UpstreamError> {
        let forwarded = self.forwarded_request(backend, &body);
        let mut head = match (backend.kind, &backend.dial.tls) {
            (Kind::Node, _) => forwarded.to_node_grpc(),
            (Kind::Web, None) => forwarded.to_http2(Scheme::HTTP),
            (Kind::Web, Some(_)) => forwarded.to_http2(Scheme::HTTPS),
        };
        if let Some(hold) = &self.hold {
            hold.add_headers(head.headers_mut());
        }
        if backend.kind == Kind::Web && headers::is_too_large_for_http2(&head) {
            return Err(UpstreamError::TooLarge);
        }

        // Connections with a grace period wait longer for a silent backend before they are closed.
        let pool = if self.needs_grace_period() {
            &backend.http2_with_grace
        } else {
            &backend.http2
        };
        let needs_new_connection = reuse == ReusePolicy::Never;
        let connection = pool.get_or_connect(needs_new_connection).await?;
        let pending_response = connection.send(head, body);
        if self.is_grpc {
            // No timeout: the head of a stream may come with its first message. Calls have
            // deadlines of their own.
            let deadline = self.service_call_deadline(backend);
            return match pending_response.await {
                // A service cancels a call at its deadline. Pass that on as a cancellation, so that
                // the client can tell it from a lost connection.
                Err(UpstreamError::Reset(Reason::CANCEL)) if backend.kind == Kind::Web => {
                    Ok(cancelled_response())
                }
                // A service that is retiring the connection closes it instead, with its last call.
                Err(UpstreamError::Broken(_))
                    if deadline.is_some_and(|at| at <= Instant::now()) =>
                {
                    Ok(cancelled_response())
                }
                result => {
                    let mut response = result?.map(GrpcBody::new);
                    // Until the client has received something, a read can go to another node.
                    if self.is_read_only && self.may_execute_again() {
                        response.body_mut().wait_for_first_message().await?;
                    }
                    Ok(response.map(BodySource::Grpc))
                }
            };
        }

        let timeout = self
            .response_timeout
            .unwrap_or(backend.http2.limits.response_timeout);
        let response = self
            .replay_buffer
            .with_idle_timeout(timeout, Box::pin(pending_response).as_mut())
            .await;
        let mut response = response.ok_or(UpstreamError::Timeout(timeout))??;

        headers::strip_hop_by_hop(response.headers_mut());
        headers::merge_content_lengths(response.headers_mut());
        *response.version_mut() = Version::HTTP_11;
        let length = response.headers().get(CONTENT_LENGTH);
        let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
        Ok(response.map(|body| BodySource::Http2(body, length)))
    }
}

/// A gRPC response whose body cancels the client's call.
fn cancelled_response() -> Response<BodySource> {
    let mut response = Response::new(BodySource::Cancelled);
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(CONTENT_TYPE, grpc);
    response
}
