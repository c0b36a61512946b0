//! Interprets the HTTP/2 errors of failed requests.

use std::error::Error;

/// Whether the server reports that it did not process a request: it refused the stream, or shut
/// down the connection and named an earlier stream as the last one that it processed (RFC 9113,
/// sections 6.8 and 8.7). Such a request was certainly not executed.
///
/// This is reliable only on a direct connection to a node. Programs that may connect through a
/// proxy use [`was_cut_off`].
#[must_use]
pub fn was_refused(error: &(dyn Error + 'static)) -> bool {
    was_cut_off(error)
        || find_http2_error(error).is_some_and(|error| {
            error.is_remote() && error.reason() == Some(h2::Reason::REFUSED_STREAM)
        })
}

/// Whether the server shut down the connection before it processed the request.
///
/// A refused stream does not count. HAProxy 2.6 also sends `REFUSED_STREAM` when a server dies
/// after it has executed a request but before it responds, so repeating the request could execute a
/// write twice.
#[must_use]
pub fn was_cut_off(error: &(dyn Error + 'static)) -> bool {
    // h2 reports the shutdown (GOAWAY) only to streams after the last one that the server
    // processed.
    find_http2_error(error).is_some_and(|error| error.is_remote() && error.is_go_away())
}

/// Whether the request was rejected because it was not gRPC. etcd resets the stream of such a
/// request with a protocol error.
#[must_use]
pub fn was_no_grpc(error: &(dyn Error + 'static)) -> bool {
    find_http2_error(error).is_some_and(|error| {
        error.is_remote() && error.reason() == Some(h2::Reason::PROTOCOL_ERROR)
    })
}

fn find_http2_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a h2::Error> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref() {
            return Some(error);
        }
        cause = error.source();
    }
    None
}

#[cfg(test)]
mod tests {
    use http::Request;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;

    const PREFACE_BYTES: usize = 24;
    /// The type of the frame that begins a request.
    const HEADERS: u8 = 1;
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    /// NO_ERROR, and no stream was processed.
    const GOAWAY: [u8; 17] = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    /// REFUSED_STREAM for the first stream.
    const RST_STREAM: [u8; 13] = [0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, 7];

    async fn read_until_headers(stream: &mut DuplexStream) {
        stream.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();

        // A frame header has nine bytes. The first three are the length, and the fourth is the
        // type.
        let mut head = [0; 9];
        while head[3] != HEADERS {
            stream.read_exact(&mut head).await.unwrap();
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            stream
                .read_exact(&mut vec![0; length as usize])
                .await
                .unwrap();
        }
    }

    /// Sends a request to a server that reads it, sends `frame`, and closes the connection. Returns
    /// the error.
    async fn request_error_after(frame: &[u8]) -> h2::Error {
        let (client_stream, mut server_stream) = duplex(1 << 16);
        let (mut sender, connection) = h2::client::handshake(client_stream).await.unwrap();
        tokio::spawn(connection);
        let end_of_stream = true;
        let (response, _) = sender
            .send_request(Request::new(()), end_of_stream)
            .unwrap();

        let serve = async move {
            read_until_headers(&mut server_stream).await;
            server_stream.write_all(&SETTINGS).await.unwrap();
            server_stream.write_all(frame).await.unwrap();
        };
        tokio::join!(response, serve).0.unwrap_err()
    }

    #[tokio::test]
    async fn goaway_and_refused_stream_are_refusals_but_a_plain_close_is_not() {
        // Each frame with the expected results of `was_refused` and `was_cut_off`.
        let frames = [
            (&GOAWAY[..], (true, true)),
            (&RST_STREAM, (true, false)),
            (&[], (false, false)),
        ];
        for (frame, expected) in frames {
            let error = request_error_after(frame).await;
            assert_eq!(
                (was_refused(&error), was_cut_off(&error)),
                expected,
                "{error:?}"
            );
        }
    }
}
