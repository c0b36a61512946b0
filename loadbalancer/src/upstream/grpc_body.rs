//! The body of a gRPC response, which is passed on in whole messages.
//!
//! If a backend fails, its client gets a status in trailers. gRPC allows trailers only between
//! messages: after a part of one, clients ignore the status and report `INTERNAL`, which they do
//! not retry. So the parts of a message wait here until it is complete.

#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzz;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::Frame;

use super::stream::classify_body_error;
use super::{Http2Body, UpstreamError};

/// Larger gRPC messages are passed on in parts.
const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// The memory for incomplete and unread messages of all calls together. Beyond it, messages are
/// passed on in parts.
const HELD_BYTES_MAX: usize = 64 << 20;
static HELD_BYTES: AtomicUsize = AtomicUsize::new(0);
/// Smaller parts are copied, because holding one would keep its whole read buffer in memory.
const ZERO_COPY_BYTES_MIN: usize = 8 << 10;
/// What holding a part costs besides its bytes.
const PART_OVERHEAD_BYTES: usize = 64;
/// A message begins with a flag for compression, and its length in four bytes.
const PREFIX_BYTES: usize = 5;

type FramePoll = Poll<Option<Result<Frame<Bytes>, h2::Error>>>;

/// The body of a gRPC response.
#[derive(Debug)]
pub(crate) struct GrpcBody {
    stream: Http2Body,
    messages: MessageBuffer,
    /// The trailers, or the failure, that follow the data in `messages`.
    last_frame: Option<Result<Frame<Bytes>, h2::Error>>,
    has_stream_ended: bool,
}

impl GrpcBody {
    pub(crate) fn new(stream: Http2Body) -> GrpcBody {
        GrpcBody {
            stream,
            messages: MessageBuffer::default(),
            last_frame: None,
            has_stream_ended: false,
        }
    }

    /// Waits until there is something to pass on to the client.
    ///
    /// # Errors
    /// If the stream fails before that, so that the call can still be sent elsewhere.
    pub(crate) async fn wait_for_first_message(&mut self) -> Result<(), UpstreamError> {
        poll_fn(|cx| self.poll_fill(cx)).await;
        let has_failed_first =
            |frame: &mut Result<_, _>| frame.is_err() && !self.messages.has_ready();
        match self.last_frame.take_if(has_failed_first) {
            Some(Err(error)) => Err(classify_body_error(&error)),
            _ => Ok(()),
        }
    }

    /// The next part of a message, or the trailers.
    pub(crate) fn poll_frame(&mut self, cx: &mut Context<'_>) -> FramePoll {
        ready!(self.poll_fill(cx));
        Poll::Ready(match self.messages.pop() {
            Some(data) => Some(Ok(Frame::data(data))),
            None => self.last_frame.take(),
        })
    }

    /// Reads until data can be passed on, or the stream has ended.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.messages.has_ready() && !self.has_stream_ended {
            let frame = ready!(self.stream.poll_frame(cx));
            self.last_frame = match frame.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(data))) => {
                    self.messages.push(data);
                    continue;
                }
                Some(Ok(Err(trailers))) => Some(Ok(trailers)),
                Some(Err(error)) => Some(Err(error)),
                None => None,
            };

            self.has_stream_ended = true;
            // If the backend itself ends its response within a message, the client should see that.
            if !matches!(self.last_frame, Some(Err(_))) {
                self.messages.release_all();
            }
        }
        Poll::Ready(())
    }

    /// Whether the client has received only a part of a message, which was too large to be held.
    pub(crate) fn is_within_message(&self) -> bool {
        self.messages.is_passing_through
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.messages.next.is_none()
            && self.messages.parts.is_empty()
            && self.last_frame.is_none()
            && (self.has_stream_ended || self.stream.is_end_stream())
    }
}

/// Holds back the parts of an incomplete message. Usually a part consists of whole messages, and is
/// neither held nor copied.
#[derive(Debug, Default)]
struct MessageBuffer {
    boundaries: MessageBoundaries,
    /// The next part to pass on. Having it outside `parts` saves most calls an allocation.
    next: Option<Bytes>,
    parts: VecDeque<Bytes>,
    /// How many of `parts` may be passed on.
    ready_count: usize,
    /// What `parts` adds to [`HELD_BYTES`].
    held_bytes: usize,
    /// Whether the current message is passed on as it arrives.
    is_passing_through: bool,
}

impl MessageBuffer {
    fn has_ready(&self) -> bool {
        self.next.is_some() || self.ready_count > 0
    }

    fn push(&mut self, mut data: Bytes) {
        let whole_bytes = self.boundaries.advance(&data);
        if whole_bytes > 0 {
            self.is_passing_through = false;
            let whole = data.split_to(whole_bytes);
            if self.parts.is_empty() && self.next.is_none() {
                self.next = Some(whole);
            } else {
                self.hold(whole);
                self.release_all();
            }
        }
        if data.is_empty() {
            return;
        }

        self.is_passing_through |= self.boundaries.message_bytes() > MESSAGE_BYTES_MAX
            || HELD_BYTES.load(Relaxed) > HELD_BYTES_MAX;
        if self.is_passing_through {
            self.hold(data);
            self.release_all();
        } else if data.len() < ZERO_COPY_BYTES_MIN {
            self.hold(Bytes::copy_from_slice(&data));
        } else {
            self.hold(data);
        }
    }

    fn hold(&mut self, part: Bytes) {
        let bytes = part.len() + PART_OVERHEAD_BYTES;
        self.held_bytes += bytes;
        HELD_BYTES.fetch_add(bytes, Relaxed);
        self.parts.push_back(part);
    }

    fn release_all(&mut self) {
        self.ready_count = self.parts.len();
    }

    fn pop(&mut self) -> Option<Bytes> {
        if self.next.is_some() || self.ready_count == 0 {
            return self.next.take();
        }

        let part = self.parts.pop_front()?;
        self.ready_count -= 1;
        let bytes = part.len() + PART_OVERHEAD_BYTES;
        self.held_bytes -= bytes;
        HELD_BYTES.fetch_sub(bytes, Relaxed);
        Some(part)
    }
}

impl Drop for MessageBuffer {
    fn drop(&mut self) {
        if self.held_bytes > 0 {
            HELD_BYTES.fetch_sub(self.held_bytes, Relaxed);
        }
    }
}

/// Finds the ends of the messages in a stream of bytes.
#[derive(Debug, Default)]
struct MessageBoundaries {
    prefix: [u8; PREFIX_BYTES],
    /// How many bytes of the current message have been seen, including its prefix.
    position: usize,
    /// Set after an invalid prefix, as in the error page of a server that does not speak gRPC.
    is_unframed: bool,
}

impl MessageBoundaries {
    /// Returns how many of the next bytes precede the last end of a message among them.
    fn advance(&mut self, data: &[u8]) -> usize {
        let mut offset = 0;
        let mut whole_bytes = 0;

        while offset < data.len() && !self.is_unframed {
            let step = if self.position < PREFIX_BYTES {
                self.prefix[self.position] = data[offset];
                self.is_unframed = self.prefix[0] > 1;
                1
            } else {
                (self.message_bytes() - self.position).min(data.len() - offset)
            };
            offset += step;
            self.position += step;

            if self.position == self.message_bytes() {
                self.position = 0;
                whole_bytes = offset;
            }
        }

        if self.is_unframed {
            data.len()
        } else {
            whole_bytes
        }
    }

    /// The size of the current message with its prefix, as far as that is known.
    fn message_bytes(&self) -> usize {
        if self.position < PREFIX_BYTES {
            return PREFIX_BYTES;
        }
        let [_is_compressed, length @ ..] = self.prefix;
        PREFIX_BYTES.saturating_add(u32::from_be_bytes(length) as usize)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn prefix(length: usize) -> Vec<u8> {
        [&[0][..], &u32::try_from(length).unwrap().to_be_bytes()].concat()
    }

    fn push_and_pop(buffer: &mut MessageBuffer, data: &[u8]) -> Vec<u8> {
        buffer.push(Bytes::copy_from_slice(data));
        std::iter::from_fn(|| buffer.pop()).flatten().collect()
    }

    proptest! {
        #[test]
        fn exactly_the_complete_messages_are_passed_on(
            lengths in prop::collection::vec(0..20_usize, 1..8),
            part_bytes in 1..30_usize,
        ) {
            let mut stream = Vec::new();
            let mut ends = vec![0];
            for length in lengths {
                stream.extend(prefix(length).into_iter().chain(vec![0xff; length]));
                ends.push(stream.len());
            }

            let mut buffer = MessageBuffer::default();
            let mut passed_on = Vec::new();
            let mut arrived_bytes = 0;
            for part in stream.chunks(part_bytes) {
                arrived_bytes += part.len();
                passed_on.extend(push_and_pop(&mut buffer, part));

                let last_end = *ends.iter().rfind(|end| **end <= arrived_bytes).unwrap();
                prop_assert_eq!(&passed_on[..], &stream[..last_end]);
            }
            prop_assert_eq!(buffer.held_bytes, 0);
        }
    }

    #[test]
    fn a_message_above_the_limit_is_passed_on_in_parts() {
        let mut buffer = MessageBuffer::default();
        let start = prefix(MESSAGE_BYTES_MAX);

        assert_eq!(push_and_pop(&mut buffer, &start), start);
        assert_eq!(push_and_pop(&mut buffer, b"more"), b"more");
        assert!(buffer.is_passing_through);
    }

    #[test]
    fn a_body_that_is_not_grpc_is_not_held() {
        let mut buffer = MessageBuffer::default();

        assert_eq!(push_and_pop(&mut buffer, b"<html>"), b"<html>");
        assert_eq!(push_and_pop(&mut buffer, &[0]), [0]);
    }
}
