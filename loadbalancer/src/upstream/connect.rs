//! Connects to backends, with a timeout and with TLS if the backend uses it.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use kv_tls::{Alpn, ClientTls, Connector, Stream};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

use crate::upstream::protocol::Protocol;

/// Why connecting failed. Cheap to copy, because all requests that wait for the same attempt share
/// its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ConnectError {
    /// The system returned an error.
    #[error("cannot connect: {0}")]
    Io(io::ErrorKind),
    /// The attempt timed out.
    #[error("cannot connect within {0:?}")]
    Timeout(Duration),
    /// The TLS handshake failed, for example because of the backend's certificate. The health check
    /// reports the reason.
    #[error("cannot connect: the TLS handshake failed")]
    Tls,
    /// The HTTP handshake failed.
    #[error("cannot connect: the HTTP handshake failed")]
    Handshake,
}

/// How to connect to a backend.
#[derive(Debug, Clone)]
pub(crate) struct Dialer {
    /// The backend's address.
    pub addr: SocketAddr,
    /// The TLS settings, and the name for which the backend's certificate must be valid. `None`
    /// without TLS.
    pub tls: Option<(ClientTls, String)>,
    /// The backend's protocol.
    pub protocol: Protocol,
}

impl From<SocketAddr> for Dialer {
    /// Without TLS.
    fn from(addr: SocketAddr) -> Dialer {
        Dialer {
            addr,
            tls: None,
            protocol: Protocol::default(),
        }
    }
}

impl Dialer {
    /// The name for which its certificate must be valid. `None` without TLS.
    #[must_use]
    pub(crate) fn server_name(&self) -> Option<&str> {
        self.tls.as_ref().map(|(_, name)| name.as_str())
    }

    /// Connects within a time limit, with TLS if the backend uses it.
    pub(super) async fn connect(
        &self,
        alpn: Alpn,
        timeout: Duration,
    ) -> Result<Stream, ConnectError> {
        // In a box, because every request would otherwise need room for this future. It is large
        // because of the TLS handshake, and few requests have to connect.
        let attempt = Box::pin(async {
            let stream = self
                .connect_tcp()
                .await
                .map_err(|error| ConnectError::Io(error.kind()))?;
            self.start_tls(stream, alpn)
                .await
                .map_err(|_| ConnectError::Tls)
        });

        match tokio::time::timeout(timeout, attempt).await {
            Ok(result) => result,
            Err(_) => Err(ConnectError::Timeout(timeout)),
        }
    }

    /// Opens a TCP connection, without Nagle's algorithm: small frames must not wait for
    /// acknowledgements.
    ///
    /// # Errors
    /// The error returned by the system.
    pub(crate) async fn connect_tcp(&self) -> io::Result<TcpStream> {
        let stream = TcpStream::connect(self.addr).await?;
        stream.set_nodelay(true)?;
        // This enables TCP keepalive, which detects a vanished backend within a minute.
        kv_serve::notice_disappearance(&stream);
        Ok(stream)
    }

    /// Starts TLS on a TCP connection if the backend uses it.
    ///
    /// # Errors
    /// If the handshake fails; the error explains why.
    pub(crate) async fn start_tls(&self, stream: TcpStream, alpn: Alpn) -> io::Result<Stream> {
        Ok(match &self.tls {
            None => Stream::Plain(stream),
            Some((tls, name)) => Stream::Tls(Box::new(tls.connect(stream, name, alpn).await?)),
        })
    }

    /// A gRPC channel that connects with its first call. `None` if the address does not form a
    /// valid URL.
    #[must_use]
    pub(crate) fn grpc_channel(&self, timeout: Duration) -> Option<Channel> {
        let (scheme, tls, server_name) = match self.tls.clone() {
            None => ("http", None, None),
            Some((tls, name)) => ("https", Some(tls), Some(name)),
        };

        let endpoint = Endpoint::from_shared(format!("{scheme}://{}", self.addr)).ok()?;
        let endpoint = endpoint.connect_timeout(timeout).timeout(timeout);
        Some(endpoint.connect_with_connector_lazy(Connector {
            tls,
            alpn: Alpn::Http2,
            server_name,
        }))
    }
}
