//! Ends an open connection once the other side's certificate is no longer accepted.
//!
//! The certificate is verified again after every reload of the files, as of the time of its
//! handshake. So only a change of CAs or revocation lists ends a connection, not an expiry.
//! The check is part of the stream, and thus holds for every protocol on top of it.

use std::{
    fmt,
    io::{self, IoSlice},
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use rustls::{
    CommonState, Error,
    pki_types::{CertificateDer, UnixTime},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

use crate::{error::explain_tls_error, reload::ReloadingValue};

/// What the other side has presented in a handshake.
pub(crate) struct Presented {
    pub(crate) leaf: CertificateDer<'static>,
    pub(crate) intermediates: Vec<CertificateDer<'static>>,
    pub(crate) time: UnixTime,
    address: Option<SocketAddr>,
}

impl Presented {
    /// `None` if the other side has presented no certificate.
    pub(crate) fn from_handshake(socket: &TcpStream, session: &CommonState) -> Option<Presented> {
        let (leaf, intermediates) = session.peer_certificates()?.split_first()?;
        Some(Presented {
            leaf: leaf.clone(),
            intermediates: intermediates.to_vec(),
            time: UnixTime::now(),
            address: socket.peer_addr().ok(),
        })
    }

    /// Resolves when `verify` fails with a version of `files` that is later than `accepted_by`.
    pub(crate) fn wait_for_rejection<T: Send + Sync + 'static>(
        self,
        files: &Arc<ReloadingValue<T>>,
        mut accepted_by: Arc<T>,
        verify: impl Fn(&T, &Presented) -> Result<(), Error> + Send + Sync + 'static,
    ) -> Rejection {
        let mut reloads = files.subscribe();
        Box::pin(async move {
            loop {
                accepted_by = reloads.next_after(&accepted_by).await;
                if let Err(error) = verify(&accepted_by, &self) {
                    let address = self.address.map(tracing::field::display);
                    tracing::info!(
                        address,
                        "closing a connection: {}",
                        explain_tls_error(&error)
                    );
                    return error;
                }
            }
        })
    }
}

/// Resolves to the reason why a certificate is no longer accepted.
pub(crate) type Rejection = Pin<Box<dyn Future<Output = Error> + Send + Sync>>;

/// A TLS stream whose reads and writes fail once the other side's certificate has been revoked, or
/// its CA is no longer trusted.
pub struct Revocable<S> {
    stream: S,
    trust: Trust,
}

enum Trust {
    /// No file decides about the other side.
    Permanent,
    Until(Rejection),
    Ended(Error),
}

impl<S> Revocable<S> {
    pub(crate) fn new(stream: S, rejection: Option<Rejection>) -> Revocable<S> {
        let trust = rejection.map_or(Trust::Permanent, Trust::Until);
        Revocable { stream, trust }
    }
}

impl<S: Unpin> Revocable<S> {
    /// The stream, unless the certificate has been rejected. A later rejection wakes the task.
    fn trusted_stream(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut S>> {
        if let Trust::Until(rejection) = &mut self.trust
            && let Poll::Ready(error) = rejection.as_mut().poll(cx)
        {
            self.trust = Trust::Ended(error);
        }

        match &self.trust {
            Trust::Permanent | Trust::Until(_) => Ok(Pin::new(&mut self.stream)),
            Trust::Ended(error) => Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                error.clone(),
            )),
        }
    }
}

impl<S: fmt::Debug> fmt::Debug for Revocable<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.stream.fmt(f)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Revocable<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().trusted_stream(cx)?.poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Revocable<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().trusted_stream(cx)?.poll_write(cx, data)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let stream = self.get_mut().trusted_stream(cx)?;
        stream.poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().trusted_stream(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().trusted_stream(cx)?.poll_shutdown(cx)
    }
}
