//! One health check. Each uses a new connection, to verify that the backend still accepts them.
//!
//! A server that has not announced a path is asked for `/readyz`, or for `/health` if it lacks
//! that, as etcd does. A web server may have neither, reject the `Host` of the check, or redirect
//! to a login page, so it is healthy with any status below 500.

use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use http::uri::PathAndQuery;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kv_tls::{Alpn, Heard as FirstReadObserver, Stream, notify_on_first_byte};
use tokio::time::timeout_at;
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::backend::{Kind, LastCheck};
use crate::services::HealthPath;
use crate::upstream::Dialer;
use crate::upstream::protocol::Protocol;

/// How much of a response body is read. The limit is high because error pages can be large, and a
/// server logs an error if its response is cut off.
const BODY_BYTES_MAX: usize = 256 << 10;
/// How much of it appears in logs and on the stats page.
const SUMMARY_CHARS_MAX: usize = 160;
/// Identifies health checks, so that servers can omit them from their logs.
const USER_AGENT: &str = "quorate-health-check";
/// The response header with which a server declares that slow requests never delay its health
/// checks.
const CONCURRENT_HEADER: &str = "quorate-concurrent";
/// The response header in which a server names its service, see [`super::port_owner`].
const SERVICE_HEADER: &str = "quorate-service";
/// The response header in which a node reports the ID of its Raft term, in hexadecimal.
const TERM_ID_HEADER: &str = "quorate-term-id";
/// The response header with which a node declares that it is the leader.
const IS_LEADER_HEADER: &str = "quorate-is-leader";
const READYZ: &str = "/readyz";

/// How a server is checked.
#[derive(Debug)]
pub(super) struct Probe {
    kind: Kind,
    dialer: Dialer,
    path: PathAndQuery,
    is_path_announced: bool,
}

/// The response to a check.
struct ProbeResponse {
    status: StatusCode,
    answers_checks_while_busy: bool,
    term_id: Option<u64>,
    is_leader: bool,
    service: Option<String>,
    /// When its head arrived.
    received_at: Instant,
    /// As much of its body as arrived in time.
    body: Vec<u8>,
}

/// Whether a check has passed, with a description for logs and the stats page.
struct CheckOutcome {
    is_healthy: bool,
    /// Whether nothing listens on the port.
    was_refused: bool,
    summary: String,
}

impl CheckOutcome {
    fn pass(summary: String) -> Self {
        CheckOutcome {
            is_healthy: true,
            was_refused: false,
            summary,
        }
    }

    fn fail(summary: String) -> Self {
        CheckOutcome {
            is_healthy: false,
            was_refused: false,
            summary,
        }
    }

    /// A failure without a response. `cause` is the error of the connection.
    fn fail_to_reach(summary: String, cause: Option<&io::Error>) -> Self {
        CheckOutcome {
            was_refused: cause
                .is_some_and(|cause| cause.kind() == io::ErrorKind::ConnectionRefused),
            ..CheckOutcome::fail(summary)
        }
    }
}

/// Why a check failed, without the chain of underlying errors.
#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error("cannot connect: {}", .0.kind())]
    Connect(io::Error),
    #[error("{0}")]
    Tls(io::Error),
    #[error("TLS: {0}")]
    CertificateRejected(io::Error),
    #[error("{0}")]
    Http(#[from] hyper::Error),
    #[error("{0}")]
    Request(#[from] http::Error),
    #[error("no HTTP/2 response: {0}")]
    Http2(hyper::Error),
}

impl Probe {
    pub(super) fn new(kind: Kind, dialer: Dialer, health_path: Option<&HealthPath>) -> Probe {
        Probe {
            kind,
            dialer,
            path: health_path.map_or(PathAndQuery::from_static(READYZ), HealthPath::target),
            is_path_announced: health_path.is_some(),
        }
    }

    pub(super) async fn run(&mut self, timeout: Duration) -> LastCheck {
        let started = Instant::now();
        let mut http_response = None;
        let outcome = if self.dialer.protocol == Protocol::Grpc {
            match tokio::time::timeout(timeout, check_grpc(&self.dialer, timeout)).await {
                Ok(outcome) => outcome,
                Err(_) => CheckOutcome::fail(format!("gRPC: no response within {timeout:?}")),
            }
        } else {
            match self.get_with_fallback(started + timeout).await {
                Ok(Some(response)) => {
                    let outcome = self.evaluate_response(&response);
                    http_response = Some(response);
                    outcome
                }
                Ok(None) => {
                    CheckOutcome::fail(format!("{}: no response within {timeout:?}", self.path))
                }
                Err(ref error @ CheckError::Connect(ref cause)) => {
                    CheckOutcome::fail_to_reach(error.to_string(), Some(cause))
                }
                Err(error) => CheckOutcome::fail(error.to_string()),
            }
        };

        let response = http_response.as_ref();
        let finished_at = response.map_or_else(Instant::now, |response| response.received_at);
        LastCheck {
            passed: outcome.is_healthy,
            summary: outcome.summary,
            latency: finished_at - started,
            finished_at,
            has_response: response.is_some(),
            answers_checks_while_busy: response
                .is_some_and(|response| response.answers_checks_while_busy),
            term_id: response.and_then(|response| response.term_id),
            is_leader: response.is_some_and(|response| response.is_leader),
            was_refused: outcome.was_refused,
            service: response.and_then(|response| response.service.clone()),
        }
    }

    fn evaluate_response(&self, response: &ProbeResponse) -> CheckOutcome {
        let path = &self.path;
        let status = response.status.as_u16();
        if response.status.is_success() {
            return CheckOutcome::pass(format!("{path} {status}"));
        }

        if self.kind == Kind::Web && !self.is_path_announced && status < 500 {
            return match response.status {
                StatusCode::NOT_FOUND => {
                    CheckOutcome::pass("responds, but has no /readyz".to_owned())
                }
                _ => CheckOutcome::pass(format!("responds: {path} {status}")),
            };
        }

        match summarize_body(&response.body) {
            // The first line of an HTML page would not explain the failure.
            line if line.is_empty() || line.starts_with('<') => {
                CheckOutcome::fail(format!("{path} {}", response.status))
            }
            line => CheckOutcome::fail(format!("{path} {status}: {line}")),
        }
    }

    /// Requests the path. If the server has no `/readyz` and has announced no path, this and all
    /// later checks use `/health`. `None` if there is no response in time.
    async fn get_with_fallback(
        &mut self,
        deadline: Instant,
    ) -> Result<Option<ProbeResponse>, CheckError> {
        let response = self.get(deadline).await?;
        let is_missing = response
            .as_ref()
            .is_some_and(|response| response.status == StatusCode::NOT_FOUND);
        if is_missing && !self.is_path_announced && self.path == READYZ {
            self.path = PathAndQuery::from_static("/health");
            // If no time is left for the second request, the first response is used.
            return Ok(self.get(deadline).await?.or(response));
        }
        Ok(response)
    }

    /// Requests the path once. `None` if the head of the response does not arrive in time. Only the
    /// status decides, so a body that is slow, endless or broken fails no check.
    async fn get(&self, deadline: Instant) -> Result<Option<ProbeResponse>, CheckError> {
        let Ok(head) = timeout_at(deadline.into(), self.send_request()).await else {
            return Ok(None);
        };
        let (mut response, _connection) = head?;

        let mut result = ProbeResponse {
            status: response.status(),
            answers_checks_while_busy: response
                .headers()
                .get(CONCURRENT_HEADER)
                .is_some_and(|value| value == "1"),
            term_id: response
                .headers()
                .get(TERM_ID_HEADER)
                .and_then(|id| u64::from_str_radix(id.to_str().ok()?, 16).ok()),
            is_leader: response
                .headers()
                .get(IS_LEADER_HEADER)
                .is_some_and(|value| value == "1"),
            service: response
                .headers()
                .get(SERVICE_HEADER)
                .and_then(|name| Some(name.to_str().ok()?.to_owned())),
            received_at: Instant::now(),
            body: Vec::new(),
        };

        while result.body.len() < BODY_BYTES_MAX
            && Instant::now() < deadline
            && let Ok(Some(Ok(frame))) = timeout_at(deadline.into(), response.frame()).await
        {
            result
                .body
                .extend_from_slice(&frame.into_data().unwrap_or_default());
        }
        Ok(Some(result))
    }

    async fn send_request(&self) -> Result<(Response<Incoming>, ConnectionTask), CheckError> {
        let is_http1 = self.dialer.protocol == Protocol::Http;
        let alpn = if is_http1 { Alpn::Http1 } else { Alpn::Http2 };
        let stream = self
            .dialer
            .connect_tcp()
            .await
            .map_err(CheckError::Connect)?;
        let stream = self
            .dialer
            .start_tls(stream, alpn)
            .await
            .map_err(CheckError::Tls)?;

        // A backend that rejects the balancer's certificate sends the reason instead of a response.
        let (stream, first_read) = notify_on_first_byte(stream);
        let result = if is_http1 {
            self.send_http1(stream).await
        } else {
            self.send_http2(stream).await
        };
        result.map_err(|error| match first_read.now_or_never() {
            Some(Ok(Err(reason))) if self.dialer.tls.is_some() => {
                CheckError::CertificateRejected(reason)
            }
            _ => error,
        })
    }

    async fn send_http1(
        &self,
        stream: FirstReadObserver<Stream>,
    ) -> Result<(Response<Incoming>, ConnectionTask), CheckError> {
        let request = Request::get(self.path.as_str())
            .header(header::HOST, self.dialer.addr.to_string())
            .header(header::USER_AGENT, USER_AGENT)
            .header(header::CONNECTION, "close")
            .body(Empty::<Bytes>::new())?;

        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        let connection = AbortOnDropHandle::new(tokio::spawn(connection));
        Ok((sender.send_request(request).await?, connection))
    }

    async fn send_http2(
        &self,
        stream: FirstReadObserver<Stream>,
    ) -> Result<(Response<Incoming>, ConnectionTask), CheckError> {
        let scheme = if self.dialer.tls.is_some() {
            "https"
        } else {
            "http"
        };
        let request = Request::get(format!("{scheme}://{}{}", self.dialer.addr, self.path))
            .header(header::USER_AGENT, USER_AGENT)
            .body(Empty::<Bytes>::new())?;

        let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.map_err(CheckError::Http2)?;
        let connection = AbortOnDropHandle::new(tokio::spawn(connection));
        let response = sender
            .send_request(request)
            .await
            .map_err(CheckError::Http2)?;
        Ok((response, connection))
    }
}

/// Drives a connection until it is dropped.
type ConnectionTask = AbortOnDropHandle<hyper::Result<()>>;

/// Asks gRPC's health service about the server as a whole.
async fn check_grpc(dialer: &Dialer, timeout: Duration) -> CheckOutcome {
    // The channel gets a longer timeout, so that the caller's expires first. The caller can then
    // distinguish a server that does not respond from one that fails.
    let Some(channel) = dialer.grpc_channel(timeout * 2) else {
        return CheckOutcome::fail("gRPC: the address does not form a URL".to_owned());
    };

    match HealthClient::new(channel)
        .check(HealthCheckRequest::default())
        .await
    {
        Ok(response) => {
            let status = response.get_ref().status();
            CheckOutcome {
                is_healthy: status == ServingStatus::Serving,
                was_refused: false,
                summary: format!("gRPC {}", status.as_str_name()),
            }
        }
        Err(status) => evaluate_grpc_error(&status),
    }
}

fn evaluate_grpc_error(status: &tonic::Status) -> CheckOutcome {
    // A status with a source does not come from the server: tonic has created it from an error of
    // the connection.
    let causes = std::iter::successors(std::error::Error::source(status), |error| error.source());
    match (causes.last(), status.code()) {
        (Some(cause), _) => {
            CheckOutcome::fail_to_reach(format!("no gRPC response: {cause}"), cause.downcast_ref())
        }
        (None, Code::Unimplemented | Code::NotFound) => {
            CheckOutcome::pass("responds, but has no health service".to_owned())
        }
        (None, Code::Unauthenticated | Code::PermissionDenied) => {
            CheckOutcome::pass("responds, but its health service requires a login".to_owned())
        }
        (None, code) => CheckOutcome::fail(format!(
            "gRPC {code:?}: {}",
            summarize_body(status.message().as_bytes())
        )),
    }
}

/// The most informative line, shortened for display: the first failed check of `/readyz`, which
/// starts with `[-]`, or else the first line that is not empty.
fn summarize_body(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let first = lines.clone().next().unwrap_or_default();
    let line = lines.find(|line| line.starts_with("[-]")).unwrap_or(first);
    line.chars()
        .filter(|c| !kv_process::plain::is_control(*c))
        .take(SUMMARY_CHARS_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_is_one_short_line() {
        assert_eq!(
            summarize_body(b"\n  [-] leader: none\x07\nmore"),
            "[-] leader: none"
        );
        assert_eq!(summarize_body(&[b'x'; 1000]).len(), SUMMARY_CHARS_MAX);
        assert_eq!(summarize_body(b""), "");

        let failing = b"[+]running ok\n[-]leader failed: no leader\n[+]log ok\nfailed\n";
        assert_eq!(summarize_body(failing), "[-]leader failed: no leader");
    }
}
