//! A misbehaving client, which does not read responses or does not complete requests. It uses
//! HTTP/2 directly, because client libraries do not allow this.

use std::net::Ipv4Addr;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, SendStream};
use http::Request;
use prost::Message;
use tokio::net::TcpSocket;

/// The largest possible window of a connection, so that unread data on one stream does not block
/// the others, as with gRPC's clients.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// Timeout for requests that must get a response.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// One HTTP/2 connection of the misbehaving client.
pub struct Attacker {
    sender: SendRequest<Bytes>,
    address: String,
}

/// A call in flight. Dropping it cancels the call.
pub struct Call {
    response: ResponseFuture,
    request_stream: SendStream<Bytes>,
}

/// A message as gRPC frames it: a zero byte for "not compressed", the length, and the encoding.
pub fn grpc_frame(message: &impl Message) -> Bytes {
    let mut frame = BytesMut::new();
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.encoded_len()).unwrap());
    message.encode(&mut frame).unwrap();
    frame.freeze()
}

/// The gRPC status code and message in headers or trailers.
fn grpc_status(headers: &http::HeaderMap) -> Option<String> {
    let code = headers.get("grpc-status")?.to_str().unwrap();
    let message = headers
        .get("grpc-message")
        .map_or("", |value| value.to_str().unwrap());
    Some(format!("{code} {message}"))
}

impl Attacker {
    /// Connects to `address:port`.
    pub async fn connect(address: &str) -> Attacker {
        Attacker::connect_from(Ipv4Addr::LOCALHOST, address).await
    }

    /// Connects from another address of this machine, so that the server sees a different client.
    pub async fn connect_from(from: Ipv4Addr, address: &str) -> Attacker {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((from, 0).into()).unwrap();
        let stream = socket.connect(address.parse().unwrap()).await.unwrap();

        let mut builder = h2::client::Builder::new();
        builder.initial_connection_window_size(CONNECTION_WINDOW);
        // h2 counts responses to cancelled calls as errors of the server, and by default closes the
        // connection after too many.
        builder.max_local_error_reset_streams(None);
        let (sender, connection) = builder.handshake(stream).await.unwrap();
        tokio::spawn(connection);

        Attacker {
            sender,
            address: address.to_owned(),
        }
    }

    /// Starts a call with these bytes and additional metadata. The request stream stays open.
    pub async fn call(&mut self, path: &str, bytes: Bytes, metadata: &[(&str, &str)]) -> Call {
        let ready = tokio::time::timeout(CALL_TIMEOUT, self.sender.clone().ready());
        self.sender = ready
            .await
            .expect("the server accepts another request")
            .unwrap();

        let mut request = Request::post(format!("http://{}{path}", self.address))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        for (name, value) in metadata {
            request = request.header(*name, *value);
        }

        let end_of_stream = false;
        let (response, mut request_stream) = self
            .sender
            .send_request(request.body(()).unwrap(), end_of_stream)
            .unwrap();
        request_stream.send_data(bytes, end_of_stream).unwrap();
        Call {
            response,
            request_stream,
        }
    }
}

impl Call {
    /// Ends the request stream.
    pub fn end(&mut self) {
        let end_of_stream = true;
        self.request_stream
            .send_data(Bytes::new(), end_of_stream)
            .unwrap();
    }

    /// Cancels the call.
    pub fn cancel(mut self) {
        self.request_stream.send_reset(Reason::CANCEL);
    }

    /// Waits for the start of the response. Returns an empty string and the first bytes if data
    /// arrive. Otherwise returns the gRPC status, or the error of the stream, and no bytes.
    pub async fn wait_for_status_or_data(self) -> (String, Bytes) {
        let read = async {
            let response = self.response.await.map_err(|error| error.to_string())?;
            if let Some(status) = grpc_status(response.headers()) {
                return Ok((status, Bytes::new()));
            }

            let mut body = response.into_body();
            match body.data().await {
                Some(data) => Ok(("".to_owned(), data.map_err(|error| error.to_string())?)),
                None => {
                    let trailers = body.trailers().await.map_err(|error| error.to_string())?;
                    let status = trailers.as_ref().and_then(grpc_status);
                    Ok((status.unwrap_or_default(), Bytes::new()))
                }
            }
        };

        let read: Result<_, String> = tokio::time::timeout(CALL_TIMEOUT, read)
            .await
            .expect("a response in time");
        read.unwrap_or_else(|error| (error, Bytes::new()))
    }
}
