//! WebSockets: after the handshake, bytes are copied in both directions without being looked at.
//!
//! A tunnel has no idle timeout. TCP keepalive, which [`kv_serve::notice_disappearance`] enables,
//! detects a client or backend that has disappeared.

use std::pin::pin;
use std::time::Duration;

use futures::FutureExt;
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

use super::UpstreamError;

/// How long one direction stays open after the other has ended.
const HALF_CLOSED_MAX: Duration = Duration::from_secs(10);

/// Prepares a backend's response with status 101: once it has been sent to the client, bytes are
/// copied between the two connections until they close or `close_signal` resolves.
///
/// # Errors
/// If the connection has broken.
pub(crate) async fn open_tunnel(
    response: &mut Response<Incoming>,
    close_signal: BoxFuture<'static, ()>,
) -> Result<(), UpstreamError> {
    let backend = hyper::upgrade::on(&mut *response).await;
    let backend = backend.map_err(|error| UpstreamError::Broken(error.to_string()))?;

    // `Upgrade` takes an `Fn`, which cannot consume what it has captured.
    let pending_tunnel = Mutex::new(Some((backend, close_signal)));
    response
        .extensions_mut()
        .insert(Upgrade::new(move |client| {
            let (backend, close_signal) = pending_tunnel
                .lock()
                .take()
                .expect("a response is sent once");
            Box::pin(select(Box::pin(copy_both_ways(client, backend)), close_signal).map(drop))
        }));

    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    Ok(())
}

async fn copy_both_ways(client: AnyStream, backend: Upgraded) {
    let (from_client, to_client) = split(client);
    let (from_backend, to_backend) = split(TokioIo::new(backend));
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
