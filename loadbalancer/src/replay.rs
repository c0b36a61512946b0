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
/// Smaller parts are copied, except for the first: each belongs to a buffer of at least this size,
/// which would stay in memory.
const SHARED_BYTES_MIN: usize = 8 << 10;

/// Errors of a forwarded body.
pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug, Clone)]
enum Kept {
    Data(Bytes),
    /// Small parts, joined.
    Copied(BytesMut),
    Trailers(HeaderMap),
}

#[derive(Debug)]
struct Shared<B> {
    source: B,
    kept: Vec<Kept>,
    kept_bytes: usize,
    replayable: bool,
    progress: Progress,
    is_http2: bool,
    /// The length of the whole body, if the client has announced it.
    length: Option<u64>,
    /// When the last part was read.
    received: Option<Instant>,
    /// The attempt that may read the body. Earlier ones, whose tasks may still be running, get an
    /// error.
    attempt: u32,
}

/// How much of the client's body has been read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    /// More is expected.
    Coming,
    /// The whole body has been read.
    Complete,
    /// The client aborted it.
    Aborted,
}

/// The client's body, from which each attempt takes a [`ReplayBody`].
#[derive(Debug)]
pub(crate) struct Replay<B = Incoming>(Arc<Mutex<Shared<B>>>);

impl<B> Clone for Replay<B> {
    fn clone(&self) -> Self {
        Replay(Arc::clone(&self.0))
    }
}

/// The body of one attempt.
#[derive(Debug)]
pub(crate) struct ReplayBody<B = Incoming> {
    shared: Arc<Mutex<Shared<B>>>,
    attempt: u32,
    next: usize,
}

impl<B: Body<Data = Bytes> + Unpin> Replay<B> {
    /// Wraps the body of a request with this version.
    pub(crate) fn new(source: B, version: Version) -> Self {
        let shared = Shared {
            is_http2: version == Version::HTTP_2,
            length: source.size_hint().exact(),
            received: None,
            source,
            kept: Vec::new(),
            kept_bytes: 0,
            replayable: true,
            progress: Progress::Coming,
            attempt: 0,
        };
        Replay(Arc::new(Mutex::new(shared)))
    }

    /// The body from its beginning, for the next attempt. `None` if the beginning has not been
    /// kept.
    #[must_use]
    pub(crate) fn attempt(&self) -> Option<ReplayBody<B>> {
        let mut shared = self.0.lock();
        if !shared.replayable {
            return None;
        }
        shared.attempt += 1;
        Some(ReplayBody {
            shared: Arc::clone(&self.0),
            attempt: shared.attempt,
            next: 0,
        })
    }

    /// Whether there can be another attempt.
    #[must_use]
    pub(crate) fn is_replayable(&self) -> bool {
        self.0.lock().replayable
    }

    /// How much of the body has been read.
    #[must_use]
    pub(crate) fn progress(&self) -> Progress {
        let shared = self.0.lock();
        if shared.progress == Progress::Coming && shared.source.is_end_stream() {
            return Progress::Complete;
        }
        shared.progress
    }

    /// Whether the client uses HTTP/2.
    #[must_use]
    pub(crate) fn is_http2(&self) -> bool {
        self.0.lock().is_http2
    }

    /// Waits for something that the backend does once it has the request. `None` after `limit`,
    /// which restarts with each part of the body.
    pub(crate) async fn within<F: Future>(&self, limit: Duration, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        let mut since = Instant::now();
        loop {
            if let Ok(output) = timeout_at(since + limit, &mut future).await {
                return Some(output);
            }
            since = self
                .0
                .lock()
                .received
                .filter(|received| *received > since)?;
        }
    }

    /// Declares that there will be no further attempt. The kept parts are freed once the current
    /// attempt has read them.
    pub(crate) fn commit(&self) {
        let mut shared = self.0.lock();
        shared.replayable = false;
        if Arc::strong_count(&self.0) == 1 {
            shared.forget();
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
        // The response can last much longer.
        let mut shared = self.shared.lock();
        if !shared.replayable && shared.attempt == self.attempt {
            shared.forget();
        }
    }
}

impl<B> Shared<B> {
    /// Keeps a frame that the current attempt has just read from the source.
    fn keep(&mut self, frame: &Frame<Bytes>) {
        match (frame.data_ref(), frame.trailers_ref(), self.kept.last_mut()) {
            (Some(data), _, Some(last)) if data.len() < SHARED_BYTES_MIN => match last {
                Kept::Copied(copied) => copied.extend_from_slice(data),
                _ => self.kept.push(Kept::Copied(BytesMut::from(&data[..]))),
            },
            (Some(data), ..) => self.kept.push(Kept::Data(data.clone())),
            (None, Some(trailers), _) => self.kept.push(Kept::Trailers(trailers.clone())),
            (None, None, _) => return,
        }
        let bytes = frame.data_ref().map_or(0, Bytes::len);
        self.kept_bytes += bytes;
        let kept_by_all = KEPT_BYTES.fetch_add(bytes, Relaxed) + bytes;
        if self.kept_bytes > REPLAY_BYTES_MAX || kept_by_all > KEPT_BYTES_MAX {
            self.replayable = false;
            self.forget();
        }
    }

    fn forget(&mut self) {
        self.kept = Vec::new();
        KEPT_BYTES.fetch_sub(std::mem::take(&mut self.kept_bytes), Relaxed);
    }
}

impl<B> Drop for Shared<B> {
    fn drop(&mut self) {
        self.forget();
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
        if let Some(kept) = shared.kept.get(this.next) {
            this.next += 1;
            return Poll::Ready(Some(Ok(match kept.clone() {
                Kept::Data(data) => Frame::data(data),
                Kept::Copied(data) => Frame::data(data.freeze()),
                Kept::Trailers(trailers) => Frame::trailers(trailers),
            })));
        }
        if !shared.replayable && !shared.kept.is_empty() {
            shared.forget();
            this.next = 0;
        }
        let polled = Pin::new(&mut shared.source).poll_frame(cx);
        match polled {
            Poll::Ready(Some(Ok(frame))) => {
                shared.received = Some(Instant::now());
                if frame.is_trailers() {
                    shared.progress = Progress::Complete;
                }
                if shared.replayable {
                    shared.keep(&frame);
                    this.next = shared.kept.len();
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Ready(Some(Err(error))) => {
                shared.progress = Progress::Aborted;
                Poll::Ready(Some(Err(error.into())))
            }
            // hyper reports a reset with the code NO_ERROR like the end of the body.
            Poll::Ready(None) if shared.is_http2 && !shared.source.is_end_stream() => {
                shared.progress = Progress::Aborted;
                Poll::Ready(Some(Err("the client has reset the stream".into())))
            }
            Poll::Ready(None) => {
                shared.progress = Progress::Complete;
                Poll::Ready(None)
            }
            Poll::Pending => Poll::Pending,
        }
    }

    fn is_end_stream(&self) -> bool {
        let shared = self.shared.lock();
        self.next >= shared.kept.len() && shared.source.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::stream;
    use http_body_util::{BodyExt, StreamBody};
    use std::convert::Infallible;

    fn source(
        parts: &[usize],
    ) -> Replay<impl Body<Data = Bytes, Error = Infallible> + Unpin + use<>> {
        let frames: Vec<_> = parts
            .iter()
            .enumerate()
            .map(|(i, len)| {
                Ok(Frame::data(Bytes::from(vec![
                    u8::try_from(i).unwrap();
                    *len
                ])))
            })
            .collect();
        Replay::new(StreamBody::new(stream::iter(frames)), Version::HTTP_11)
    }

    async fn rest<B>(body: ReplayBody<B>) -> Vec<u8>
    where
        B: Body<Data = Bytes> + Unpin,
        B::Error: Into<BoxError>,
    {
        body.collect().await.expect("no error").to_bytes().to_vec()
    }

    #[tokio::test]
    async fn second_attempt_gets_what_the_first_read_and_the_rest() {
        let replay = source(&[2, 3, 1]);
        let mut first = replay.attempt().unwrap();
        first.frame().await.unwrap().unwrap();
        first.frame().await.unwrap().unwrap();
        let second = replay.attempt().unwrap();
        assert!(
            first.frame().await.unwrap().is_err(),
            "the first attempt can no longer read"
        );
        assert_eq!(rest(second).await, [0, 0, 1, 1, 1, 2]);
        assert_eq!(rest(replay.attempt().unwrap()).await, [0, 0, 1, 1, 1, 2]);
    }

    #[tokio::test]
    async fn many_small_parts_are_kept_as_one() {
        let replay = source(&[1; 200]);
        let all: Vec<u8> = (0..200).collect();
        assert_eq!(rest(replay.attempt().unwrap()).await, all);
        assert_eq!(replay.0.lock().kept.len(), 2);
        assert_eq!(rest(replay.attempt().unwrap()).await, all);
    }

    #[tokio::test]
    async fn long_bodies_flow_and_are_not_kept() {
        let replay = source(&[REPLAY_BYTES_MAX, 1, 7]);
        let mut first = replay.attempt().unwrap();
        first.frame().await.unwrap().unwrap();
        assert!(replay.0.lock().replayable);
        first.frame().await.unwrap().unwrap();
        assert!(replay.attempt().is_none());
        assert_eq!(rest(first).await, [2; 7]);
        assert!(replay.0.lock().kept.is_empty());
    }

    #[tokio::test]
    async fn nothing_is_kept_after_the_response_began() {
        let replay = source(&[1, 1]);
        let mut first = replay.attempt().unwrap();
        first.frame().await.unwrap().unwrap();
        replay.commit();
        assert!(replay.attempt().is_none());
        first.frame().await.unwrap().unwrap();
        assert!(replay.0.lock().kept.is_empty());
        assert!(first.frame().await.is_none());
    }

    #[tokio::test]
    async fn a_response_before_the_second_attempt_has_read_all_loses_nothing() {
        let replay = source(&[1, 1, 1]);
        rest(replay.attempt().unwrap()).await;
        let second = replay.attempt().unwrap();
        replay.commit();
        assert_eq!(rest(second).await, [0, 1, 2]);
    }
}
