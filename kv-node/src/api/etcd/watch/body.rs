//! The body of a watch stream: its responses as frames.
//!
//! tonic would copy each response into a buffer of the stream, and h2 would queue hundreds of
//! kilobytes more. Here, a frame is only made when the connection has written the earlier ones, and
//! large frames are slices of shared bytes. So a client that does not read holds little, and events
//! wait in the inbox, from where they leave in fewer and larger responses.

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
    encoding::{Encoder, SLICE_BYTES_MIN},
    responses::Answer,
};
use crate::{
    api::errors::transport,
    api::server::{NextMessage, PREFIX_BYTES, SMALL_BYTES},
    watch::Priority,
};

/// Maximum number of frames of a stream that the connection has not written yet.
const UNWRITTEN_MAX: usize = 4;
/// Further responses are only collected while fewer frames than this are unwritten.
const UNWRITTEN_TO_COLLECT: usize = 2;
/// Small responses are copied into one frame until it has this size.
const COPIED_BYTES: usize = 16 << 10;

/// Responses that are ready at the same time.
pub(super) struct Batch {
    pub(super) answers: VecDeque<Answer>,
    /// Whether the watches are lagging behind the writes.
    pub(super) is_late: bool,
}

/// The body of a watch stream.
pub(super) struct WatchBody {
    /// `None` after the end.
    batches: Option<BoxStream<'static, Result<Batch, Status>>>,
    batch: Batch,
    /// How many events of the first response have been encoded; `None` if it has not begun.
    encoded: Option<usize>,
    /// Encoded events that are in no frame yet.
    slice: Bytes,
    encoder: Encoder,
    priority: Arc<Priority>,
    next_message: NextMessage,
    unwritten: Arc<Unwritten>,
}

/// Counts the frames that the connection holds.
#[derive(Default)]
struct Unwritten {
    frames: AtomicUsize,
    body: AtomicWaker,
}

/// The data of a frame. The connection drops it once it is written.
struct Counted(Bytes, Arc<Unwritten>);

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.1.frames.fetch_sub(1, SeqCst);
        self.1.body.wake();
    }
}

impl Unwritten {
    fn count(self: &Arc<Self>, data: Bytes) -> Bytes {
        self.frames.fetch_add(1, SeqCst);
        Bytes::from_owner(Counted(data, self.clone()))
    }

    fn poll_below(&self, limit: usize, context: &Context<'_>) -> Poll<()> {
        if self.frames.load(SeqCst) >= limit {
            // Register before the next check, so that a drop after it wakes the body.
            self.body.register(context.waker());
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
        batches: BoxStream<'static, Result<Batch, Status>>,
        encoder: Encoder,
        priority: Arc<Priority>,
        next_message: NextMessage,
    ) -> WatchBody {
        WatchBody {
            batches: Some(batches),
            batch: Batch {
                answers: VecDeque::new(),
                is_late: false,
            },
            encoded: None,
            slice: Bytes::new(),
            encoder,
            priority,
            next_message,
            unwritten: Arc::default(),
        }
    }

    /// The next data, or the status that ends the stream.
    fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        // `batches` is never left pending while a frame is returned. It may be in the queue for a
        // lock, and would keep that from other streams if this client stopped reading.
        while self.batch.answers.is_empty() {
            ready!(self.unwritten.poll_below(UNWRITTEN_TO_COLLECT, context));
            let next = match &mut self.batches {
                Some(batches) => ready!(batches.poll_next_unpin(context)),
                None => None,
            };
            self.batch = next.unwrap_or_else(|| Err(Status::ok("")))?;
        }
        ready!(self.unwritten.poll_below(UNWRITTEN_MAX, context));
        if self.batch.is_late {
            self.priority.sent_late();
        }
        Poll::Ready(self.next_data().map(|data| self.unwritten.count(data)))
    }

    /// A large slice of shared bytes, or a copy of all that comes before the next one.
    fn next_data(&mut self) -> Result<Bytes, Status> {
        let mut copied = Vec::new();
        while copied.len() < COPIED_BYTES
            && let Some(answer) = self.batch.answers.front()
        {
            match self.encoded {
                // The port can refuse a large response, so it begins a frame.
                None if answer.bytes > SMALL_BYTES && !copied.is_empty() => break,
                None => {
                    begin(answer, &mut copied)?;
                    self.next_message.announce(PREFIX_BYTES + answer.bytes);
                    self.encoded = Some(0);
                }
                Some(encoded) if self.slice.is_empty() => {
                    let (slice, count) =
                        self.encoder.encode(answer.view, &answer.events[encoded..]);
                    self.slice = slice;
                    self.encoded = Some(encoded + count);
                }
                Some(_) if self.slice.len() < SLICE_BYTES_MIN => {
                    copied.extend_from_slice(&std::mem::take(&mut self.slice));
                }
                Some(_) if !copied.is_empty() => break,
                Some(_) => {
                    let data = self.slice.split_to(self.slice.len().min(SMALL_BYTES));
                    self.drop_finished();
                    return Ok(data);
                }
            }
            self.drop_finished();
        }
        Ok(copied.into())
    }

    fn drop_finished(&mut self) {
        if self.slice.is_empty() && self.encoded == Some(self.batch.answers[0].events.len()) {
            self.batch.answers.pop_front();
            self.slice = Bytes::new();
            self.encoded = None;
        }
    }
}

/// Writes a response up to its events.
fn begin(answer: &Answer, data: &mut Vec<u8>) -> Result<(), Status> {
    let length = u32::try_from(answer.bytes).map_err(|_| transport::RESPONSE_TOO_LARGE)?;
    let copied = if answer.bytes < SLICE_BYTES_MIN {
        answer.bytes
    } else {
        answer.head.encoded_len()
    };
    data.reserve(PREFIX_BYTES + copied);
    data.put_u8(0);
    data.put_u32(length);
    answer.head.encode_raw(data);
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
    use crate::api::etcd::watch::encoding::{View, tests::event};

    fn answer(watch_id: i64, sizes: &[usize]) -> Answer {
        let events = (0..)
            .zip(sizes)
            .map(|(sub, size)| event((watch_id, sub, *size)));
        let head = WatchResponse {
            watch_id,
            ..Default::default()
        };
        Answer::new(head, View::default(), events.collect())
    }

    fn body(answers: VecDeque<Answer>) -> WatchBody {
        let is_late = true;
        let batches = stream::iter([
            Ok(Batch { answers, is_late }),
            Err(Status::unavailable("stopped")),
        ]);
        WatchBody::new(
            batches.boxed(),
            Encoder::default(),
            Arc::default(),
            NextMessage::default(),
        )
    }

    #[test]
    fn frames_are_made_as_earlier_ones_are_written() {
        let mut body = body([answer(1, &[SMALL_BYTES; 10])].into());
        let mut held: Vec<_> = std::iter::from_fn(|| body.frame().now_or_never()).collect();
        assert_eq!(held.len(), UNWRITTEN_MAX);
        held.pop();
        assert!(body.frame().now_or_never().is_some());
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

        #[test]
        fn the_frames_are_what_prost_would_encode(
            sizes in prop::collection::vec(prop::collection::vec(prop_oneof![6 => 0..5_000_usize, 1 => 0..80_000_usize], 0..6), 0..12),
        ) {
            let answers: VecDeque<_> = (0..).zip(&sizes).map(|(id, sizes)| answer(id, sizes)).collect();
            let mut expected = Vec::new();
            for message in answers.iter().map(Answer::message) {
                expected.put_u8(0);
                expected.put_u32(message.encoded_len() as u32);
                message.encode_raw(&mut expected);
            }
            let mut body = body(answers);
            let mut sent = Vec::new();
            let trailers = loop {
                match body.frame().now_or_never().unwrap().unwrap().unwrap().into_data() {
                    Ok(data) => {
                        prop_assert!((1..=SMALL_BYTES).contains(&data.len()));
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
