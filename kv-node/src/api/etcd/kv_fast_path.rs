//! A fast path for the calls that make up most of the load.
//!
//! tonic treats every message as part of a stream, which may be compressed and arrive in pieces.
//! But most requests to read or write a key arrive in a single frame. For these, preparing the
//! stream takes longer than reading the key, so this module calls the service directly. It leaves
//! all other requests to tonic.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use axum::BoxError;
use bytes::{BufMut, Bytes, BytesMut};
use futures::{StreamExt, future::BoxFuture, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header::CONTENT_TYPE};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use kv_proto::{codec::decode, etcdserverpb::kv_server::Kv};
use prost::Message;
use tonic::{Status, body::Body, metadata::MetadataMap};
use tower::Service;

use super::{KV_PATH, kv::KvService, tonic_kv_server};
use crate::{
    api::errors::transport, api::server::GRPC_PREFIX_BYTES, runtime::blocking::block_in_place,
};

/// Larger responses are encoded on a thread that serves no other request.
const LARGE_RESPONSE_BYTES: usize = 4 << 20;
/// The header of requests that may be compressed.
const ENCODING_HEADER: HeaderName = HeaderName::from_static("grpc-encoding");
const GRPC_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/grpc");
/// The status of a successful call.
const STATUS_OK: HeaderValue = HeaderValue::from_static("0");

/// The KV service. Clones share it.
#[derive(Clone)]
pub struct KvEndpoint(pub(super) Arc<KvService>);

impl<B> Service<Request<B>> for KvEndpoint
where
    B: http_body::Body<Data = Bytes, Error: Into<BoxError> + Send> + Send + Unpin + 'static,
{
    type Response = Response<UnaryBody>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<UnaryBody>, Infallible>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let service = self.0.clone();
        // Split the request outside the async block, or the future would store it twice.
        let (head, mut body) = request.into_parts();

        Box::pin(async move {
            let first_frame = body.frame().await;
            let data = first_frame
                .as_ref()
                .and_then(|frame| frame.as_ref().ok()?.data_ref());
            let message = match data {
                Some(data) if !head.headers.contains_key(ENCODING_HEADER) => complete_message(data),
                _ => None,
            };

            let method = head.uri.path().strip_prefix(KV_PATH).unwrap_or_default();
            let (Some(message), "Range" | "Put" | "DeleteRange" | "Txn") = (message, method) else {
                // Hand the request to tonic, with the frame that has already been read.
                let body = StreamBody::new(stream::iter(first_frame).chain(BodyStream::new(body)));
                let mut tonic_server = tonic_kv_server(service);
                let response = tonic_server.call(Request::from_parts(head, body)).await?;
                return Ok(response.map(UnaryBody::Tonic));
            };

            // If the client cancels before its request is complete, the request is not executed.
            while !body.is_end_stream() {
                match body.frame().await {
                    Some(Ok(_)) => {}
                    Some(Err(error)) => return Ok(Status::from_error(error.into()).into_http()),
                    None => break,
                }
            }

            let metadata = MetadataMap::from_headers(head.headers);
            let request = tonic::Request::from_parts(metadata, head.extensions, message);
            let response = match method {
                "Range" => call_unary(request, |request| service.range(request)).await,
                "Put" => call_unary(request, |request| service.put(request)).await,
                "DeleteRange" => call_unary(request, |request| service.delete_range(request)).await,
                _ => call_unary(request, |request| service.txn(request)).await,
            };
            Ok(response.unwrap_or_else(Status::into_http))
        })
    }
}

/// The message, if a frame contains one that is complete and not compressed.
fn complete_message(frame: &Bytes) -> Option<Bytes> {
    let (&[compressed_flag, length @ ..], message) =
        frame.split_first_chunk::<GRPC_PREFIX_BYTES>()?;
    let is_complete = u32::from_be_bytes(length) as usize == message.len();
    (compressed_flag == 0 && is_complete).then(|| frame.slice(GRPC_PREFIX_BYTES..))
}

/// Decodes a request, passes it to a method of the service, and encodes the response.
async fn call_unary<'a, In: Message + Default, Out: Message>(
    request: tonic::Request<Bytes>,
    method: impl FnOnce(tonic::Request<In>) -> BoxFuture<'a, Result<tonic::Response<Out>, Status>>,
) -> Result<Response<UnaryBody>, Status> {
    let (metadata, extensions, message) = request.into_parts();
    let request = tonic::Request::from_parts(metadata, extensions, decode(message)?);
    let (_, message, extensions) = method(request).await?.into_parts();

    let length = message.encoded_len();
    let length_prefix = u32::try_from(length).map_err(|_| transport::RESPONSE_TOO_LARGE)?;
    let mut encoded = BytesMut::with_capacity(GRPC_PREFIX_BYTES + length);
    encoded.put_u8(0); // Not compressed.
    encoded.put_u32(length_prefix);
    let mut encode = || message.encode_raw(&mut encoded);
    if length > LARGE_RESPONSE_BYTES {
        block_in_place(encode)
    } else {
        encode()
    }

    let mut response = Response::new(UnaryBody::Message(encoded.freeze()));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    *response.extensions_mut() = extensions;
    Ok(response)
}

/// The body of a response.
#[derive(Default)]
pub enum UnaryBody {
    /// No frames remain. The status is in the headers, or has been sent.
    #[default]
    Empty,
    /// A message, then the status OK.
    Message(Bytes),
    /// The status OK.
    Trailers,
    /// A response of tonic.
    Tonic(Body),
}

impl http_body::Body for UnaryBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        if let UnaryBody::Tonic(body) = this {
            return Pin::new(body).poll_frame(context);
        }

        Poll::Ready(match std::mem::take(this) {
            UnaryBody::Message(message) => {
                *this = UnaryBody::Trailers;
                Some(Ok(Frame::data(message)))
            }
            UnaryBody::Trailers => {
                let status = (Status::GRPC_STATUS, STATUS_OK);
                Some(Ok(Frame::trailers(HeaderMap::from_iter([status]))))
            }
            UnaryBody::Empty | UnaryBody::Tonic(_) => None,
        })
    }

    fn is_end_stream(&self) -> bool {
        match self {
            UnaryBody::Empty => true,
            UnaryBody::Message(_) | UnaryBody::Trailers => false,
            UnaryBody::Tonic(body) => body.is_end_stream(),
        }
    }
}
