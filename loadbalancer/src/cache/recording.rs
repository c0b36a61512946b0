//! Copies a response into the cache while it passes to its client, so that a stream is never held
//! back.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::sync::OwnedSemaphorePermit;

use super::page::CachedPage;
use super::store::{Address, PageStore, WriteNumber};

/// Larger bodies are not cached.
pub(super) const BODY_BYTES_MAX: usize = 1 << 20;

/// A page whose body is still arriving.
#[derive(Debug)]
pub(super) struct Recording {
    pub store: Arc<PageStore>,
    pub address: Address<'static>,
    /// The latest write when the request began. A later one to this address makes the page invalid.
    pub last_write_at_request: WriteNumber,
    pub page: CachedPage,
    pub body: Vec<u8>,
    /// A permit for each byte of the body, from the memory that all recordings share.
    pub memory_permit: OwnedSemaphorePermit,
}

impl Recording {
    /// Appends data to the body. Returns `false` if the page can no longer be cached: it is too
    /// large, has expired, or there is no memory for it.
    fn try_append(&mut self, data: &[u8]) -> bool {
        if self.body.len() + data.len() > BODY_BYTES_MAX || !self.page.is_fresh() {
            return false;
        }

        let semaphore = Arc::clone(self.memory_permit.semaphore());
        let Ok(permit) = semaphore.try_acquire_many_owned(data.len() as u32) else {
            return false;
        };

        self.memory_permit.merge(permit);
        self.body.extend_from_slice(data);
        true
    }

    fn finish(self) {
        let page = self.page.with_body(self.body);
        self.store
            .insert(self.address, page, self.last_write_at_request);
    }
}

/// A response body. If it is being recorded, it is cached once it has arrived whole.
#[derive(Debug)]
pub(crate) struct RecordingBody<B> {
    body: B,
    recording: Option<Box<Recording>>,
}

impl<B: Body> RecordingBody<B> {
    /// A body that is not cached.
    pub(crate) fn passthrough(body: B) -> RecordingBody<B> {
        RecordingBody {
            body,
            recording: None,
        }
    }

    pub(super) fn new(body: B, recording: Recording) -> RecordingBody<B> {
        // An empty body is never polled.
        if body.is_end_stream() {
            recording.finish();
            return RecordingBody::passthrough(body);
        }

        RecordingBody {
            body,
            recording: Some(Box::new(recording)),
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for RecordingBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.body).poll_frame(context));

        if let Some(mut recording) = this.recording.take() {
            // An error or trailers end the recording.
            let is_intact = match &frame {
                Some(Ok(frame)) => frame
                    .data_ref()
                    .is_some_and(|data| recording.try_append(data)),
                Some(Err(_)) => false,
                None => true,
            };
            if is_intact && (frame.is_none() || this.body.is_end_stream()) {
                recording.finish();
            } else if is_intact {
                this.recording = Some(recording);
            }
        }

        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
