//! WebSockets: after the handshake, bytes are copied in both directions without being looked at.
//!
//! A tunnel has no idle timeout. TCP keepalive, which [`kv_serve::notice_disappearance`] enables,
//! detects a client or backend that has disappeared.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures::future::{BoxFuture, Either, select};
use http::header::{CONNECTION, UPGRADE};
use http::{HeaderValue, Response};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use kv_serve::Upgrade;
use kv_tls::AnyStream;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, copy, split};
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;

use super::UpstreamError;

/// How long one direction stays open after the other has ended.
const HALF_CLOSED_MAX: Duration = Duration::from_secs(10);
/// A stopping balancer closes a WebSocket that has carried nothing for this long.
const IDLE_MAX_WHEN_STOPPING: Duration = Duration::from_secs(1);

/// When the balancer closes a tunnel that both sides keep open.
pub(crate) enum TunnelEnd {
    /// When the future resolves.
    At(BoxFuture<'static, ()>),
    /// At the first pause after the token is cancelled.
    WhenIdleAfter(CancellationToken),
}

impl TunnelEnd {
    async fn wait(self, has_traffic: &AtomicBool) {
        let stopping = match self {
            TunnelEnd::At(end) => return end.await,
            TunnelEnd::WhenIdleAfter(stopping) => stopping,
        };

        stopping.cancelled().await;
        loop {
            has_traffic.store(false, Relaxed);
            tokio::time::sleep(IDLE_MAX_WHEN_STOPPING).await;
            if !has_traffic.load(Relaxed) {
                return;
            }
        }
    }
}

/// Prepares a backend's response with status 101: once it has been sent to the client, bytes are
/// copied between the two connections until they close, or until `end`.
///
/// # Errors
/// If the connection has broken.
pub(crate) async fn open_tunnel(
    response: &mut Response<Incoming>,
    end: TunnelEnd,
) -> Result<(), UpstreamError> {
    let backend = hyper::upgrade::on(&mut *response).await;
    let backend = backend.map_err(|error| UpstreamError::Broken(error.to_string()))?;

    // `Upgrade` takes an `Fn`, which cannot consume what it has captured.
    let pending_tunnel = Mutex::new(Some((backend, end)));
    response
        .extensions_mut()
        .insert(Upgrade::new(move |client| {
            let (backend, end) = pending_tunnel
                .lock()
                .take()
                .expect("a response is sent once");
            Box::pin(async move {
                let has_traffic = AtomicBool::new(false);
                tokio::select! {
                    () = copy_both_ways(client, backend, &has_traffic) => {}
                    () = end.wait(&has_traffic) => {}
                }
            })
        }));

    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    Ok(())
}

async fn copy_both_ways(client: AnyStream, backend: Upgraded, has_traffic: &AtomicBool) {
    let record_traffic = |_: &[u8]| has_traffic.store(true, Relaxed);
    let (from_client, to_client) = split(InspectReader::new(client, record_traffic));
    let (from_backend, to_backend) =
        split(InspectReader::new(TokioIo::new(backend), record_traffic));
    let upload = pin!(copy_and_shut_down(from_client, to_backend));
    let download = pin!(copy_and_shut_down(from_backend, to_client));

    let remaining = match select(upload, download).await {
        Either::Left(((), download)) => Either::Left(download),
        Either::Right(((), upload)) => Either::Right(upload),
    };
    let _ = tokio::time::timeout(HALF_CLOSED_MAX, remaining).await;
}

/// Copies until `from` ends or either side fails, and then shuts down `to`.
async fn copy_and_shut_down(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
    if let Err(error) = copy(&mut from, &mut to).await {
        tracing::debug!(%error, "a WebSocket broke");
    }
    let _ = to.shutdown().await;
}
