//! Calls a service in this process, as a gRPC client would.

use std::sync::Arc;

use axum::{Extension, Router};
use bytes::Buf;
use futures::future::{self, Either};
use http::{Extensions, uri::PathAndQuery};
use kv_proto::internals::hold::HoldPolicy;
use kv_tls::PeerCertificate;
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor, MethodDescriptor};
use tonic::{
    Request, Status, Streaming,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder},
    metadata::MetadataMap,
};
use tonic_prost::ProstEncoder;

use super::{
    json::run_conversion,
    requests::{BodyFailure, RequestStream},
};
use crate::{
    api::{large_responses::ResponseBytes, server::memory::Reservation},
    security::auth::Source,
};

/// What identifies the sender of a request.
#[derive(Clone)]
pub(super) struct CallerInfo {
    pub(super) metadata: MetadataMap,
    pub(super) certificate: Option<PeerCertificate>,
    /// The network address that the request comes from.
    pub(super) source: Source,
    /// Decides whether the request waits or fails while the node has no leader.
    pub(super) policy: HoldPolicy,
}

/// The gRPC services, called without a network.
pub(super) struct LocalServices(Grpc<Router>);

impl LocalServices {
    pub(super) fn new(router: Router) -> LocalServices {
        LocalServices(Grpc::new(router).max_decoding_message_size(usize::MAX))
    }

    /// Calls a method of any kind. A single message is sent as a stream of one.
    ///
    /// # Errors
    /// The error of the service, or what is wrong with the requests.
    pub(super) async fn call(
        &self,
        method: &MethodDescriptor,
        caller: CallerInfo,
        requests: RequestStream,
        body_failure: BodyFailure,
    ) -> Result<CallResponses, Status> {
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        let path =
            PathAndQuery::try_from(path).map_err(|error| Status::internal(error.to_string()))?;

        let mut extensions = Extensions::new();
        extensions.insert(caller.source);
        extensions.insert(caller.policy);
        if let Some(certificate) = caller.certificate {
            extensions.insert(certificate);
        }
        let request = Request::from_parts(caller.metadata, extensions, requests);

        let mut grpc = self.0.clone();
        let call = std::pin::pin!(grpc.streaming(request, path, DynamicCodec(method.output())));
        // `body_failure` resolves only if the request body turns out to be invalid.
        match future::select(call, body_failure).await {
            Either::Left((response, body_failure)) => {
                let mut response = response?;
                let reservation = response
                    .extensions_mut()
                    .remove::<Arc<Reservation>>()
                    .map(Extension);
                let size = response.extensions().get::<ResponseBytes>();
                Ok(CallResponses {
                    size_bytes: size.map_or(0, |ResponseBytes(bytes)| *bytes),
                    reservation,
                    messages: response.into_inner(),
                    body_failure,
                })
            }
            Either::Right((status, _)) => Err(status),
        }
    }
}

/// The responses to a call.
pub(super) struct CallResponses {
    size_bytes: usize,
    /// The memory that the service has reserved for a single response. It must be added to the
    /// HTTP response, so that the server holds it until the response is sent.
    pub(super) reservation: Option<Extension<Arc<Reservation>>>,
    messages: Streaming<DynamicMessage>,
    body_failure: BodyFailure,
}

impl CallResponses {
    /// Size of the response, if the method returns a single one that can be large; otherwise 0.
    pub(super) fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// The next response; `None` at the end.
    ///
    /// # Errors
    /// See [`LocalServices::call`].
    pub(super) async fn next(&mut self) -> Result<Option<DynamicMessage>, Status> {
        let message = std::pin::pin!(self.messages.message());
        match future::select(message, &mut self.body_failure).await {
            Either::Left((message, _)) => message,
            Either::Right((status, _)) => Err(status),
        }
    }
}

/// A codec for messages with this descriptor.
struct DynamicCodec(MessageDescriptor);

impl Codec for DynamicCodec {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = ProstEncoder<DynamicMessage>;
    type Decoder = DynamicDecoder;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::default()
    }

    fn decoder(&mut self) -> Self::Decoder {
        DynamicDecoder(self.0.clone())
    }
}

struct DynamicDecoder(MessageDescriptor);

impl Decoder for DynamicDecoder {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        let mut message = DynamicMessage::new(self.0.clone());
        // A large message is decoded on a thread that serves no other request.
        run_conversion(bytes.remaining(), || message.merge(bytes))
            .map_err(|error| Status::internal(error.to_string()))?;
        Ok(Some(message))
    }
}
