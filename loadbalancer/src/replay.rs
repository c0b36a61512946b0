//! A request body that can be sent again.
//!
//! Until the response begins, the parts of the body that were already sent are kept, up to
//! [`REPLAY_BYTES_MAX`]. Large ones share their bytes instead of copying them. If an attempt fails
//! without being executed, the next one starts with the kept parts and continues with the rest.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, Version};
use http_body::{Body, Frame};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

/// Maximum number of bytes of a body that are kept for a retry: etcd's limit for a request is
/// 1.5 MiB, plus some space for framing.
pub(crate) const REPLAY_BYTES_MAX: usize = 2 << 20;

/// The most bytes that are kept for all requests together. Beyond this limit, requests are not
/// retried.
const KEPT_BYTES_MAX: usize = 128 << 20;
static KEPT_BYTES: AtomicUsize = AtomicUsize::new(0);
/// Smaller parts are copied, because sharing one would keep its whole read buffer, of at least this
/// size, in memory. The first part of a body is always shared.
const SHARED_BYTES_MIN: usize = 8 << 10;

/// Errors of a forwarded body.
pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A frame that has been read from the client, and is kept for the next attempt.
#[derive(Debug, Clone)]
enum KeptFrame {
    Data(Bytes),
    /// Small parts, joined.
    Copied(BytesMut),
    Trailers(HeaderMap),
}

/// What all attempts of a request share.
#[derive(Debug)]
struct ReplayState<B> {
    source: B,
    kept_frames: Vec<KeptFrame>,
    kept_bytes: usize,
    /// False once a limit on kept bytes is exceeded, or `commit` has ruled out another attempt.
    replayable: bool,
    progress: UploadProgress,
    is_http2: bool,
    /// The length of the whole body, if the client has announced it.
    length: Option<u64>,
    /// When the last part was read.
    last_read_at: Option<Instant>,
    /// The attempt that may read the body. Earlier ones, whose tasks may still be running, get an
    /// error.
    attempt: u32,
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
    shared: Arc<Mutex<ReplayState<B>>>,
    attempt: u32,
    /// The index of the next kept frame to send.
    next_frame: usize,
}

impl<B: Body<Data = Bytes> + Unpin> ReplayBuffer<B> {
    /// Wraps the body of a request with this version.
    pub(crate) fn new(source: B, version: Version) -> Self {
        let shared = ReplayState {
            is_http2: version == Version::HTTP_2,
            length: source.size_hint().exact(),
            last_read_at: None,
            source,
            kept_frames: Vec::new(),
            kept_bytes: 0,
            replayable: true,
            progress: UploadProgress::Pending,
            attempt: 0,
        };
        ReplayBuffer(Arc::new(Mutex::new(shared)))
    }

    /// The body from its beginning, for the next attempt. `None` if the beginning has not been
    /// kept.
    #[must_use]
    pub(crate) fn next_attempt(&self) -> Option<ReplayBody<B>> {
        let mut shared = self.0.lock();
        if !shared.replayable {
            return None;
        }

        shared.attempt += 1;
        Some(ReplayBody {
            shared: Arc::clone(&self.0),
            attempt: shared.attempt,
            next_frame: 0,
        })
    }

    /// Whether there can be another attempt.
    #[must_use]
    pub(crate) fn is_replayable(&self) -> bool {
        self.0.lock().replayable
    }

    /// How much of the body has been read.
    #[must_use]
    pub(crate) fn progress(&self) -> UploadProgress {
        let shared = self.0.lock();
        if shared.progress == UploadProgress::Pending && shared.source.is_end_stream() {
            return UploadProgress::Complete;
        }
        shared.progress
    }

    /// Whether the client uses HTTP/2.
    #[must_use]
    pub(crate) fn is_http2(&self) -> bool {
        self.0.lock().is_http2
    }

    /// Waits for `future`, such as the backend's response. `None` if `limit` passes without its
    /// result and without a new part of the body, so a slow upload does not time out.
    pub(crate) async fn with_idle_timeout<F: Future>(
        &self,
        limit: Duration,
        future: F,
    ) -> Option<F::Output> {
        let mut future = pin!(future);
        let mut since = Instant::now();
        loop {
            if let Ok(output) = timeout_at(since + limit, &mut future).await {
                return Some(output);
            }
            since = self
                .0
                .lock()
                .last_read_at
                .filter(|received| *received > since)?;
        }
    }

    /// Declares that there will be no further attempt. The kept parts are freed once the current
    /// attempt has read them.
    pub(crate) fn commit(&self) {
        let mut shared = self.0.lock();
        shared.replayable = false;
        // Without another reference, no attempt can still need the kept frames.
        if Arc::strong_count(&self.0) == 1 {
            shared.clear_frames();
        }
    }
}

impl<B> ReplayBody<B> {
    /// The length of the whole body in bytes, if the client has announced it.
    #[must_use]
    pub(crate) fn length(&self) -> Option<u64> {
        self.shared.lock().length
    }
}

impl<B> Drop for ReplayBody<B> {
    fn drop(&mut self) {
        // Free the frames when the last attempt ends, because the shared state lives as long as the
        // response, which can be much longer.
        let mut shared = self.shared.lock();
        if !shared.replayable && shared.attempt == self.attempt {
            shared.clear_frames();
        }
    }
}

impl<B> ReplayState<B> {
    /// Keeps a frame that the current attempt has just read from the source.
    fn keep_frame(&mut self, frame: &Frame<Bytes>) {
        match (
            frame.data_ref(),
            frame.trailers_ref(),
            self.kept_frames.last_mut(),
        ) {
            (Some(data), _, Some(last)) if data.len() < SHARED_BYTES_MIN => match last {
                KeptFrame::Copied(copied) => copied.extend_from_slice(data),
                _ => self
                    .kept_frames
                    .push(KeptFrame::Copied(BytesMut::from(&data[..]))),
            },
            (Some(data), ..) => self.kept_frames.push(KeptFrame::Data(data.clone())),
            (None, Some(trailers), _) => {
                self.kept_frames.push(KeptFrame::Trailers(trailers.clone()))
            }
            (None, None, _) => return,
        }

        let bytes = frame.data_ref().map_or(0, Bytes::len);
        self.kept_bytes += bytes;
        let total_kept_bytes = KEPT_BYTES.fetch_add(bytes, Relaxed) + bytes;
        if self.kept_bytes > REPLAY_BYTES_MAX || total_kept_bytes > KEPT_BYTES_MAX {
            self.replayable = false;
            self.clear_frames();
        }
    }

    fn clear_frames(&mut self) {
        self.kept_frames = Vec::new();
        KEPT_BYTES.fetch_sub(std::mem::take(&mut self.kept_bytes), Relaxed);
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
        let mut shared = this.shared.lock();
        if shared.attempt != this.attempt {
            return Poll::Ready(Some(Err(
                "the request was retried on another backend".into()
            )));
        }

        // Replay what earlier attempts have read.
        if let Some(kept) = shared.kept_frames.get(this.next_frame) {
            this.next_frame += 1;
            return Poll::Ready(Some(Ok(match kept.clone() {
                KeptFrame::Data(data) => Frame::data(data),
                KeptFrame::Copied(data) => Frame::data(data.freeze()),
                KeptFrame::Trailers(trailers) => Frame::trailers(trailers),
            })));
        }
        // This is the last attempt, and it has now sent all kept frames.
        if !shared.replayable && !shared.kept_frames.is_empty() {
            shared.clear_frames();
            this.next_frame = 0;
        }

        // Continue with the rest of the client's body.
        let polled = Pin::new(&mut shared.source).poll_frame(cx);
        match polled {
            Poll::Ready(Some(Ok(frame))) => {
                shared.last_read_at = Some(Instant::now());
                if frame.is_trailers() {
                    shared.progress = UploadProgress::Complete;
                }
                if shared.replayable {
                    shared.keep_frame(&frame);
                    this.next_frame = shared.kept_frames.len();
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Ready(Some(Err(error))) => {
                shared.progress = UploadProgress::Aborted;
                Poll::Ready(Some(Err(error.into())))
            }
            // hyper reports a reset with the code NO_ERROR like the end of the body.
            Poll::Ready(None) if shared.is_http2 && !shared.source.is_end_stream() => {
                shared.progress = UploadProgress::Aborted;
                Poll::Ready(Some(Err("the client has reset the stream".into())))
            }
            Poll::Ready(None) => {
                shared.progress = UploadProgress::Complete;
                Poll::Ready(None)
            }
            Poll::Pending => Poll::Pending,
        }
    }

    fn is_end_stream(&self) -> bool {
        let shared = self.shared.lock();
        self.next_frame >= shared.kept_frames.len() && shared.source.is_end_stream()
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
        assert_eq!(replay.0.lock().kept_frames.len(), 2);
        assert_eq!(read_to_end(replay.next_attempt().unwrap()).await, all);
    }

    #[tokio::test]
    async fn oversized_body_is_streamed_but_not_kept() {
        let replay = replay_buffer(&[REPLAY_BYTES_MAX, 1, 7]);
        let mut first = replay.next_attempt().unwrap();
        first.frame().await.unwrap().unwrap();
        assert!(replay.0.lock().replayable);

        first.frame().await.unwrap().unwrap();
        assert!(replay.next_attempt().is_none());
        assert_eq!(read_to_end(first).await, [2; 7]);
        assert!(replay.0.lock().kept_frames.is_empty());
    }

    #[tokio::test]
    async fn commit_frees_kept_frames() {
        let replay = replay_buffer(&[1, 1]);
        let mut first = replay.next_attempt().unwrap();
        first.frame().await.unwrap().unwrap();

        replay.commit();
        assert!(replay.next_attempt().is_none());
        first.frame().await.unwrap().unwrap();
        assert!(replay.0.lock().kept_frames.is_empty());
        assert!(first.frame().await.is_none());
    }

    #[tokio::test]
    async fn commit_during_a_replay_loses_no_frames() {
        let replay = replay_buffer(&[1, 1, 1]);
        read_to_end(replay.next_attempt().unwrap()).await;
        let second = replay.next_attempt().unwrap();
        replay.commit();
        assert_eq!(read_to_end(second).await, [0, 1, 2]);
    }
}
