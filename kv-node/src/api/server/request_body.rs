//! The body of an incoming request.
//!
//! Limits the memory and time that incomplete messages may take. Data is passed on as it arrives. A
//! message is a gRPC message, or the whole body of any other request. Incomplete messages count
//! towards the memory limit for clients, and a request fails if its client pauses for too long in
//! the middle of a message.

use std::{
    net::IpAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::BoxError;
use bytes::Bytes;
use futures::FutureExt;
use http::{Request, Version};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use kv_serve::{Allocation, FairPool};
use tokio::time::{Sleep, sleep};
use tonic::Status;

use super::{SMALL_MESSAGE_BYTES, out_of_memory};
use crate::api::errors::transport;
use crate::telemetry::metrics::TrafficCounters;

/// How long a client may pause in the middle of a message.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Paths of the JSON gateway. It limits the time for a single message itself, and a body with a
/// stream of messages may stay open between them, as with gRPC.
const GATEWAY_PATHS: [&str; 2] = ["/v3/", "/v3beta/"];
/// Length of the prefix of each gRPC message: a compression flag and the length of the message.
pub(crate) const GRPC_PREFIX_BYTES: usize = 5;

/// The body of an incoming request.
pub struct RequestBody {
    body: Incoming,
    is_http2: bool,
    message: PartialMessage,
    /// Counts the received bytes for the metrics; `None` if this request is not counted.
    traffic: Option<Arc<TrafficCounters>>,
}

/// The message that is being received.
struct PartialMessage {
    framing: Framing,
    client: IpAddr,
    /// The pool of bytes that all clients share. `FairPool::place` allocates a part of it.
    memory: FairPool,
    /// This message's part of `memory`; `None` while the message is too small to count. It is lost
    /// if the pool evicts it for another client.
    allocation: Option<Allocation>,
    /// Whether the request is exempt from `PAUSE_MAX`, as those of the JSON gateway are.
    may_pause: bool,
    pause_timer: Option<Pin<Box<Sleep>>>,
}

/// The position in a stream of gRPC messages.
#[derive(Debug, Default, PartialEq, Eq)]
struct Framing {
    received_prefix_bytes: usize,
    /// The length in the prefix. Only valid once the whole prefix has arrived.
    payload_len: u32,
    received_payload_bytes: usize,
}

impl RequestBody {
    /// Wraps the body of a client's request.
    pub(super) fn wrap(
        request: Request<Incoming>,
        is_grpc: bool,
        client: IpAddr,
        memory: &FairPool,
        traffic: Option<Arc<TrafficCounters>>,
    ) -> Request<RequestBody> {
        let framing = if is_grpc {
            Framing::default()
        } else {
            Framing::unframed()
        };
        let message = PartialMessage {
            framing,
            client,
            memory: memory.clone(),
            allocation: None,
            may_pause: GATEWAY_PATHS
                .iter()
                .any(|path| request.uri().path().starts_with(path)),
            pause_timer: None,
        };

        let is_http2 = request.version() == Version::HTTP_2;
        request.map(|body| RequestBody {
            body,
            is_http2,
            message,
            traffic,
        })
    }
}

impl PartialMessage {
    /// Accounts for received data. Fails if there is no memory for it.
    fn record_data(&mut self, data: &[u8]) -> Result<(), Status> {
        self.pause_timer = None;
        let has_completed_message = self.framing.advance(data);
        if has_completed_message {
            self.allocation = None;
        }

        let incomplete_bytes = self.framing.incomplete_bytes();
        let has_memory = match &self.allocation {
            Some(allocation) => allocation.grow(data.len()),
            None if incomplete_bytes <= SMALL_MESSAGE_BYTES => true,
            None => {
                self.allocation = self.memory.place(self.client, incomplete_bytes);
                self.allocation.is_some()
            }
        };
        if has_memory {
            Ok(())
        } else {
            Err(out_of_memory())
        }
    }

    /// Called when no data is available. Ready with an error if an incomplete message has lost its
    /// memory, or its client has paused for too long.
    fn poll_abort(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        if self.framing.incomplete_bytes() == 0 {
            return Poll::Pending;
        }
        if let Some(allocation) = &self.allocation
            && allocation.poll_lost(context).is_ready()
        {
            return Poll::Ready(out_of_memory());
        }

        if self.may_pause {
            return Poll::Pending;
        }
        let timer = self
            .pause_timer
            .get_or_insert_with(|| Box::pin(sleep(PAUSE_MAX)));
        timer
            .poll_unpin(context)
            .map(|()| transport::REQUEST_TIMED_OUT.into())
    }
}

impl Framing {
    /// For a body that is not a stream of gRPC messages: one message that never ends.
    fn unframed() -> Framing {
        Framing {
            received_prefix_bytes: GRPC_PREFIX_BYTES,
            payload_len: u32::MAX,
            received_payload_bytes: 0,
        }
    }

    /// Advances by `data`; returns true if this completed a message.
    fn advance(&mut self, mut data: &[u8]) -> bool {
        let mut has_ended = false;
        while let Some((first, rest)) = data.split_first() {
            if self.received_prefix_bytes < GRPC_PREFIX_BYTES {
                // Accumulate the big-endian length. The compression flag comes first, and is
                // shifted out of the `u32` by the four bytes of the length.
                self.payload_len = self.payload_len << 8 | u32::from(*first);
                self.received_prefix_bytes += 1;
                data = rest;
            } else {
                let missing = self.payload_len as usize - self.received_payload_bytes;
                let (part, rest) = data.split_at(missing.min(data.len()));
                self.received_payload_bytes += part.len();
                data = rest;
            }

            if self.received_prefix_bytes == GRPC_PREFIX_BYTES
                && self.received_payload_bytes == self.payload_len as usize
            {
                *self = Framing::default();
                has_ended = true;
            }
        }
        has_ended
    }

    /// How many bytes of the incomplete message have arrived.
    fn incomplete_bytes(&self) -> usize {
        self.received_prefix_bytes + self.received_payload_bytes
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        let frame = Pin::new(&mut this.body).poll_frame(context);
        match &frame {
            Poll::Pending => {
                return this
                    .message
                    .poll_abort(context)
                    .map(|status| Some(Err(status.into())));
            }
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(data) = frame.data_ref() {
                    if let Some(traffic) = &this.traffic {
                        traffic.received.increment(data.len() as u64);
                    }
                    this.message.record_data(data)?;
                }
            }
            // hyper reports a reset with the code NO_ERROR like the end of the body. Report an
            // error instead, so that a truncated value is never written.
            Poll::Ready(None) if this.is_http2 && !this.body.is_end_stream() => {
                let status = Status::cancelled("the client has reset the stream");
                return Poll::Ready(Some(Err(status.into())));
            }
            Poll::Ready(_) => {}
        }
        frame.map_err(Into::into)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn message_boundaries_are_found_in_any_chunking(
            lengths in prop::collection::vec(0..40_usize, 1..6), arrived_bytes in 0..240_usize, chunk_bytes in 1..20_usize,
        ) {
            // A gRPC message: the compression flag, the length and the payload.
            let frame = |length: &usize| {
                let mut frame = vec![1, 0, 0, 0, u8::try_from(*length).unwrap()];
                frame.resize(GRPC_PREFIX_BYTES + length, 0xff);
                frame
            };
            let frames: Vec<Vec<u8>> = lengths.iter().map(frame).collect();
            let all = frames.concat();
            let arrived_bytes = arrived_bytes.min(all.len());

            let mut framing = Framing::default();
            for chunk in all[..arrived_bytes].chunks(chunk_bytes) {
                framing.advance(chunk);
            }

            // The expected result is the number of bytes after the last complete message.
            let mut unfinished = arrived_bytes;
            for frame in frames {
                match unfinished.checked_sub(frame.len()) {
                    Some(rest) => unfinished = rest,
                    None => break,
                }
            }
            prop_assert_eq!(framing.incomplete_bytes(), unfinished);
        }
    }
}
