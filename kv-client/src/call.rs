//! Unary calls. Messages are encoded before endpoints are tried, so that the retry logic is
//! compiled once and not for each method.

use bytes::Bytes;
use kv_proto::{Call, Method};
use prost::Message;
use quorate_trace::Context;
use tonic::Status;
use tonic::client::Grpc;
use tonic::metadata::MetadataValue;

use crate::connection::Channel;

/// A request that can be sent several times.
#[derive(Clone)]
pub(crate) struct EncodedRequest {
    method: Method,
    message: Bytes,
    /// Whether a member without a leader should reject the request at once.
    needs_leader: bool,
    /// The trace that the request belongs to.
    trace: Option<Context>,
}

impl EncodedRequest {
    pub(crate) fn new<C: Call>(request: &C, needs_leader: bool) -> EncodedRequest {
        EncodedRequest {
            method: C::METHOD,
            message: request.encode_to_vec().into(),
            needs_leader,
            trace: quorate_trace::current(),
        }
    }

    pub(crate) async fn send(self, channel: Channel) -> Result<Bytes, Status> {
        let request_bytes = self.message.len();
        let request_bytes_max = channel.config.request_bytes_max;
        if request_bytes > request_bytes_max {
            let message = format!(
                "the request has {request_bytes} bytes, but --max-request-bytes is {request_bytes_max}"
            );
            return Err(Status::resource_exhausted(message));
        }

        let response_bytes_max = match self.method {
            Method::Range => channel.config.range_bytes_max,
            // A limit on other responses could turn an executed write into an error.
            _ => usize::MAX,
        };
        // Commands that diagnose a cluster must be able to log in while it has no leader. Their
        // token only permits reading the state of the cluster.
        let is_diagnosis_login =
            self.method == Method::Authenticate && channel.config.is_for_diagnosis;
        let server_uri = channel.origin.clone();
        let mut client =
            Grpc::with_origin(channel, server_uri).max_decoding_message_size(response_bytes_max);

        let mut request = request_with_leader_check(self.message, self.needs_leader);
        if let Some(Ok(trace)) = self.trace.map(|trace| trace.header().parse()) {
            request.metadata_mut().insert("traceparent", trace);
        }
        if is_diagnosis_login {
            let scope = MetadataValue::from_static("diagnosis");
            request.metadata_mut().insert("quorate-scope", scope);
        }

        kv_proto::codec::call_encoded(&mut client, self.method, request).await
    }
}

/// Sends a request once, on one connection.
pub(crate) async fn send<C: Call>(channel: Channel, request: &C) -> Result<C::Response, Status> {
    let needs_leader = false;
    let response = EncodedRequest::new(request, needs_leader)
        .send(channel)
        .await?;
    C::Response::decode(response).map_err(|error| Status::internal(error.to_string()))
}

/// Builds a request. With `needs_leader`, it carries etcd's metadata key that makes a member
/// without a leader reject it at once, instead of holding it until it times out.
pub(crate) fn request_with_leader_check<T>(
    message: impl tonic::IntoRequest<T>,
    needs_leader: bool,
) -> tonic::Request<T> {
    let mut request = message.into_request();
    if needs_leader {
        request
            .metadata_mut()
            .insert("hasleader", MetadataValue::from_static("true"));
    }
    request
}
