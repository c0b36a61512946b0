//! One health check. Each uses a new connection, to verify that the backend still accepts them.
//!
//! A server that has not announced a path is asked for `/readyz`, or for `/health` if it lacks
//! that, as etcd does. A web server may have neither, reject the `Host` of the check, or redirect
//! to a login page, so it is healthy with any status below 500.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use http::uri::PathAndQuery;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kv_tls::{Alpn, Heard, Stream, heard};
use tokio::time::timeout_at;
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::backend::{Kind, LastCheck};
use crate::protocol::Protocol;
use crate::services::HealthPath;
use crate::upstream::Dial;

/// How much of a response body is read. A server whose response is cut off logs an error, and error
/// pages can be large.
const BODY_BYTES_MAX: usize = 256 << 10;
/// How much of it appears in logs and on the stats page.
const SHOWN_CHARS_MAX: usize = 160;
/// Lets servers leave checks out of their logs.
const USER_AGENT: &str = "quorate-health-check";
/// The response header with which a server declares that slow requests never delay its health
/// checks.
const CONCURRENT: &str = "quorate-concurrent";
/// The response header in which a node reports the ID of its Raft term, in hexadecimal.
const TERM_ID: &str = "quorate-term-id";
const READYZ: &str = "/readyz";

/// How a server is checked.
#[derive(Debug)]
pub(super) struct Probe {
    kind: Kind,
    dial: Dial,
    path: PathAndQuery,
    is_path_announced: bool,
}

/// The response to a check.
struct Answer {
    status: StatusCode,
    is_concurrent: bool,
    term_id: Option<u64>,
    /// When its head arrived.
    at: Instant,
    /// As much of its body as arrived in time.
    body: Vec<u8>,
}

/// Why a check failed, without the chain of underlying errors.
#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error("cannot connect: {}", .0.kind())]
    Connect(std::io::Error),
    #[error("{0}")]
    Tls(std::io::Error),
    #[error("TLS: {0}")]
    Refused(std::io::Error),
    #[error("{0}")]
    Http(#[from] hyper::Error),
    #[error("{0}")]
    Request(#[from] http::Error),
    #[error("no HTTP/2 response: {0}")]
    Http2(hyper::Error),
}

impl Probe {
    pub(super) fn new(kind: Kind, dial: Dial, health: Option<&HealthPath>) -> Probe {
        Probe {
            kind,
            dial,
            path: health.map_or(PathAndQuery::from_static(READYZ), HealthPath::target),
            is_path_announced: health.is_some(),
        }
    }

    pub(super) async fn run(&mut self, timeout: Duration) -> LastCheck {
        let started = Instant::now();
        let mut has_response = false;
        let mut is_concurrent = false;
        let mut term_id = None;
        let (good, text, ended) = if self.dial.protocol == Protocol::Grpc {
            let verdict = tokio::time::timeout(timeout, ask_grpc(&self.dial, timeout)).await;
            let (good, text) = verdict
                .unwrap_or_else(|_| (false, format!("gRPC: no response within {timeout:?}")));
            (good, text, Instant::now())
        } else {
            match self.ask_http(started + timeout).await {
                Ok(Some(answer)) => {
                    let (good, text) = self.judge(&answer);
                    has_response = true;
                    is_concurrent = answer.is_concurrent;
                    term_id = answer.term_id;
                    (good, text, answer.at)
                }
                Ok(None) => (
                    false,
                    format!("{}: no response within {timeout:?}", self.path),
                    Instant::now(),
                ),
                Err(error) => (false, error.to_string(), Instant::now()),
            }
        };
        LastCheck {
            good,
            text,
            latency: ended - started,
            at: ended,
            has_response,
            is_concurrent,
            term_id,
        }
    }

    fn judge(&self, answer: &Answer) -> (bool, String) {
        let path = &self.path;
        let status = answer.status.as_u16();
        if answer.status.is_success() {
            return (true, format!("{path} {status}"));
        }
        if self.kind == Kind::Web && !self.is_path_announced && status < 500 {
            return match answer.status {
                StatusCode::NOT_FOUND => (true, "responds, but has no /readyz".to_owned()),
                _ => (true, format!("responds: {path} {status}")),
            };
        }
        match summary(&answer.body) {
            // The first line of a page says nothing.
            line if line.is_empty() || line.starts_with('<') => {
                (false, format!("{path} {}", answer.status))
            }
            line => (false, format!("{path} {status}: {line}")),
        }
    }

    /// `None` if there is no response in time.
    async fn ask_http(&mut self, deadline: Instant) -> Result<Option<Answer>, CheckError> {
        let answer = self.get(deadline).await?;
        let is_missing = answer
            .as_ref()
            .is_some_and(|answer| answer.status == StatusCode::NOT_FOUND);
        if is_missing && !self.is_path_announced && self.path == READYZ {
            self.path = PathAndQuery::from_static("/health");
            // If the body of the first response has used up the time, that response counts.
            return Ok(self.get(deadline).await?.or(answer));
        }
        Ok(answer)
    }

    /// The status decides: a body that is slow, endless or broken fails no check.
    async fn get(&self, deadline: Instant) -> Result<Option<Answer>, CheckError> {
        let Ok(head) = timeout_at(deadline.into(), self.head()).await else {
            return Ok(None);
        };
        let (mut response, _connection) = head?;
        let mut answer = Answer {
            status: response.status(),
            is_concurrent: response
                .headers()
                .get(CONCURRENT)
                .is_some_and(|value| value == "1"),
            term_id: response
                .headers()
                .get(TERM_ID)
                .and_then(|id| u64::from_str_radix(id.to_str().ok()?, 16).ok()),
            at: Instant::now(),
            body: Vec::new(),
        };
        while answer.body.len() < BODY_BYTES_MAX
            && Instant::now() < deadline
            && let Ok(Some(Ok(frame))) = timeout_at(deadline.into(), response.frame()).await
        {
            answer
                .body
                .extend_from_slice(&frame.into_data().unwrap_or_default());
        }
        Ok(Some(answer))
    }

    async fn head(&self) -> Result<(Response<Incoming>, Connection), CheckError> {
        let is_http1 = self.dial.protocol == Protocol::Http;
        let alpn = if is_http1 { Alpn::Http1 } else { Alpn::Http2 };
        let stream = self.dial.tcp().await.map_err(CheckError::Connect)?;
        let stream = self
            .dial
            .secure(stream, alpn)
            .await
            .map_err(CheckError::Tls)?;
        // A backend that rejects the balancer's certificate sends the reason instead of a response.
        let (stream, first) = heard(stream);
        let result = if is_http1 {
            self.head_http1(stream).await
        } else {
            self.head_http2(stream).await
        };
        result.map_err(|error| match first.now_or_never() {
            Some(Ok(Err(reason))) if self.dial.tls.is_some() => CheckError::Refused(reason),
            _ => error,
        })
    }

    async fn head_http1(
        &self,
        stream: Heard<Stream>,
    ) -> Result<(Response<Incoming>, Connection), CheckError> {
        let request = Request::get(self.path.as_str())
            .header(header::HOST, self.dial.addr.to_string())
            .header(header::USER_AGENT, USER_AGENT)
            .header(header::CONNECTION, "close")
            .body(Empty::<Bytes>::new())?;
        let (mut send, connection) = http1::handshake(TokioIo::new(stream)).await?;
        let connection = AbortOnDropHandle::new(tokio::spawn(connection));
        Ok((send.send_request(request).await?, connection))
    }

    async fn head_http2(
        &self,
        stream: Heard<Stream>,
    ) -> Result<(Response<Incoming>, Connection), CheckError> {
        let scheme = if self.dial.tls.is_some() {
            "https"
        } else {
            "http"
        };
        let request = Request::get(format!("{scheme}://{}{}", self.dial.addr, self.path))
            .header(header::USER_AGENT, USER_AGENT)
            .body(Empty::<Bytes>::new())?;
        let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (mut send, connection) = handshake.await.map_err(CheckError::Http2)?;
        let connection = AbortOnDropHandle::new(tokio::spawn(connection));
        let response = send
            .send_request(request)
            .await
            .map_err(CheckError::Http2)?;
        Ok((response, connection))
    }
}

/// Drives a connection until it is dropped.
type Connection = AbortOnDropHandle<hyper::Result<()>>;

/// Asks gRPC's health service about the server as a whole.
async fn ask_grpc(dial: &Dial, timeout: Duration) -> (bool, String) {
    // The caller's timeout must come first: it tells a silent server from one that fails.
    let Some(channel) = dial.channel(timeout * 2) else {
        return (false, "gRPC: the address does not form a URL".to_owned());
    };
    match HealthClient::new(channel)
        .check(HealthCheckRequest::default())
        .await
    {
        Ok(response) => {
            let status = response.get_ref().status();
            (
                status == ServingStatus::Serving,
                format!("gRPC {}", status.as_str_name()),
            )
        }
        Err(status) => judge_grpc(&status),
    }
}

fn judge_grpc(status: &tonic::Status) -> (bool, String) {
    // A status with a source was made up by the client.
    let causes = std::iter::successors(std::error::Error::source(status), |error| error.source());
    match (causes.last(), status.code()) {
        (Some(cause), _) => (false, format!("no gRPC response: {cause}")),
        (None, Code::Unimplemented | Code::NotFound) => {
            (true, "responds, but has no health service".to_owned())
        }
        (None, Code::Unauthenticated | Code::PermissionDenied) => (
            true,
            "responds, but its health service requires a login".to_owned(),
        ),
        (None, code) => (
            false,
            format!("gRPC {code:?}: {}", summary(status.message().as_bytes())),
        ),
    }
}

/// The line that says most, shortened for display: the first failed check of `/readyz`, or else the
/// first line that is not empty.
fn summary(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let first = lines.clone().next().unwrap_or_default();
    let line = lines.find(|line| line.starts_with("[-]")).unwrap_or(first);
    line.chars()
        .filter(|c| !kv_process::plain::is_control(*c))
        .take(SHOWN_CHARS_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shown_text_is_one_short_line() {
        assert_eq!(
            summary(b"\n  [-] leader: none\x07\nmore"),
            "[-] leader: none"
        );
        assert_eq!(summary(&[b'x'; 1000]).len(), SHOWN_CHARS_MAX);
        assert_eq!(summary(b""), "");
        let failing = b"[+]running ok\n[-]leader failed: no leader\n[+]log ok\nfailed\n";
        assert_eq!(summary(failing), "[-]leader failed: no leader");
    }
}
