//! Health checks of one backend. Each uses a new connection, to verify that the backend still accepts them.
//!
//! A check requests `/readyz`, or `/health` from servers without that path, such as etcd. A healthy node is also
//! asked for its member id, to recognize a node with two addresses, and for its cluster id, to detect nodes of
//! other clusters.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use kv_tls::{Alpn, Heard, Stream, heard};
use tokio::sync::Notify;

use crate::backend::{Backend, Kind, LastCheck};
use crate::cluster::Cluster;
use crate::health::State;
use crate::login::Login;
use crate::upstream::Dial;

/// Maximum length of a response body.
const ANSWER_BYTES_MAX: usize = 16 << 10;
/// How much of it appears in logs and on the stats page.
const SHOWN_CHARS_MAX: usize = 160;
/// A healthy node is asked for its ids again after this many checks, because another node may have taken over its
/// address.
const IDENTIFY_EVERY: u32 = 20;

/// Interval and timeout of health checks.
#[derive(Debug, Clone, Copy)]
pub struct CheckTiming {
    /// Time between the starts of two checks.
    pub interval: Duration,
    /// A check that takes longer has failed.
    pub timeout: Duration,
}

/// Checks a backend forever. Notifies `changed` when its state or member id changes.
///
/// A node reports its ids before its first successful check counts, so nodes of other clusters never get requests.
pub(crate) async fn watch(
    backend: Arc<Backend>,
    is_seed: bool,
    cluster: Arc<Cluster>,
    timing: CheckTiming,
    login: Arc<Login>,
    changed: Arc<Notify>,
) {
    let mut path = "/readyz";
    let mut until_identify = 0u32;
    let mut ticks = tokio::time::interval(timing.interval);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        backend.http1.sweep();
        let check = run(backend.kind, &backend.dial, &mut path, timing.timeout).await;
        if check.latency >= timing.timeout {
            backend.http2.probe();
        }
        if backend.kind == Kind::Node && check.good {
            // Another node may have come up at the address of one that was down.
            if backend.state().0 == State::Down {
                until_identify = 0;
            }
            if until_identify > 0 {
                until_identify -= 1;
            } else if let Some(id) = identify(&backend.dial, timing.timeout, &login).await {
                until_identify = IDENTIFY_EVERY;
                let judged = cluster.reported(&backend, id.cluster, is_seed);
                if backend.set_member_id(id.member) || judged {
                    changed.notify_one();
                }
            }
        }
        if backend.checked(check) {
            until_identify = 0;
            changed.notify_one();
        }
    }
}

async fn run(kind: Kind, dial: &Dial, path: &mut &'static str, timeout: Duration) -> LastCheck {
    let started = Instant::now();
    let probe = async {
        let answer = get(dial, path).await?;
        if answer.0 == StatusCode::NOT_FOUND && *path == "/readyz" {
            *path = "/health";
            return get(dial, path).await;
        }
        Ok(answer)
    };
    let (good, text) = match tokio::time::timeout(timeout, probe).await {
        // Web servers without a health endpoint are healthy as long as they respond.
        Ok(Ok((StatusCode::NOT_FOUND, _))) if kind == Kind::Web => {
            (true, "responds, but has no /readyz".to_owned())
        }
        Ok(Ok((status, _))) if status.is_success() => (true, format!("{path} {}", status.as_u16())),
        Ok(Ok((status, body))) => (false, format!("{path} {}: {body}", status.as_u16())),
        Ok(Err(error)) => (false, error.to_string()),
        Err(_) => (false, format!("{path}: no response within {timeout:?}")),
    };
    LastCheck {
        good,
        text,
        latency: started.elapsed(),
        at: Instant::now(),
    }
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
    #[error("connection closed without a response")]
    Closed,
}

async fn get(dial: &Dial, path: &'static str) -> Result<(StatusCode, String), CheckError> {
    let stream = dial.tcp().await.map_err(CheckError::Connect)?;
    let stream = dial.secure(stream, Alpn::Http1).await.map_err(CheckError::Tls)?;
    // A backend that rejects the balancer's certificate sends the reason instead of a response.
    let (stream, first) = heard(stream);
    exchange(dial.addr, stream, path)
        .await
        .map_err(|error| match first.now_or_never() {
            Some(Ok(Err(reason))) if dial.tls.is_some() => CheckError::Refused(reason),
            _ => error,
        })
}

async fn exchange(
    addr: SocketAddr,
    stream: Heard<Stream>,
    path: &'static str,
) -> Result<(StatusCode, String), CheckError> {
    let (mut send, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let exchange = async move {
        let mut request = Request::new(Empty::<Bytes>::new());
        *request.uri_mut() = http::Uri::from_static(path);
        if let Ok(host) = addr.to_string().parse() {
            request.headers_mut().insert(header::HOST, host);
        }
        let response = send.send_request(request).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX)
            .collect()
            .await;
        Ok((
            status,
            body.map_or_else(|_| String::new(), |body| summary(&body.to_bytes())),
        ))
    };
    // The connection can end before `exchange` has read the response, so the end alone is no result.
    let driver = async {
        let _ = connection.await;
        std::future::pending::<()>().await
    };
    tokio::select! {
        result = exchange => result,
        () = driver => Err(CheckError::Closed),
    }
}

/// The line that says most, shortened for display: the first failed check of `/readyz`, or else the first line that is not
/// empty.
fn summary(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let first = lines.clone().next().unwrap_or_default();
    let line = lines.find(|line| line.starts_with("[-]")).unwrap_or(first);
    line.chars()
        .filter(|c| !c.is_control())
        .take(SHOWN_CHARS_MAX)
        .collect()
}

/// The ids that a node reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Identity {
    /// Its member id.
    pub member: u64,
    /// The id of its cluster; 0 if not reported.
    pub cluster: u64,
}

/// Asks a node for its ids. `None` if it does not report them.
pub(crate) async fn identify(dial: &Dial, timeout: Duration, login: &Login) -> Option<Identity> {
    let answer = login.members(&dial.channel(timeout)?).await.ok()?;
    answer
        .header
        .map(|header| Identity {
            member: header.member_id,
            cluster: header.cluster_id,
        })
        .filter(|id| id.member != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shown_text_is_one_short_line() {
        assert_eq!(summary(b"\n  [-] leader: none\x07\nmore"), "[-] leader: none");
        assert_eq!(summary(&[b'x'; 1000]).len(), SHOWN_CHARS_MAX);
        assert_eq!(summary(b""), "");
        let failing = b"[+]running ok\n[-]leader failed: no leader\n[+]log ok\nfailed\n";
        assert_eq!(summary(failing), "[-]leader failed: no leader");
    }
}
