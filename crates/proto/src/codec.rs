//! Codecs for Protobuf messages with small initial buffers: one for typed messages, and one with
//! erased types.
//!
//! tonic allocates 8 KiB for each message that it encodes or decodes. Most requests and responses
//! have a few hundred bytes, and the difference is noticeable on a busy node. The buffer grows for
//! larger messages.
//!
//! Unary calls use the erased one, because tonic's code would otherwise be compiled once for each
//! of fifty methods.

use std::{future::ready, marker::PhantomData, pin::Pin};

use bytes::{Buf, BufMut, Bytes};
use http::uri::PathAndQuery;
use prost::Message;
use tonic::{
    Request, Response, Status,
    body::Body,
    client::{Grpc, GrpcService},
    codec::{BufferSettings, Codec as TonicCodec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::StdError,
    server::UnaryService,
};
use tonic_prost::{ProstDecoder, ProstEncoder};

use crate::Method;

/// The initial buffer size for a message.
const INITIAL_BUFFER_BYTES: usize = 1 << 10;
/// How many bytes of a stream are collected before they are sent. This is tonic's default.
const YIELD_THRESHOLD_BYTES: usize = 32 << 10;

fn small_buffer_settings() -> BufferSettings {
    BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_THRESHOLD_BYTES)
}

/// The codec of streaming calls. Unary calls use `ErasedCodec`.
#[derive(Debug, Clone)]
pub struct Codec<Out, In>(PhantomData<(Out, In)>);

impl<Out, In> Default for Codec<Out, In> {
    fn default() -> Self {
        Codec(PhantomData)
    }
}

impl<Out, In> TonicCodec for Codec<Out, In>
where
    Out: Message + Send + 'static,
    In: Message + Default + Send + 'static,
{
    type Encode = Out;
    type Decode = In;
    type Encoder = ProstEncoder<Out>;
    type Decoder = ProstDecoder<In>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(small_buffer_settings())
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(small_buffer_settings())
    }
}

/// The codec of unary calls, one type for all messages. tonic's code for a call is compiled once
/// for each codec, which took long with fifty methods that each had their own. `tests/generated.rs`
/// inserts this codec into the generated code.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ErasedCodec;

/// A message of any type that can be encoded.
pub(crate) struct ErasedMessage(Box<dyn Encode + Send + Sync>);

impl ErasedMessage {
    pub(crate) fn new(message: impl Message + 'static) -> ErasedMessage {
        ErasedMessage(Box::new(message))
    }
}

trait Encode {
    fn encode(&self, buffer: &mut EncodeBuf<'_>);
}

impl<M: Message> Encode for M {
    fn encode(&self, buffer: &mut EncodeBuf<'_>) {
        Message::encode(self, buffer).expect("the buffer grows");
    }
}

impl TonicCodec for ErasedCodec {
    type Encode = ErasedMessage;
    type Decode = Bytes;
    type Encoder = ErasedCodec;
    type Decoder = ErasedCodec;

    fn encoder(&mut self) -> ErasedCodec {
        ErasedCodec
    }

    fn decoder(&mut self) -> ErasedCodec {
        ErasedCodec
    }
}

impl Encoder for ErasedCodec {
    type Item = ErasedMessage;
    type Error = Status;

    fn encode(
        &mut self,
        ErasedMessage(message): ErasedMessage,
        buffer: &mut EncodeBuf<'_>,
    ) -> Result<(), Status> {
        message.encode(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffer_settings()
    }
}

impl Decoder for ErasedCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffer_settings()
    }
}

/// Decodes the message of a request or a response. Errors have the same text as those of tonic's
/// codec.
///
/// # Errors
/// INTERNAL if the bytes are not such a message.
pub fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// Sends an encoded request of a unary method, and returns the encoded response. For clients that
/// treat all methods alike.
///
/// # Errors
/// The status that the server returned, or a status for a connection error.
pub async fn call_encoded<T>(
    client: &mut Grpc<T>,
    method: Method,
    request: Request<Bytes>,
) -> Result<Bytes, Status>
where
    T: GrpcService<Body, ResponseBody: http_body::Body<Error: Into<StdError>> + Send + 'static>,
    T::Error: Into<StdError>,
{
    let ready = client.ready().await;
    ready.map_err(|error| Status::unknown(format!("Service was not ready: {}", error.into())))?;

    let request = request.map(|message| ErasedMessage(Box::new(EncodedMessage(message))));
    let path = PathAndQuery::from_static(method.path());
    Ok(client.unary(request, path, ErasedCodec).await?.into_inner())
}

/// A message that is already encoded.
struct EncodedMessage(Bytes);

impl Encode for EncodedMessage {
    fn encode(&self, buffer: &mut EncodeBuf<'_>) {
        buffer.put_slice(&self.0);
    }
}

/// Decodes the response to a unary call.
pub(crate) fn decode_response<M: Message + Default>(
    response: Result<Response<Bytes>, Status>,
) -> Result<Response<M>, Status> {
    let (metadata, message, extensions) = response?.into_parts();
    Ok(Response::from_parts(metadata, decode(message)?, extensions))
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<ErasedMessage>, Status>> + Send>>;

/// A unary method of a service.
pub(crate) struct ErasedUnaryService(Box<dyn FnMut(Request<Bytes>) -> ResponseFuture + Send>);

impl ErasedUnaryService {
    pub(crate) fn new<S, In>(mut service: S) -> ErasedUnaryService
    where
        S: UnaryService<In, Response: Message + 'static, Future: Send + 'static> + Send + 'static,
        In: Message + Default,
    {
        ErasedUnaryService(Box::new(move |request| {
            let (metadata, extensions, message) = request.into_parts();
            match decode(message) {
                Ok(message) => {
                    let response = service.call(Request::from_parts(metadata, extensions, message));
                    Box::pin(async { Ok(response.await?.map(ErasedMessage::new)) })
                }
                Err(status) => Box::pin(ready(Err(status))),
            }
        }))
    }
}

impl UnaryService<Bytes> for ErasedUnaryService {
    type Response = ErasedMessage;
    type Future = ResponseFuture;

    fn call(&mut self, request: Request<Bytes>) -> ResponseFuture {
        (self.0)(request)
    }
}
