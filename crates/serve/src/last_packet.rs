//! Sends the end of a connection's last response in one packet with the FIN.
//!
//! For a client that opens a connection for each request, a separate FIN costs the server's kernel
//! nearly as much as the response. Linux holds back the incomplete packet of a write with
//! `MSG_MORE`, and the shutdown that follows sends it. Without a shutdown, it is sent after 200 ms.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use http::{Request, Version, header::CONNECTION};
use http_body::Body;
use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf},
    net::TcpStream,
};

use crate::clients::Connection;

#[cfg(target_os = "linux")]
const HOLD_BACK: Option<SendFlags> = Some(SendFlags::MORE.union(SendFlags::NOSIGNAL));
#[cfg(not(target_os = "linux"))]
const HOLD_BACK: Option<SendFlags> = None;

/// Whether hyper shuts an HTTP/1 connection down as soon as it has written the response to this
/// request. After a request with a body, it may first wait for the rest of that body.
pub(crate) fn is_followed_by_shutdown(request: &Request<impl Body>) -> bool {
    let mut options = request.headers().get_all(CONNECTION).iter();
    let is_last = match (options.next(), options.next()) {
        (None, _) => request.version() == Version::HTTP_10,
        (Some(option), None) => option.as_bytes().eq_ignore_ascii_case(b"close"),
        (Some(_), Some(_)) => false,
    };
    is_last && request.body().is_end_stream()
}

/// The socket of a connection without TLS.
pub(crate) struct PlainStream {
    pub(crate) socket: TcpStream,
    pub(crate) connection: Arc<Connection>,
}

impl AsyncWrite for PlainStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, data)
    }

    /// hyper writes responses of HTTP/1 with this method.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Some(flags) = HOLD_BACK.filter(|_| self.connection.is_about_to_shut_down()) else {
            return Pin::new(&mut self.socket).poll_write_vectored(context, parts);
        };

        let socket = &self.socket;
        let mut no_control_data = SendAncillaryBuffer::default();
        loop {
            ready!(socket.poll_write_ready(context))?;
            let send = || Ok(sendmsg(socket, parts, &mut no_control_data, flags)?);
            match socket.try_io(Interest::WRITABLE, send) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result),
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

impl AsyncRead for PlainStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;

    #[test]
    fn only_a_last_request_without_a_body_is_followed_by_a_shutdown() {
        for (version, options, body, expected) in [
            (Version::HTTP_11, &["close"][..], "", true),
            (Version::HTTP_11, &["Close"], "", true),
            (Version::HTTP_10, &[], "", true),
            (Version::HTTP_11, &[], "", false),
            (Version::HTTP_10, &["keep-alive"], "", false),
            (Version::HTTP_10, &["close", "keep-alive"], "", false),
            (Version::HTTP_11, &["close"], "name=Ada", false),
        ] {
            let mut request = Request::builder().version(version);
            for option in options {
                request = request.header(CONNECTION, *option);
            }
            let request = request.body(Full::new(body.as_bytes())).unwrap();
            assert_eq!(is_followed_by_shutdown(&request), expected, "{request:?}");
        }
    }
}
