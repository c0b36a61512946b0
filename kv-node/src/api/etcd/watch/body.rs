//! The body of a watch stream: its responses as frames.
//!
//! tonic would copy each response into a buffer of the stream, and h2 would queue hundreds of
//! kilobytes more. Here, a frame is only made when the connection has written the earlier ones, and
//! large frames are slices of shared bytes. A client that does not read therefore uses little
//! memory: its events wait in the stream's queue, and are later sent in fewer, larger responses.

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    task::{Context, Poll, ready},
};

use bytes::{BufMut, Bytes};
use futures::{StreamExt, stream::BoxStream, task::AtomicWaker};
use http::HeaderMap;
use http_body::Frame;
use prost::Message;
use tonic::Status;

use super::{
    encoding::{EventEncoder, SLICE_BYTES_MIN},
    responses::PendingResponse,
};
use crate::{
    api::errors::transport,
    api::server::{GRPC_PREFIX_BYTES, NextMessageSize, SMALL_MESSAGE_BYTES},
    watch::WatchPriority,
};

/// Maximum number of frames of a stream that the connection has not written yet.
const UNWRITTEN_FRAMES_MAX: usize = 4;
/// Further responses are only collected while fewer frames than this are unwritten.
const REFILL_THRESHOLD_FRAMES: usize = 2;
/// Small responses are copied into one frame until it has this size.
const COALESCED_FRAME_BYTES: usize = 16 << 10;

/// Responses that are ready at the same time.
pub(super) struct ResponseBatch {
    pub(super) responses: VecDeque<PendingResponse>,
    /// Whether the watches are lagging behind the writes.
    pub(super) is_lagging: bool,
}

/// The body of a watch stream.
pub(super) struct WatchBody {
    /// `None` after the end.
    batches: Option<BoxStream<'static, Result<ResponseBatch, Status>>>,
    /// The responses that are being sent.
    batch: ResponseBatch,
    /// How many events of the first response have been encoded; `None` if it has not begun.
    encoded_event_count: Option<usize>,
    /// Encoded events that are in no frame yet.
    pending_slice: Bytes,
    encoder: EventEncoder,
    /// Records each frame of a lagging watch, so that new writes yield to such watches.
    priority: Arc<WatchPriority>,
    /// Tells the server the size of each response, for its memory limit.
    next_message_size: NextMessageSize,
    unwritten: Arc<UnwrittenFrames>,
}

/// Counts the frames that the connection holds.
#[derive(Default)]
struct UnwrittenFrames {
    frames: AtomicUsize,
    body_waker: AtomicWaker,
}

/// The data of a frame. The connection drops it once it is written.
struct TrackedFrame {
    data: Bytes,
    unwritten: Arc<UnwrittenFrames>,
}

impl AsRef<[u8]> for TrackedFrame {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for TrackedFrame {
    fn drop(&mut self) {
        self.unwritten.frames.fetch_sub(1, SeqCst);
        self.unwritten.body_waker.wake();
    }
}

impl UnwrittenFrames {
    fn track(self: &Arc<Self>, data: Bytes) -> Bytes {
        self.frames.fetch_add(1, SeqCst);
        Bytes::from_owner(TrackedFrame {
            data,
            unwritten: self.clone(),
        })
    }

    /// Is ready once fewer than `limit` frames are unwritten.
    fn poll_below(&self, limit: usize, context: &Context<'_>) -> Poll<()> {
        if self.frames.load(SeqCst) >= limit {
            // Register before the next check, so that a drop after it wakes the body.
            self.body_waker.register(context.waker());
        }
        if self.frames.load(SeqCst) >= limit {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    }
}

impl WatchBody {
    pub(super) fn new(
        batches: BoxStream<'static, Result<ResponseBatch, Status>>,
        encoder: EventEncoder,
        priority: Arc<WatchPriority>,
        next_message_size: NextMessageSize,
    ) -> WatchBody {
        WatchBody {
            batches: Some(batches),
            batch: ResponseBatch {
                responses: VecDeque::new(),
                is_lagging: false,
            },
            encoded_event_count: None,
            pending_slice: Bytes::new(),
            encoder,
            priority,
            next_message_size,
            unwritten: Arc::default(),
        }
    }

    /// The next data, or the status that ends the stream.
    fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        // Return no frame while `batches` is pending, because it may be queued for a lock. If the
        // client then stopped reading, it would not be polled again, and would block other streams
        // that need the lock.
        while self.batch.responses.is_empty() {
            ready!(self.unwritten.poll_below(REFILL_THRESHOLD_FRAMES, context));
            let next = match &mut self.batches {
                Some(batches) => ready!(batches.poll_next_unpin(context)),
                None => None,
            };
            // When there are no more batches, the stream ends with the status OK.
            self.batch = next.unwrap_or_else(|| Err(Status::ok("")))?;
        }

        ready!(self.unwritten.poll_below(UNWRITTEN_FRAMES_MAX, context));
        if self.batch.is_lagging {
            self.priority.record_late_send();
        }
        Poll::Ready(self.next_data().map(|data| self.unwritten.track(data)))
    }

    /// The data of the next frame: either a large slice of shared bytes, or a buffer into which
    /// the response heads and small slices before the next large slice are copied.
    fn next_data(&mut self) -> Result<Bytes, Status> {
        let mut buffer = Vec::new();
        while buffer.len() < COALESCED_FRAME_BYTES
            && let Some(response) = self.batch.responses.front()
        {
            match self.encoded_event_count {
                // The server can refuse a large response for lack of memory, so such a response
                // must begin a frame.
                None if response.encoded_bytes > SMALL_MESSAGE_BYTES && !buffer.is_empty() => break,
                // Begin the response.
                None => {
                    encode_response_head(response, &mut buffer)?;
                    self.next_message_size
                        .announce(GRPC_PREFIX_BYTES + response.encoded_bytes);
                    self.encoded_event_count = Some(0);
                }
                // Encode its next events.
                Some(encoded_count) if self.pending_slice.is_empty() => {
                    // Watches with the same `profile` (keys, filters and `prev_kv`) can share
                    // encoded events.
                    let (slice, count) = self
                        .encoder
                        .encode(response.profile, &response.events[encoded_count..]);
                    self.pending_slice = slice;
                    self.encoded_event_count = Some(encoded_count + count);
                }
                // Copy a small slice, which is cheaper than a separate frame.
                Some(_) if self.pending_slice.len() < SLICE_BYTES_MIN => {
                    buffer.extend_from_slice(&std::mem::take(&mut self.pending_slice));
                }
                // A large slice gets frames of its own, after the bytes that were copied so far.
                Some(_) if !buffer.is_empty() => break,
                // Send the large slice without copying it, in frames of limited size.
                Some(_) => {
                    let data = self
                        .pending_slice
                        .split_to(self.pending_slice.len().min(SMALL_MESSAGE_BYTES));
                    self.pop_finished_response();
                    return Ok(data);
                }
            }
            self.pop_finished_response();
        }
        Ok(buffer.into())
    }

    fn pop_finished_response(&mut self) {
        if self.pending_slice.is_empty()
            && self.encoded_event_count == Some(self.batch.responses[0].events.len())
        {
            self.batch.responses.pop_front();
            self.pending_slice = Bytes::new();
            self.encoded_event_count = None;
        }
    }
}

/// Writes the gRPC prefix of a response, and all its fields except the events.
fn encode_response_head(response: &PendingResponse, data: &mut Vec<u8>) -> Result<(), Status> {
    let length =
        u32::try_from(response.encoded_bytes).map_err(|_| transport::RESPONSE_TOO_LARGE)?;
    // The events of a small response are copied into the same buffer, so reserve space for them.
    let copied_bytes = if response.encoded_bytes < SLICE_BYTES_MIN {
        response.encoded_bytes
    } else {
        response.head.encoded_len()
    };
    data.reserve(GRPC_PREFIX_BYTES + copied_bytes);

    data.put_u8(0); // Not compressed.
    data.put_u32(length);
    response.head.encode_raw(data);
    Ok(())
}

impl http_body::Body for WatchBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        if this.batches.is_none() {
            return Poll::Ready(None);
        }

        Poll::Ready(Some(match ready!(this.poll_data(context)) {
            Ok(data) => Ok(Frame::data(data)),
            Err(status) => {
                this.batches = None;
                let mut trailers = HeaderMap::new();
                status
                    .add_header(&mut trailers)
                    .map(|()| Frame::trailers(trailers))
            }
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.batches.is_none()
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, stream};
    use http_body_util::BodyExt;
    use kv_proto::etcdserverpb::WatchResponse;
    use proptest::prelude::*;
    use tonic::Code;

    use super::*;
    use crate::api::etcd::watch::encoding::{EncodingProfile, tests::put_event};

    fn response_with_value_sizes(watch_id: i64, sizes: &[usize]) -> PendingResponse {
        let events = (0..)
            .zip(sizes)
            .map(|(sub, size)| put_event(watch_id, sub, *size));
        let head = WatchResponse {
            watch_id,
            ..Default::default()
        };
        PendingResponse::new(head, EncodingProfile::default(), events.collect())
    }

    fn watch_body(responses: VecDeque<PendingResponse>) -> WatchBody {
        let is_lagging = true;
        let batches = stream::iter([
            Ok(ResponseBatch {
                responses,
                is_lagging,
            }),
            Err(Status::unavailable("stopped")),
        ]);
        WatchBody::new(
            batches.boxed(),
            EventEncoder::default(),
            Arc::default(),
            NextMessageSize::default(),
        )
    }

    #[test]
    fn frames_are_made_as_earlier_ones_are_written() {
        let mut body =
            watch_body([response_with_value_sizes(1, &[SMALL_MESSAGE_BYTES; 10])].into());
        let mut unwritten_frames: Vec<_> =
            std::iter::from_fn(|| body.frame().now_or_never()).collect();
        assert_eq!(unwritten_frames.len(), UNWRITTEN_FRAMES_MAX);

        unwritten_frames.pop();
        assert!(body.frame().now_or_never().is_some());
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn the_frames_are_what_prost_would_encode(
            sizes in prop::collection::vec(prop::collection::vec(prop_oneof![6 => 0..5_000_usize, 1 => 0..80_000_usize], 0..6), 0..12),
        ) {
            let responses: VecDeque<_> = (0..).zip(&sizes).map(|(id, sizes)| response_with_value_sizes(id, sizes)).collect();
            let mut expected = Vec::new();
            for message in responses.iter().map(PendingResponse::to_proto) {
                expected.put_u8(0);
                expected.put_u32(message.encoded_len() as u32);
                message.encode_raw(&mut expected);
            }

            let mut body = watch_body(responses);
            let mut sent = Vec::new();
            let trailers = loop {
                match body.frame().now_or_never().unwrap().unwrap().unwrap().into_data() {
                    Ok(data) => {
                        prop_assert!((1..=SMALL_MESSAGE_BYTES).contains(&data.len()));
                        sent.extend_from_slice(&data);
                    }
                    Err(frame) => break frame.into_trailers().unwrap(),
                }
            };

            prop_assert!(sent == expected);
            prop_assert_eq!(Status::from_header_map(&trailers).unwrap().code(), Code::Unavailable);
            prop_assert!(body.frame().now_or_never().unwrap().is_none());
        }
    }
}
