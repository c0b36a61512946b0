//! Carries a call over a WebSocket: the client's messages are the body of the request, and each
//! piece of the body of the response is a text message. Messages count towards the memory limit for
//! clients, like those of other requests.
//!
//! All clients share that memory. `FairPool::place` allocates from it. An allocation can be
//! evicted in favour of other clients, which `poll_lost` reports.

use std::{
    convert::Infallible,
    future::poll_fn,
    io,
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use futures::{FutureExt, Sink, SinkExt, Stream, StreamExt, future::BoxFuture};
use kv_serve::{Allocation, FairPool, Upgrade, abort_response_on_eviction};
use kv_tls::AnyStream;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf},
    sync::mpsc,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Error, Message,
        protocol::{
            CloseFrame, Role, WebSocketConfig,
            frame::{
                Frame,
                coding::{CloseCode, Data, OpCode},
            },
        },
    },
};

use super::{SMALL_MESSAGE_BYTES, memory::Reservation};

/// How much is read at a time. Every socket has a buffer of this size.
const READ_BYTES: usize = 4 << 10;
/// Size of the frame header of a client's ping or pong: two bytes, and a mask of four.
const CONTROL_HEAD_BYTES: usize = 6;
/// How long a client may take to accept the message that closes the socket.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// An extension of the response that accepts a WebSocket: the call to carry.
#[derive(Clone)]
pub(crate) struct WebSocketCall {
    /// Size limit for a client's message.
    pub message_bytes_max: usize,
    /// Makes the call with this body. Only the body of the response is sent.
    pub handler: Arc<dyn Fn(Body) -> BoxFuture<'static, Response> + Send + Sync>,
}

/// If the response accepts a WebSocket, tells the server to run the call on the connection once the
/// response is sent.
pub(super) fn register_upgrade(response: &mut Response, client: IpAddr, memory: &FairPool) {
    if let Some(call) = response.extensions_mut().remove::<WebSocketCall>() {
        let memory = memory.clone();
        let upgrade =
            Upgrade::new(move |stream| serve(stream, call.clone(), client, memory.clone()).boxed());
        response.extensions_mut().insert(upgrade);
    }
}

async fn serve(stream: AnyStream, call: WebSocketCall, client: IpAddr, memory: FairPool) {
    let receive_memory = Mutex::new(ReceiveMemory::default());
    let mut stream = CountingStream {
        stream,
        receive_memory: &receive_memory,
        client,
        memory: &memory,
    };

    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BYTES)
        .write_buffer_size(0)
        .max_write_buffer_size(2 * SMALL_MESSAGE_BYTES)
        .max_frame_size(Some(call.message_bytes_max))
        .max_message_size(Some(call.message_bytes_max));
    let socket = WebSocketStream::from_raw_socket(&mut stream, Role::Server, Some(config)).await;
    let (mut sink, source) = socket.split();

    let (messages, body) = mpsc::channel(1);
    let body = Body::from_stream(ReceiverStream::new(body).map(Ok::<_, Infallible>));
    let respond = async { send((call.handler)(body).await, &mut sink, client, &memory).await };
    let code = tokio::select! {
        biased;
        code = respond => code,
        code = receive(source, messages, &receive_memory) => code,
        // Polled last, because receiving may create the allocation. `Again` is "try again later".
        () = poll_fn(|context| receive_memory.lock().poll_lost(context)) => CloseCode::Again,
    };

    let reason = "".into();
    let close = async move {
        // Errors mean that the client has closed the socket first.
        let _ = sink
            .send(Message::Close(Some(CloseFrame { code, reason })))
            .await;
        let _ = sink.flush().await;
    };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, stream.shutdown()).await;
}

/// Passes the client's messages on until it closes the socket, which cancels the call. Returns why
/// the socket ends.
async fn receive(
    mut source: impl Stream<Item = Result<Message, Error>> + Unpin,
    messages: mpsc::Sender<Bytes>,
    receive_memory: &Mutex<ReceiveMemory>,
) -> CloseCode {
    loop {
        match source.next().await {
            Some(Ok(message @ (Message::Text(_) | Message::Binary(_)))) => {
                receive_memory.lock().incomplete_bytes = 0;
                // Sending fails if a unary call has already read its request. Ignore the message.
                let _ = messages.send(message.into_data()).await;
            }
            Some(Ok(Message::Close(_))) | None => return CloseCode::Normal,
            // The library answers pings. They can come in the middle of a message, so subtract
            // their bytes instead of resetting the count.
            Some(Ok(control)) => {
                let incomplete = &mut receive_memory.lock().incomplete_bytes;
                *incomplete = incomplete.saturating_sub(CONTROL_HEAD_BYTES + control.len());
            }
            Some(Err(Error::Capacity(_))) => return CloseCode::Size,
            // `CountingStream` reports a lack of memory as an I/O error.
            Some(Err(Error::Io(_))) => return CloseCode::Again,
            Some(Err(_)) => return CloseCode::Protocol,
        }
    }
}

/// Sends the response. Returns why the socket ends.
async fn send(
    mut response: Response,
    sink: &mut (impl Sink<Message> + Unpin),
    client: IpAddr,
    memory: &FairPool,
) -> CloseCode {
    // A response with a single message can come with memory that the service has reserved. Other
    // large messages get an allocation here.
    let reservation = Reservation::take_from_extensions(response.extensions_mut());
    let mut lines = response.into_body().into_data_stream();
    while let Some(Ok(mut unsent)) = lines.next().await {
        // The newline that separates the messages of an HTTP stream is not needed here.
        unsent.truncate(unsent.trim_ascii_end().len());
        if let Some(reservation) = &reservation {
            reservation.resize(unsent.len());
        }

        let mut message_allocation = None;
        if unsent.len() > SMALL_MESSAGE_BYTES && reservation.is_none() {
            let Some(allocation) = memory.place(client, unsent.len()) else {
                return CloseCode::Again;
            };
            abort_response_on_eviction(&allocation);
            message_allocation = Some(allocation);
        }
        let allocation = message_allocation
            .as_ref()
            .or(reservation.as_ref().map(Reservation::allocation));

        // Send in fragments, because the library copies a frame into a buffer that never shrinks.
        let mut kind = Data::Text;
        while !unsent.is_empty() {
            let piece = unsent.split_to(unsent.len().min(SMALL_MESSAGE_BYTES));
            let is_final = unsent.is_empty();
            let frame = Frame::message(piece, OpCode::Data(kind), is_final);
            if sink.send(Message::Frame(frame)).await.is_err() {
                return CloseCode::Error;
            }
            if let Some(allocation) = allocation {
                // Records progress, so that the allocation does not count as stalled.
                allocation.record_progress();
            }
            kind = Data::Continue;
        }
    }
    CloseCode::Normal
}

/// The memory for a client's messages. tungstenite never shrinks its read buffer, so the allocation
/// keeps the size of the largest message so far.
#[derive(Default)]
struct ReceiveMemory {
    /// Bytes that have arrived since the last complete message.
    incomplete_bytes: usize,
    /// The allocation and its size in bytes.
    allocation: Option<(Allocation, usize)>,
}

impl ReceiveMemory {
    /// Counts bytes that have arrived. False if there is no memory for them.
    fn try_add(&mut self, bytes: usize, client: IpAddr, memory: &FairPool) -> bool {
        self.incomplete_bytes += bytes;
        match &mut self.allocation {
            Some((allocation, size)) => {
                let extra_bytes = self.incomplete_bytes.saturating_sub(*size);
                *size += extra_bytes;
                allocation.grow(extra_bytes)
            }
            None if self.incomplete_bytes <= SMALL_MESSAGE_BYTES => true,
            None => {
                let allocation = memory.place(client, self.incomplete_bytes);
                self.allocation = allocation.map(|allocation| (allocation, self.incomplete_bytes));
                self.allocation.is_some()
            }
        }
    }

    fn poll_lost(&self, context: &mut Context<'_>) -> Poll<()> {
        let allocation = self.allocation.as_ref();
        allocation.map_or(Poll::Pending, |(allocation, _)| {
            allocation.poll_lost(context)
        })
    }
}

/// A stream that counts what arrives, because the library does not show incomplete messages.
struct CountingStream<'a> {
    stream: AnyStream,
    receive_memory: &'a Mutex<ReceiveMemory>,
    client: IpAddr,
    memory: &'a FairPool,
}

impl AsyncRead for CountingStream<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let bytes = buffer.filled().len() - before;
        if !self
            .receive_memory
            .lock()
            .try_add(bytes, self.client, self.memory)
        {
            return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for CountingStream<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    #[tokio::test]
    async fn an_incomplete_message_takes_memory_until_others_need_it() {
        let stall_timeout = Duration::ZERO;
        let memory = FairPool::new(1 << 20, stall_timeout);
        let call = WebSocketCall {
            message_bytes_max: 1 << 20,
            handler: Arc::new(|_| std::future::pending().boxed()),
        };
        let (mut client, server) = tokio::io::duplex(READ_BYTES);
        tokio::spawn(serve(Box::new(server), call, CLIENT, memory.clone()));

        // Send the header of a masked 1 MiB frame, but only half of its payload.
        client
            .write_all(b"\x82\xff\0\0\0\0\0\x10\0\0mask")
            .await
            .unwrap();
        client.write_all(&vec![0; 1 << 19]).await.unwrap();
        assert!(memory.taken() >= (1 << 19) - READ_BYTES);

        let mut client = WebSocketStream::from_raw_socket(client, Role::Client, None).await;
        // Other clients allocate memory until the pool evicts the socket, which closes it.
        let mut others = Vec::new();
        let closed = loop {
            // Each of them holds less than the socket.
            let other = memory.place(Ipv4Addr::new(127, 0, 1, others.len() as u8).into(), 1 << 16);
            others.push(other.inspect(Allocation::mark_always_active));
            tokio::task::yield_now().await;
            if let Some(message) = client.next().now_or_never() {
                break message.unwrap().unwrap();
            }
        };
        assert!(matches!(
            closed,
            Message::Close(Some(CloseFrame {
                code: CloseCode::Again,
                ..
            }))
        ));
    }
}
