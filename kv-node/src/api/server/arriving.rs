//! The body of an incoming request.
//!
//! Limits the memory and time that incomplete messages may take. Data is passed on as it arrives. A
//! message is a gRPC message, or the whole body of any other request. Incomplete messages count
//! towards the memory limit for clients, and a request fails if its client pauses for too long in
//! the middle of a message.

use std::{
    net::IpAddr,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use axum::BoxError;
use bytes::Bytes;
use futures::FutureExt;
use http::{Request, Version};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use kv_serve::{Place, Room};
use tokio::time::{Sleep, sleep};
use tonic::Status;

use super::{SMALL_BYTES, no_room};
use crate::api::errors::transport;
use crate::telemetry::metrics::Traffic;

/// How long a client may pause in the middle of a message.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Paths of the JSON gateway. It limits the time for a single message itself, and a body with a
/// stream of messages may stay open between them, as with gRPC.
const GATEWAY: [&str; 2] = ["/v3/", "/v3beta/"];
/// Length of the prefix of each gRPC message: a compression flag and the length of the message.
pub(crate) const PREFIX_BYTES: usize = 5;

/// The body of an incoming request.
pub struct Arriving {
    body: Incoming,
    is_http2: bool,
    message: Message,
    traffic: Option<&'static Traffic>,
}

/// The message that is being received.
struct Message {
    framing: Framing,
    client: IpAddr,
    memory: Room,
    place: Option<Place>,
    may_pause: bool,
    pause: Option<Pin<Box<Sleep>>>,
}

/// The position in a stream of gRPC messages.
#[derive(Debug, Default, PartialEq, Eq)]
struct Framing {
    prefix_bytes: usize,
    length: u32,
    received: usize,
}

impl Arriving {
    /// Wraps the body of a client's request.
    pub(super) fn request(
        request: Request<Incoming>,
        is_grpc: bool,
        client: IpAddr,
        memory: &Room,
        traffic: Option<&'static Traffic>,
    ) -> Request<Arriving> {
        let framing = if is_grpc {
            Framing::default()
        } else {
            Framing::none()
        };
        let message = Message {
            framing,
            client,
            memory: memory.clone(),
            place: None,
            may_pause: GATEWAY
                .iter()
                .any(|path| request.uri().path().starts_with(path)),
            pause: None,
        };
        let is_http2 = request.version() == Version::HTTP_2;
        request.map(|body| Arriving {
            body,
            is_http2,
            message,
            traffic,
        })
    }
}

impl Message {
    fn take(&mut self, data: &[u8]) -> Result<(), Status> {
        self.pause = None;
        if self.framing.push(data) {
            self.place = None;
        }
        let there = self.framing.bytes();
        let has_room = match &self.place {
            Some(place) => place.grow(data.len()),
            None if there <= SMALL_BYTES => true,
            None => {
                self.place = self.memory.place(self.client, there);
                self.place.is_some()
            }
        };
        if has_room { Ok(()) } else { Err(no_room()) }
    }

    /// Called when no data is available. Ready with an error once the rest of the message is no
    /// longer awaited.
    fn wait(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        if self.framing.bytes() == 0 {
            return Poll::Pending;
        }
        if let Some(place) = &self.place
            && place.poll_lost(context).is_ready()
        {
            return Poll::Ready(no_room());
        }
        if self.may_pause {
            return Poll::Pending;
        }
        let pause = self.pause.get_or_insert_with(|| Box::pin(sleep(PAUSE_MAX)));
        pause
            .poll_unpin(context)
            .map(|()| transport::REQUEST_TIMED_OUT.into())
    }
}

impl Framing {
    /// For a body that is not a stream of gRPC messages: one message that never ends.
    fn none() -> Framing {
        Framing {
            prefix_bytes: PREFIX_BYTES,
            length: u32::MAX,
            received: 0,
        }
    }

    /// Advances by `data`; returns true if this completed a message.
    fn push(&mut self, mut data: &[u8]) -> bool {
        let mut has_ended = false;
        while let Some((first, rest)) = data.split_first() {
            if self.prefix_bytes < PREFIX_BYTES {
                // The first of the five bytes is the compression flag. The others shift it out of
                // the length.
                self.length = self.length << 8 | u32::from(*first);
                self.prefix_bytes += 1;
                data = rest;
            } else {
                let missing = self.length as usize - self.received;
                let (part, rest) = data.split_at(missing.min(data.len()));
                self.received += part.len();
                data = rest;
            }
            if self.prefix_bytes == PREFIX_BYTES && self.received == self.length as usize {
                *self = Framing::default();
                has_ended = true;
            }
        }
        has_ended
    }

    /// How many bytes of the incomplete message have arrived.
    fn bytes(&self) -> usize {
        self.prefix_bytes + self.received
    }
}

impl Body for Arriving {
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
                    .wait(context)
                    .map(|status| Some(Err(status.into())));
            }
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(data) = frame.data_ref() {
                    if let Some(traffic) = this.traffic {
                        traffic.received.increment(data.len() as u64);
                    }
                    this.message.take(data)?;
                }
            }
            // hyper reports a reset with the code NO_ERROR like the end of the body. Half a value
            // must never be written.
            Poll::Ready(None) if this.is_http2 && !this.body.is_end_stream() => {
                return Poll::Ready(Some(Err(Status::cancelled(
                    "the client has reset the stream",
                )
                .into())));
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
            lengths in prop::collection::vec(0..40_usize, 1..6), cut in 0..240_usize, step in 1..20_usize,
        ) {
            let frame = |length: &usize| {
                let mut frame = vec![1, 0, 0, 0, u8::try_from(*length).unwrap()];
                frame.resize(PREFIX_BYTES + length, 0xff);
                frame
            };
            let frames: Vec<Vec<u8>> = lengths.iter().map(frame).collect();
            let all = frames.concat();
            let cut = cut.min(all.len());
            let mut framing = Framing::default();
            for chunk in all[..cut].chunks(step) {
                framing.push(chunk);
            }
            let mut unfinished = cut;
            for frame in frames {
                match unfinished.checked_sub(frame.len()) {
                    Some(rest) => unfinished = rest,
                    None => break,
                }
            }
            prop_assert_eq!(framing.bytes(), unfinished);
        }
    }
}
