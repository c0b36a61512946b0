//! etcd's JSON gateway: the gRPC services as JSON over HTTP, at `POST /v3/…` and `POST /v3beta/…`.
//!
//! The gateway calls the same services in this process as gRPC does, including all checks in front
//! of them, so both give the same responses. It has no code for individual methods: `routes` is
//! the table of paths, and kv-proto provides the descriptors of the messages.
//!
//! | | |
//! | --- | --- |
//! | request | a JSON object with any content type; an empty body means `{}`. Field names are those of the .proto files or in camel case; unknown fields are ignored, except `dry_run`. Bytes are base64, 64-bit integers are strings or numbers, enums are names or numbers |
//! | response | a JSON object with the field names of the .proto files; 64-bit integers are strings, enums are names, and zeros are omitted |
//! | error | `{"error": text, "code": gRPC code, "message": text}` with the HTTP status of [`responses::http_status`] |
//! | stream of requests | objects one after the other; the end of the body ends the stream of requests, but not the responses |
//! | stream of responses | a line `{"result": …}` for each; an error after the first one is a last line `{"error": {"grpc_code", "http_code", "message", "http_status"}}` |
//! | `Authorization` | becomes the metadata `token`; `Grpc-Metadata-NAME` becomes `NAME` |
//! | client certificate | authenticates the client as it does with gRPC |
//! | WebSocket | at the same paths: the client's messages are the requests, and each response or error is a message |

mod call;
#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzz;
mod handshake;
mod json;
mod requests;
mod responses;
mod routes;

use std::sync::Arc;

use axum::{Router, body::Body, extract::State, response::Response, routing::any};
use futures::FutureExt;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, header};
use kv_proto::internals::{hold::HoldPolicy, retry::method_of_path};
use prost_reflect::MethodDescriptor;
use tonic::{Status, metadata::MetadataMap};

use self::{
    call::{CallerInfo, LocalServices},
    requests::{BodyFailure, BodyLimits, RequestStream},
    routes::ROUTES,
};
use super::{
    request::calls::Api,
    server::{SMALL_MESSAGE_BYTES, WebSocketCall},
    web::{
        body::{self, BodyError},
        write_guard,
    },
};
use crate::security::auth::Source;

/// The prefixes of all paths in the table.
const PREFIXES: [&str; 2] = ["/v3/", "/v3beta/"];
/// Headers with this prefix are passed on as metadata, without the prefix.
const METADATA_PREFIX: &str = "grpc-metadata-";
/// The metadata that authenticates a call.
const TOKEN: HeaderName = HeaderName::from_static("token");

/// What the gateway needs to serve requests.
struct Gateway {
    api: Api,
    services: LocalServices,
    /// Size limit for a JSON object: twice that of a gRPC message. This leaves room for base64,
    /// which turns three bytes into four.
    json_bytes_max: usize,
}

pub(super) use self::responses::error_response;

/// Whether a path belongs to the gateway.
pub(super) fn is_gateway_path(path: &str) -> bool {
    PREFIXES.iter().any(|prefix| path.starts_with(prefix))
}

/// The gateway in front of `services`, which accept messages of up to `message_bytes_max` bytes.
pub(super) fn router(api: Api, services: Router, message_bytes_max: usize) -> Router {
    let gateway = Arc::new(Gateway {
        api,
        services: LocalServices::new(services),
        json_bytes_max: message_bytes_max * 2,
    });

    let mut router = Router::new();
    for prefix in PREFIXES {
        router = router.route(&format!("{prefix}{{*path}}"), any(serve));
    }
    router.with_state(gateway)
}

async fn serve(State(gateway): State<Arc<Gateway>>, request: Request<Body>) -> Response {
    let path = request.uri().path();
    let method = PREFIXES
        .iter()
        .find_map(|prefix| path.strip_prefix(prefix))
        .and_then(|path| ROUTES.get(path));
    let Some(method) = method else {
        return responses::no_such_path(path);
    };

    // Unsupported headers and query parameters are rejected before the call.
    let response = if let Some(reason) = write_guard::rejection_message(&request) {
        Err(Status::invalid_argument(reason))
    } else if handshake::is_websocket_upgrade(request.headers()) {
        gateway.accept_websocket(method, &request)
    } else if request.method() == Method::POST {
        gateway.handle_post(method, request).await
    } else {
        return responses::method_not_allowed(request.method());
    };
    response.unwrap_or_else(|status| responses::error_response(&status))
}

fn caller_from_request(request: &Request<Body>) -> CallerInfo {
    CallerInfo {
        metadata: metadata_from_headers(request.headers()),
        certificate: request.extensions().get().cloned(),
        source: Source::from_request(request.headers(), request.extensions()),
        // Decides how long the call waits if this node cannot serve it yet.
        policy: HoldPolicy::new(method_of_path(request.uri().path()), request.headers()),
    }
}

impl Gateway {
    async fn handle_post(
        &self,
        method: &MethodDescriptor,
        request: Request<Body>,
    ) -> Result<Response, Status> {
        let caller = caller_from_request(&request);
        let body = request.into_body();
        // `body_failure` is a future that resolves to an error only if the body is invalid.
        let (requests, body_failure) = if method.is_client_streaming() {
            let limits = BodyLimits {
                json_bytes_max: self.json_bytes_max,
                incomplete_bytes_max: self.json_bytes_max,
            };
            requests::parse_stream(body, method.input(), limits)
        } else {
            let body = body::read_to_end(body, self.json_bytes_max, self.api.deadline()).await;
            requests::from_message(json::read(
                method.input(),
                &body.map_err(body_error_status)?,
            )?)
        };

        self.call_service(method, caller, requests, body_failure)
            .await
    }

    /// Accepts a WebSocket. As in etcd, the call is the same as with POST, whatever `?method=`
    /// says.
    fn accept_websocket(
        self: Arc<Self>,
        method: &'static MethodDescriptor,
        request: &Request<Body>,
    ) -> Result<Response, Status> {
        let mut response = handshake::accept(request)?;
        let mut caller = caller_from_request(request);
        if let Some(token) = handshake::token(request.headers()) {
            caller.metadata.as_mut().insert(TOKEN, token);
        }

        response.extensions_mut().insert(WebSocketCall {
            message_bytes_max: self.json_bytes_max,
            handler: Arc::new(move |body| {
                let response = self.clone().handle_websocket(method, caller.clone(), body);
                response
                    .map(|response| {
                        response.unwrap_or_else(|status| responses::error_response(&status))
                    })
                    .boxed()
            }),
        });
        Ok(response)
    }

    async fn handle_websocket(
        self: Arc<Self>,
        method: &'static MethodDescriptor,
        caller: CallerInfo,
        body: Body,
    ) -> Result<Response, Status> {
        let limits = BodyLimits {
            json_bytes_max: self.json_bytes_max,
            // The server's memory limit counts only the WebSocket message that is arriving. An
            // incomplete JSON object from earlier messages is not counted, so it must be small.
            incomplete_bytes_max: SMALL_MESSAGE_BYTES,
        };
        let (requests, body_failure) = if method.is_client_streaming() {
            requests::parse_stream(body, method.input(), limits)
        } else {
            requests::from_message(
                requests::read_first_message(body, method.input(), limits).await?,
            )
        };

        self.call_service(method, caller, requests, body_failure)
            .await
    }

    async fn call_service(
        &self,
        method: &MethodDescriptor,
        caller: CallerInfo,
        requests: RequestStream,
        body_failure: BodyFailure,
    ) -> Result<Response, Status> {
        let source = caller.source;
        let call_responses = self
            .services
            .call(method, caller, requests, body_failure)
            .await?;

        if method.is_server_streaming() {
            responses::streaming_response(call_responses, &self.api).await
        } else {
            responses::unary_response(call_responses, &self.api, source).await
        }
    }
}

/// The error if the body of a request could not be read.
pub(super) fn body_error_status(error: BodyError) -> Status {
    match error {
        BodyError::TooLarge => responses::message_too_large(),
        BodyError::Incomplete => Status::cancelled("the request body is incomplete"),
        BodyError::TimedOut => Status::cancelled("the body did not arrive in time"),
    }
}

/// The gRPC metadata for a request with these headers.
pub(super) fn metadata_from_headers(headers: &HeaderMap) -> MetadataMap {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let name = name.as_str().strip_prefix(METADATA_PREFIX);
        if let Some(name) = name.and_then(|name| name.parse::<HeaderName>().ok()) {
            metadata.append(name, value.clone());
        }
    }

    if let Some(token) = headers.get(header::AUTHORIZATION) {
        metadata.insert(TOKEN, HeaderValue::clone(token));
    }
    MetadataMap::from_headers(metadata)
}
