//! Connects to URLs. tonic's channels use this.

use std::{
    future::Future,
    io,
    pin::Pin,
    task::{Context, Poll},
};

use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tower::Service;

use crate::{Alpn, ClientTls, Stream};

/// Connects to `http` and `https` URLs.
#[derive(Debug, Clone)]
pub struct Connector {
    /// For `https`. Without it such URLs are rejected.
    pub tls: Option<ClientTls>,
    /// The application protocol of the connections.
    pub alpn: Alpn,
    /// The name for which the server's certificate must be valid, if it is not the URL's host.
    pub server_name: Option<String>,
}

impl Connector {
    /// Connects to the URL's host and port, and disables Nagle's algorithm.
    ///
    /// # Errors
    /// If the connection fails, or the server's certificate is rejected.
    pub async fn connect(&self, url: &Uri) -> io::Result<Stream> {
        let invalid_url =
            |reason| io::Error::new(io::ErrorKind::InvalidInput, format!("{url}: {reason}"));
        let is_https = url.scheme_str() == Some("https");
        let host = url.host().ok_or_else(|| invalid_url("no host"))?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let port = url.port_u16().unwrap_or(if is_https { 443 } else { 80 });
        let tls = match (is_https, &self.tls) {
            (false, _) => None,
            (true, Some(tls)) => Some(tls),
            (true, None) => return Err(invalid_url("no certificates are configured for https")),
        };

        let stream = TcpStream::connect((host, port)).await?;
        stream.set_nodelay(true)?;

        let name = self.server_name.as_deref().unwrap_or(host);
        Ok(match tls {
            None => Stream::Plain(stream),
            Some(tls) => Stream::Tls(Box::new(tls.connect(stream, name, self.alpn).await?)),
        })
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<Stream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.connect(&url).await.map(TokioIo::new) })
    }
}
