//! A request body that can be sent again.
//!
//! Until the response begins, the parts of the body that were already sent are buffered, up to
//! [`REPLAY_BYTES_MAX`]. Large ones share their bytes instead of copying them. If an attempt fails
//! without being executed, the next one starts with the buffered parts and continues with the rest.
//!
//! A body that fits can also be read before the first attempt ([`ReplayBuffer::read_ahead`]).

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, Version};
use http_body::{Body, Frame};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

/// Maximum number of bytes of a body that are buffered for a retry: etcd's limit for a request is
/// 1.5 MiB, plus some space for framing.
pub(crate) const REPLAY_BYTES_MAX: usize = 2 << 20;

/// The most bytes that are buffered for all requests together. Beyond this limit, requests are not
/// retried.
const TOTAL_BUFFERED_BYTES_MAX: usize = 128 << 20;
/// No body is read ahead above this total, so that slow clients leave room for retries.
const READ_AHEAD_TOTAL_BYTES_MAX: usize = TOTAL_BUFFERED_BYTES_MAX / 2;
static TOTAL_BUFFERED_BYTES: AtomicUsize = AtomicUsize::new(0);
/// Smaller parts are copied, because sharing one would keep its whole read buffer, of at least this
/// size, in memory. The first part of a body is always shared.
const ZERO_COPY_BYTES_MIN: usize = 8 << 10;

/// Errors of a forwarded body.
pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A frame that has been read from the client, and is buffered for the next attempt.
#[derive(Debug, Clone)]
enum BufferedFrame {
    Data(Bytes),
    /// Consecutive small parts, copied into one buffer.
    Coalesced(BytesMut),
    Trailers(HeaderMap),
}

/// What all attempts of a request share.
#[derive(Debug)]
struct ReplayState<B> {
    source: B,
    buffered_frames: Vec<BufferedFrame>,
    buffered_bytes: usize,
    /// False once a limit on buffered bytes is exceeded, or after `rule_out_retries`.
    is_replayable: bool,
    progress: UploadProgress,
    is_http2: bool,
    /// The length of the whole body, if the client has announced it.
    length: Option<u64>,
    /// When the last part was read.
    last_read_at: Option<Instant>,
    /// The attempt that may read the body. Earlier ones, whose tasks may still be running, get an
    /// error.
    current_attempt: u32,
}

/// How much of the client's body has been read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UploadProgress {
    /// More is expected.
    Pending,
    /// The whole body has been read.
    Complete,
    /// The client aborted it.
    Aborted,
}

/// The client's body, from which each attempt takes a [`ReplayBody`].
#[derive(Debug)]
pub(crate) struct ReplayBuffer<B = Incoming>(Arc<Mutex<ReplayState<B>>>);

impl<B> Clone for ReplayBuffer<B> {
    fn clone(&self) -> Self {
        ReplayBuffer(Arc::clone(&self.0))
    }
}

/// The body of one attempt.
#[derive(Debug)]
pub(crate) struct ReplayBody<B = Incoming> {
    state: Arc<Mutex<ReplayState<B>>>,
    attempt: u32,
    /// The index of the next buffered frame to send.
    next_frame: usize,
}

impl<B: Body<Data = Bytes> + Unpin> ReplayBuffer<B> {
    /// Wraps the body of a request with this version.
    pub(crate) fn new(source: B, version: Version) -> Self {
        let state = ReplayState {
            is_http2: version == Version::HTTP_2,
            length: source.size_hint().exact(),
            last_read_at: None,
            source,
            buffered_frames: Vec::new(),
            buffered_bytes: 0,
            is_replayable: true,
            progress: UploadProgress::Pending,
            current_attempt: 0,
        };
        ReplayBuffer(Arc::new(Mutex::new(state)))
    }

    /// The body from its beginning, for the next attempt. `None` if the beginning has not been
    /// buffered.
    #[must_use]
    pub(crate) fn next_attempt(&self) -> Option<ReplayBody<B>> {
        let mut state = self.0.lock();
        if !state.is_replayable {
            return None;
        }

        state.current_attempt += 1;
        Some(ReplayBody {
            state: Arc::clone(&self.0),
            attempt: state.current_attempt,
            next_frame: 0,
        })
    }

    /// Whether there can be another attempt.
    #[must_use]
    pub(crate) fn is_replayable(&self) -> bool {
        self.0.lock().is_replayable
    }

    /// How much of the body has been read.
    #[must_use]
    pub(crate) fn progress(&self) -> UploadProgress {
        let state = self.0.lock();
        if state.progress == UploadProgress::Pending && state.source.is_end_stream() {
            return UploadProgress::Complete;
        }
        state.progress
    }

    /// Whether the client uses HTTP/2.
    #[must_use]
    pub(crate) fn is_http2(&self) -> bool {
        self.0.lock().is_http2
    }

    /// When the last part of the body was read.
    #[must_use]
    pub(crate) fn last_read_at(&self) -> Option<Instant> {
        self.0.lock().last_read_at
    }

    /// Reads the whole body into the buffer, so that a slow client occupies no worker of a backend.
    /// A body of unknown length is not read, because its client may wait for the response first.
    ///
    /// Returns `false` if the client aborts the body, or pauses for longer than `idle_timeout`.
    pub(crate) async fn read_ahead(&self, idle_timeout: Duration) -> bool
    where
        B::Error: Into<BoxError>,
    {
        let length = self.0.lock().length;
        if length.is_none_or(|length| length > REPLAY_BYTES_MAX as u64) {
            return true;
        }

        let reading = pin!(poll_fn(|cx| self.0.lock().poll_read_ahead(cx)));
        let has_ended = self
            .with_idle_timeout(idle_timeout, reading)
            .await
            .is_some();
        has_ended && self.progress() != UploadProgress::Aborted
    }

    /// Waits for `future`, such as the backend's response. `None` if `limit` passes without its
    /// result and without a new part of the body, so a slow upload does not time out.
    pub(crate) async fn with_idle_timeout<F: Future>(
        &self,
        limit: Duration,
        mut future: Pin<&mut F>,
    ) -> Option<F::Output> {
        let mut idle_since = Instant::now();
        loop {
            if let Ok(output) = timeout_at(idle_since + limit, &mut future).await {
                return Some(output);
            }
            // Give up unless a part of the body has arrived in the meantime.
            idle_since = self
                .last_read_at()
                .filter(|received| *received > idle_since)?;
        }
    }

    /// Declares that there will be no further attempt. The buffered parts are freed once the
    /// current attempt has read them.
    pub(crate) fn rule_out_retries(&self) {
        let mut state = self.0.lock();
        state.is_replayable = false;
        // Without another reference, no attempt can still need the buffered frames.
        if Arc::strong_count(&self.0) == 1 {
            state.clear_frames();
        }
    }
}

impl<B> ReplayBody<B> {
    /// The length of the whole body in bytes, if the client has announced it.
    #[must_use]
    pub(crate) fn length(&self) -> Option<u64> {
        self.state.lock().length
    }
}

impl<B> Drop for ReplayBody<B> {
    fn drop(&mut self) {
        // Free the frames when the last attempt ends, because the shared state lives as long as the
        // response, which can be much longer.
        let mut state = self.state.lock();
        if !state.is_replayable && state.current_attempt == self.attempt {
            state.clear_frames();
        }
    }
}

impl<B> ReplayState<B> {
    /// Keeps a frame that has just been read from the source.
    fn buffer_frame(&mut self, frame: &Frame<Bytes>) {
        match (
            frame.data_ref(),
            frame.trailers_ref(),
            self.buffered_frames.last_mut(),
        ) {
            (Some(data), _, Some(last)) if data.len() < ZERO_COPY_BYTES_MIN => match last {
                BufferedFrame::Coalesced(coalesced) => coalesced.extend_from_slice(data),
                _ => self
                    .buffered_frames
                    .push(BufferedFrame::Coalesced(BytesMut::from(&data[..]))),
            },
            (Some(data), ..) => self.buffered_frames.push(BufferedFrame::Data(data.clone())),
            (None, Some(trailers), _) => self
                .buffered_frames
                .push(BufferedFrame::Trailers(trailers.clone())),
            (None, None, _) => return,
        }

        let bytes = frame.data_ref().map_or(0, Bytes::len);
        self.buffered_bytes += bytes;
        TOTAL_BUFFERED_BYTES.fetch_add(bytes, Relaxed);
    }

    /// Rules out retries and frees the buffer if it has grown too large. The current attempt must
    /// have read all of it.
    fn enforce_limits(&mut self) {
        if self.buffered_bytes > REPLAY_BYTES_MAX
            || TOTAL_BUFFERED_BYTES.load(Relaxed) > TOTAL_BUFFERED_BYTES_MAX
        {
            self.is_replayable = false;
            self.clear_frames();
        }
    }

    fn clear_frames(&mut self) {
        self.buffered_frames = Vec::new();
        TOTAL_BUFFERED_BYTES.fetch_sub(std::mem::take(&mut self.buffered_bytes), Relaxed);
    }
}

impl<B> ReplayState<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    /// Reads the next frame from the client, and records the progress.
    fn poll_source(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        Poll::Ready(match ready!(Pin::new(&mut self.source).poll_frame(cx)) {
            Some(Ok(frame)) => {
                self.last_read_at = Some(Instant::now());
                if frame.is_trailers() {
                    self.progress = UploadProgress::Complete;
                }
                Some(Ok(frame))
            }
            Some(Err(error)) => {
                self.progress = UploadProgress::Aborted;
                Some(Err(error.into()))
            }
            // hyper reports a reset with the code NO_ERROR like the end of the body.
            None if self.is_http2 && !self.source.is_end_stream() => {
                self.progress = UploadProgress::Aborted;
                Some(Err("the client has reset the stream".into()))
            }
            None => {
                self.progress = UploadProgress::Complete;
                None
            }
        })
    }

    /// Buffers frames until the body ends or fails, or memory is short.
    fn poll_read_ahead(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.is_replayable
            && self.progress == UploadProgress::Pending
            && !self.source.is_end_stream()
            && TOTAL_BUFFERED_BYTES.load(Relaxed) < READ_AHEAD_TOTAL_BYTES_MAX
        {
            if let Some(Ok(frame)) = ready!(self.poll_source(cx)) {
                self.buffer_frame(&frame);
            }
        }
        Poll::Ready(())
    }
}

impl<B> Drop for ReplayState<B> {
    fn drop(&mut self) {
        self.clear_frames();
    }
}

impl<B> Body for ReplayBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = self.get_mut();
        let mut state = this.state.lock();
        if state.current_attempt != this.attempt {
            return Poll::Ready(Some(Err(
                "the request was retried on another backend".into()
            )));
        }

        // Replay what earlier attempts have read.
        if let Some(buffered) = state.buffered_frames.get(this.next_frame) {
            this.next_frame += 1;
            return Poll::Ready(Some(Ok(match buffered.clone() {
                BufferedFrame::Data(data) => Frame::data(data),
                BufferedFrame::Coalesced(data) => Frame::data(data.freeze()),
                BufferedFrame::Trailers(trailers) => Frame::trailers(trailers),
            })));
        }
        // This is the last attempt, and it has now sent all buffered frames.
        if !state.is_replayable && !state.buffered_frames.is_empty() {
            state.clear_frames();
            this.next_frame = 0;
        }

        // Continue with the rest of the client's body.
        let polled = state.poll_source(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && state.is_replayable
        {
            state.buffer_frame(frame);
            state.enforce_limits();
            this.next_frame = state.buffered_frames.len();
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        let state = self.state.lock();
        self.next_frame >= state.buffered_frames.len() && state.source.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::stream;
    use http_body_util::{BodyExt, StreamBody};
    use std::convert::Infallible;

    /// A body with frames of these lengths, each filled with its index.
    fn replay_buffer(
        lengths: &[usize],
    ) -> ReplayBuffer<impl Body<Data = Bytes, Error = Infallible> + Unpin + use<>> {
        let frames: Vec<_> = lengths
            .iter()
            .enumerate()
            .map(|(i, len)| {
                Ok(Frame::data(Bytes::from(vec![
                    u8::try_from(i).unwrap();
                    *len
                ])))
            })
            .collect();
        ReplayBuffer::new(StreamBody::new(stream::iter(frames)), Version::HTTP_11)
    }

    async fn read_to_end<B>(body: ReplayBody<B>) -> Vec<u8>
    where
        B: Body<Data = Bytes> + Unpin,
        B::Error: Into<BoxError>,
    {
        body.collect().await.expect("no error").to_bytes().to_vec()
    }

    #[tokio::test]
    async fn second_attempt_gets_what_the_first_read_and_the_rest() {
        let replay = replay_buffer(&[2, 3, 1]);
        let mut first = replay.next_attempt().unwrap();
        first.frame().await.unwrap().unwrap();
        first.frame().await.unwrap().unwrap();

        let second = replay.next_attempt().unwrap();
        assert!(
            first.frame().await.unwrap().is_err(),
            "the first attempt can no longer read"
        );
        assert_eq!(read_to_end(second).await, [0, 0, 1, 1, 1, 2]);
        assert_eq!(
            read_to_end(replay.next_attempt().unwrap()).await,
            [0, 0, 1, 1, 1, 2]
        );
    }

    #[tokio::test]
    async fn many_small_parts_are_kept_as_one() {
        let replay = replay_buffer(&[1; 200]);
        let all: Vec<u8> = (0..200).collect();
        assert_eq!(read_to_end(replay.next_attempt().unwrap()).await, all);
        // The first part is shared, and all others are joined.
        assert_eq!(replay.0.lock().buffered_frames.len(), 2);
        assert_eq!(read_to_end(replay.next_attempt().unwrap()).await, all);
    }

    #[tokio::test]
    async fn oversized_body_is_streamed_but_not_kept() {
        let replay = replay_buffer(&[REPLAY_BYTES_MAX, 1, 7]);
        let mut first = replay.next_attempt().unwrap();
        first.frame().await.unwrap().unwrap();
        assert!(replay.0.lock().is_replayable);

        first.frame().await.unwrap().unwrap();
        assert!(replay.next_attempt().is_none());
        assert_eq!(read_to_end(first).await, [2; 7]);
        assert!(replay.0.lock().buffered_frames.is_empty());
    }

    #[tokio::test]
    async fn commit_frees_kept_frames() {
        let replay = replay_buffer(&[1, 1]);
        let mut first = replay.next_attempt().unwrap();
        first.frame().await.unwrap().unwrap();

        replay.rule_out_retries();
        assert!(replay.next_attempt().is_none());
        first.frame().await.unwrap().unwrap();
        assert!(replay.0.lock().buffered_frames.is_empty());
        assert!(first.frame().await.is_none());
    }

    #[tokio::test]
    async fn commit_during_a_replay_loses_no_frames() {
        let replay = replay_buffer(&[1, 1, 1]);
        read_to_end(replay.next_attempt().unwrap()).await;
        let second = replay.next_attempt().unwrap();
        replay.rule_out_retries();
        assert_eq!(read_to_end(second).await, [0, 1, 2]);
    }
}
