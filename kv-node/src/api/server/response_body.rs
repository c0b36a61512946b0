//! The body of an outgoing response.
//!
//! Large messages are sent in pieces, so that unread data is buffered only here and not again in
//! the connection. It counts towards the memory limit for clients, unless the response comes with a
//! [`Reservation`]. If the client stalls while others need that memory, the response is aborted.
//!
//! Over HTTP/1.1, each message of a stream is sent whole, as one chunk: some clients of etcd's JSON
//! gateway, such as OpenStack's etcd3gw, expect each chunk of a watch to be a complete message.
//!
//! The memory pool can evict allocations that make no progress.

use std::{
    net::IpAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use axum::{BoxError, body::Body};
use bytes::Bytes;
use http::{Response, Version};
use http_body::{Frame, SizeHint};
use kv_serve::{Allocation, FairPool, abort_response_on_eviction};
use tonic::Status;

use super::{SMALL_MESSAGE_BYTES, memory::Reservation, out_of_memory};
use crate::api::errors::transport;
use crate::telemetry::metrics::TrafficCounters;

/// Lets a body that splits a large message into several frames announce the message's full size.
/// It is passed in the extensions of the response. The full size counts towards the memory limit
/// from the first frame on, because the body holds the data of the later frames meanwhile.
#[derive(Clone, Default)]
pub(crate) struct NextMessageSize(Arc<AtomicUsize>);

impl NextMessageSize {
    /// Called by the body before it returns the frame in which a message of this size begins. A
    /// large one must come first in its frame.
    pub(crate) fn announce(&self, bytes: usize) {
        self.0.fetch_max(bytes, Relaxed);
    }

    fn take(&self) -> usize {
        self.0.swap(0, Relaxed)
    }
}

/// The body of an outgoing response.
pub(super) struct ResponseBody {
    body: Body,
    client: IpAddr,
    memory: FairPool,
    /// Whether this is the response to a gRPC call.
    is_grpc: bool,
    piece_bytes_max: usize,
    /// The rest of the last frame of `body`, which is sent piece by piece.
    unsent: Bytes,
    /// The memory for the large message that is being sent.
    allocation: Option<Allocation>,
    /// `None` if each frame of `body` counts as a whole message.
    next_message_size: Option<NextMessageSize>,
    /// How much of the current large message `body` has yet to return.
    remaining_message_bytes: usize,
    /// Memory that the service has reserved in advance. It is used for each message in turn,
    /// instead of `allocation`.
    reservation: Option<Reservation>,
    is_aborted: bool,
    /// Counts the sent bytes for the metrics; `None` if this response is not counted.
    traffic: Option<Arc<TrafficCounters>>,
}

impl ResponseBody {
    /// Wraps the body of a response.
    pub(super) fn wrap(
        mut response: Response<Body>,
        is_grpc: bool,
        client: IpAddr,
        memory: FairPool,
        traffic: Option<Arc<TrafficCounters>>,
        version: Version,
    ) -> Response<ResponseBody> {
        let has_length = http_body::Body::size_hint(response.body())
            .exact()
            .is_some();
        let piece_bytes_max = match version {
            Version::HTTP_2 => SMALL_MESSAGE_BYTES,
            // HTTP/1.1 sends a body of known length without chunked encoding, so the client cannot
            // tell that it was split into pieces.
            _ if has_length => SMALL_MESSAGE_BYTES,
            _ => usize::MAX,
        };

        let reservation = Reservation::take_from_extensions(response.extensions_mut());
        let next_message_size = response.extensions_mut().remove();
        response.map(|body| ResponseBody {
            body,
            client,
            memory,
            is_grpc,
            piece_bytes_max,
            unsent: Bytes::new(),
            allocation: None,
            next_message_size,
            remaining_message_bytes: 0,
            reservation,
            is_aborted: false,
            traffic,
        })
    }

    /// The next piece of `unsent`. Frees the memory of a message once all of it has been sent.
    fn next_piece(&mut self) -> Option<Bytes> {
        if self.unsent.is_empty() {
            if self.remaining_message_bytes == 0 {
                self.allocation = None;
            }
            return None;
        }

        let reserved = self.reservation.as_ref().map(Reservation::allocation);
        if let Some(allocation) = self.allocation.as_ref().or(reserved) {
            // The client has taken the previous piece, so it is making progress.
            allocation.record_progress();
        }
        Some(
            self.unsent
                .split_to(self.piece_bytes_max.min(self.unsent.len())),
        )
    }

    /// The next frame of the service. The client does not count as stalled while the service works.
    fn poll_body(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let body = Pin::new(&mut self.body);
        let Some(reservation) = &self.reservation else {
            return http_body::Body::poll_frame(body, context);
        };

        reservation.allocation().mark_always_active();
        let frame = ready!(http_body::Body::poll_frame(body, context));
        if let Some(Ok(frame)) = &frame {
            reservation.resize(frame.data_ref().map_or(0, Bytes::len));
        }
        reservation.allocation().record_progress();
        Poll::Ready(frame)
    }

    /// Accounts for a large message; false if there is no memory for it.
    fn try_reserve(&mut self, bytes: usize) -> bool {
        if self.reservation.is_some() {
            return true;
        }
        self.allocation = self.memory.place(self.client, bytes);
        let Some(allocation) = &self.allocation else {
            return false;
        };

        abort_response_on_eviction(allocation);
        true
    }

    /// Ends the response, because there is no memory for the next message. The request may have
    /// been executed, so this must not be the error of a rejected one. The gRPC code of
    /// `RESPONSE_NOT_SENT` also makes etcd's client libraries resume a watch.
    fn abort(&mut self) -> Result<Frame<Bytes>, BoxError> {
        self.is_aborted = true;
        if !self.is_grpc {
            return Err(out_of_memory().into());
        }

        let mut trailers = http::HeaderMap::new();
        Status::from(transport::RESPONSE_NOT_SENT).add_header(&mut trailers)?;
        Ok(Frame::trailers(trailers))
    }
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        if this.is_aborted {
            return Poll::Ready(None);
        }
        if let Some(piece) = this.next_piece() {
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }

        let frame = match ready!(this.poll_body(context)) {
            Some(Ok(frame)) => frame,
            end => return Poll::Ready(end.map(|frame| frame.map_err(Into::into))),
        };
        if let (Some(traffic), Some(data)) = (&this.traffic, frame.data_ref()) {
            traffic.sent.increment(data.len() as u64);
        }

        let data = match frame.into_data() {
            Ok(data) => data,
            Err(mut frame) => {
                if let Some(trailers) = frame.trailers_mut() {
                    // Errors from tonic itself lack Quorate's error name and outcome.
                    transport::add_missing_metadata(trailers);
                }
                return Poll::Ready(Some(Ok(frame)));
            }
        };

        // A new message begins. If it is large, memory is reserved for all of its frames at once.
        if this.remaining_message_bytes == 0 {
            let announced = this
                .next_message_size
                .as_ref()
                .map_or(0, NextMessageSize::take);
            let bytes = announced.max(data.len());
            if bytes <= SMALL_MESSAGE_BYTES {
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            if !this.try_reserve(bytes) {
                return Poll::Ready(Some(this.abort()));
            }
            this.remaining_message_bytes = bytes;
        }

        this.remaining_message_bytes = this.remaining_message_bytes.saturating_sub(data.len());
        this.unsent = data;
        Poll::Ready(this.next_piece().map(|piece| Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_aborted || (self.unsent.is_empty() && self.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        // The size is requested before any data is read.
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, time::Duration};

    use futures::{StreamExt, stream};
    use http_body_util::BodyExt;

    use super::*;

    /// A response with one message in three frames.
    fn three_frame_body(memory: &FairPool) -> ResponseBody {
        let next_message_size = NextMessageSize::default();
        next_message_size.announce(3 * SMALL_MESSAGE_BYTES);
        let frames = stream::repeat(Ok::<_, Infallible>(vec![0_u8; SMALL_MESSAGE_BYTES])).take(3);
        let mut response = Response::new(Body::from_stream(frames));
        response.extensions_mut().insert(next_message_size);

        let (is_grpc, traffic) = (true, None);
        let client = IpAddr::from([127, 0, 0, 1]);
        ResponseBody::wrap(
            response,
            is_grpc,
            client,
            memory.clone(),
            traffic,
            Version::HTTP_2,
        )
        .into_body()
    }

    #[tokio::test]
    async fn multi_frame_message_reserves_its_full_size() {
        // The pool has room for two of these responses, but not for three.
        let memory = FairPool::new(7 * SMALL_MESSAGE_BYTES, Duration::from_secs(3600));
        let [mut first, mut second, mut third] = [(); 3].map(|()| three_frame_body(&memory));

        // The whole message stays allocated while its frames are sent.
        for _ in 0..3 {
            assert!(first.frame().await.unwrap().unwrap().is_data());
            assert_eq!(memory.taken(), 3 * SMALL_MESSAGE_BYTES);
        }

        // The third response finds no memory and is aborted. The end of the first frees its memory.
        assert!(second.frame().await.unwrap().unwrap().is_data());
        assert!(third.frame().await.unwrap().unwrap().is_trailers());
        assert!(first.frame().await.is_none());
        assert_eq!(memory.taken(), 3 * SMALL_MESSAGE_BYTES);
    }
}
