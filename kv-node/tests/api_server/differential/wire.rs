//! Sends requests to a server, over gRPC or JSON, and returns the responses as JSON.

use std::{
    net::Ipv4Addr,
    sync::{
        LazyLock,
        atomic::{AtomicU32, Ordering},
    },
};

use futures::{
    FutureExt, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use kv_proto::Method;
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor, SerializeOptions,
};
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tonic::{
    Request, Status, Streaming,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder},
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstEncoder;

use super::requests::Transport;
use crate::common::TEST_TIMEOUT;

static DESCRIPTORS: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(kv_proto::FILE_DESCRIPTOR_SET).unwrap());

/// Appears in the response if the connection to the server broke.
pub(super) const CONNECTION_BROKEN: &str = "broken";

const FORWARDED_FOR: &str = "x-forwarded-for";
const NO_TOKEN: Option<&str> = None;

/// Returns a new address for `FORWARDED_FOR` each time, because repeated failed logins from one
/// address are delayed.
fn new_client_address() -> String {
    static NEXT_ADDRESS: AtomicU32 = AtomicU32::new(0);
    Ipv4Addr::from_bits(NEXT_ADDRESS.fetch_add(1, Ordering::Relaxed)).to_string()
}

/// A client of one server, for both transports.
pub(super) struct WireClient {
    address: String,
    http: reqwest::Client,
    endpoint: Endpoint,
    channel: Channel,
}

/// A stream of requests and its responses. Dropping it ends both, so that the connection can close.
pub(super) struct ResponseStream {
    responses: BoxStream<'static, Value>,
    /// Dropping this ends the requests. Only needed over gRPC, where the request stream stays open.
    _request_stream_guard: Option<oneshot::Sender<()>>,
}

impl ResponseStream {
    /// The next response; `None` after a timeout.
    pub(super) async fn next(&mut self) -> Option<Value> {
        let response = tokio::time::timeout(TEST_TIMEOUT, self.responses.next()).await;
        response.ok().flatten()
    }

    /// Applies a function to all responses.
    pub(super) fn map(self, transform: impl Fn(Value) -> Value + Send + 'static) -> ResponseStream {
        ResponseStream {
            responses: self.responses.map(transform).boxed(),
            ..self
        }
    }
}

impl WireClient {
    pub(super) fn new(address: &str) -> WireClient {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        WireClient {
            address: address.to_owned(),
            http: reqwest::Client::new(),
            channel: endpoint.connect_lazy(),
            endpoint,
        }
    }

    /// The complete response to one request, which is sent with a user's token if there is one.
    /// Over gRPC, it is an array of messages or an object that describes the error. Over JSON, it
    /// is an object with the HTTP status, the content type and the messages.
    pub(super) async fn send(
        &self,
        transport: Transport,
        method: Method,
        request: &Value,
        token: Option<&str>,
    ) -> Value {
        match transport {
            Transport::Grpc => {
                let requests = stream::iter([request_from_json(method, request)]).boxed();
                let responses = match self
                    .call_grpc(self.channel.clone(), method, requests, token)
                    .await
                {
                    Ok(responses) => {
                        responses
                            .map_ok(|response| message_to_json(&response))
                            .try_collect()
                            .await
                    }
                    Err(status) => Err(status),
                };
                match responses {
                    Ok(responses) => Value::Array(responses),
                    Err(status) => json!({"code": status.code() as i32, "error": status.message()}),
                }
            }
            Transport::Json => {
                let response = match self.post(method, request.to_string(), token).await {
                    Ok(response) => response,
                    Err(error) => return json!({CONNECTION_BROKEN: error.to_string()}),
                };

                let status = response.status().as_u16();
                let content_type = response.headers()["content-type"].clone();
                let text = response.text().await.unwrap();
                let json = text
                    .lines()
                    .map(|line| remove_duplicate_error(serde_json::from_str(line).unwrap()));
                let json: Vec<Value> = json.collect();
                json!({"http": status, "type": content_type.to_str().unwrap(), "json": json})
            }
        }
    }

    /// The responses to a stream of requests. The request stream stays open over gRPC, and ends
    /// over JSON.
    pub(super) async fn stream(
        &self,
        transport: Transport,
        method: Method,
        requests: Vec<Value>,
    ) -> ResponseStream {
        match transport {
            Transport::Grpc => {
                let requests: Vec<_> = requests
                    .iter()
                    .map(|request| request_from_json(method, request))
                    .collect();
                let (close_tx, close_rx) = oneshot::channel();
                // This stream yields nothing, and ends when `close_tx` is dropped.
                let wait_for_close = close_rx.into_stream().filter_map(async |_| None);
                let requests = stream::iter(requests).chain(wait_for_close).boxed();

                // Use a separate connection, because h2 0.4.20 closes connections on which many
                // streams were dropped.
                let channel = self.endpoint.connect_lazy();
                let responses = self
                    .call_grpc(channel, method, requests, NO_TOKEN)
                    .await
                    .unwrap();
                ResponseStream {
                    responses: responses
                        .map(|message| message_to_json(&message.unwrap()))
                        .boxed(),
                    _request_stream_guard: Some(close_tx),
                }
            }
            Transport::Json => {
                let requests: String = requests.iter().map(Value::to_string).collect();
                let response = self.post(method, requests, NO_TOKEN).await.unwrap();
                let responses = lines(response)
                    .map(|line| serde_json::from_str::<Value>(&line).unwrap()["result"].take());
                ResponseStream {
                    responses: responses.boxed(),
                    _request_stream_guard: None,
                }
            }
        }
    }

    async fn post(
        &self,
        method: Method,
        body: String,
        token: Option<&str>,
    ) -> reqwest::Result<reqwest::Response> {
        let url = format!("http://{}/v3/{}", self.address, method.gateway_paths()[0]);
        let mut request = self.http.post(&url).body(body);
        request = request.header(FORWARDED_FOR, new_client_address());
        if let Some(token) = token {
            request = request.header("Authorization", token);
        }

        let response = tokio::time::timeout(TEST_TIMEOUT, request.send()).await;
        response.unwrap_or_else(|_| panic!("no response from {url}"))
    }

    async fn call_grpc(
        &self,
        channel: Channel,
        method: Method,
        requests: BoxStream<'static, DynamicMessage>,
        token: Option<&str>,
    ) -> Result<Streaming<DynamicMessage>, Status> {
        let path = method.path();
        let mut request = Request::new(requests);
        request
            .metadata_mut()
            .insert(FORWARDED_FOR, new_client_address().parse().unwrap());
        if let Some(token) = token {
            request
                .metadata_mut()
                .insert("token", token.parse().unwrap());
        }

        let mut grpc = Grpc::new(channel).max_decoding_message_size(usize::MAX);
        grpc.ready().await.unwrap();
        let codec = DynamicCodec(method_descriptor(method).output());
        Ok(grpc
            .streaming(request, path.parse().unwrap(), codec)
            .await?
            .into_inner())
    }
}

fn method_descriptor(method: Method) -> MethodDescriptor {
    let service = DESCRIPTORS.get_service_by_name(method.service()).unwrap();
    service
        .methods()
        .find(|descriptor| descriptor.name() == method.name())
        .unwrap()
}

fn request_from_json(method: Method, request: &Value) -> DynamicMessage {
    DynamicMessage::deserialize(method_descriptor(method).input(), request).unwrap()
}

/// The lines of a body that may never end.
fn lines(response: reqwest::Response) -> BoxStream<'static, String> {
    stream::unfold(
        (response, String::new()),
        async |(mut response, mut text)| {
            loop {
                if let Some((line, rest)) = text.split_once('\n') {
                    let next = (line.to_owned(), (response, rest.to_owned()));
                    return Some(next);
                }
                let chunk = response.chunk().await.unwrap()?;
                // Chunks cannot split a character: everything except ASCII is base64 here.
                text.push_str(std::str::from_utf8(&chunk).unwrap());
            }
        },
    )
    .boxed()
}

fn message_to_json(message: &DynamicMessage) -> Value {
    let options = SerializeOptions::new().use_proto_field_name(true);
    message
        .serialize_with_options(serde_json::value::Serializer, &options)
        .unwrap()
}

/// A gRPC codec for messages whose type is only known at run time. Holds the type of responses.
struct DynamicCodec(MessageDescriptor);

impl Codec for DynamicCodec {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = ProstEncoder<DynamicMessage>;
    type Decoder = DynamicCodec;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::default()
    }

    fn decoder(&mut self) -> Self::Decoder {
        DynamicCodec(self.0.clone())
    }
}

impl Decoder for DynamicCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        let mut message = DynamicMessage::new(self.0.clone());
        message
            .merge(bytes)
            .map_err(|error| Status::internal(error.to_string()))?;
        Ok(Some(message))
    }
}

/// etcd 3.5.1 has the text of an error twice in JSON, later releases only as `message`.
fn remove_duplicate_error(mut response: Value) -> Value {
    if let Some(fields) = response.as_object_mut()
        && fields.get("error") == fields.get("message")
    {
        fields.remove("error");
    }
    response
}
