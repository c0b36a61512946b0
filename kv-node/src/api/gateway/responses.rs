//! Responses of the gateway: messages, streams and errors.

use std::convert::Infallible;

use axum::{
    body::Body,
    response::{IntoResponse, Response},
};
use futures::stream;
use http::{HeaderValue, Method, StatusCode, header};
use kv_proto::internals::{ERROR_HEADER, OUTCOME_HEADER};
use prost::Message;
use prost_reflect::DynamicMessage;
use serde_json::json;
use tonic::{Code, Status};

use super::{call::CallResponses, json};
use crate::{
    api::{
        request::calls::Api,
        web::{event_source::NO_BUFFERING_HEADERS, problem::auth_challenge},
    },
    security::auth::Source,
};

const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The HTTP status for a gRPC code, as in grpc-gateway 1.16, which etcd 3.5 uses.
pub(super) fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// An error response.
pub(in crate::api) fn error_response(status: &Status) -> Response {
    let mut response =
        json_error_response(http_status(status.code()), status.code(), status.message());

    // The balancer decides by these headers whether it may repeat the call.
    for name in [ERROR_HEADER, OUTCOME_HEADER] {
        if let Some(value) = status.metadata().as_ref().get(name) {
            response.headers_mut().insert(name, value.clone());
        }
    }
    response
}

fn json_error_response(status: StatusCode, code: Code, message: &str) -> Response {
    let body = json!({"error": message, "code": code as i32, "message": message});
    (
        status,
        auth_challenge(status),
        [(header::CONTENT_TYPE, JSON)],
        body.to_string(),
    )
        .into_response()
}

/// The response to a path that belongs to no gRPC method.
pub(super) fn no_such_path(path: &str) -> Response {
    json_error_response(
        StatusCode::NOT_FOUND,
        Code::NotFound,
        &format!("there is nothing at {path}"),
    )
}

/// The response to a method other than POST.
pub(super) fn method_not_allowed(method: &Method) -> Response {
    let message = format!("{method} is not allowed here; use POST");
    let mut response = json_error_response(
        StatusCode::METHOD_NOT_ALLOWED,
        Code::Unimplemented,
        &message,
    );

    let headers = response.headers_mut();
    headers.insert(header::ALLOW, HeaderValue::from_static("POST"));
    response
}

/// The response of a method that returns a single message. `source` identifies the client, so that
/// clients take turns at encoding large responses.
pub(super) async fn unary_response(
    mut responses: CallResponses,
    api: &Api,
    source: Source,
) -> Result<Response, Status> {
    // Acquire the permit first: the service encodes its message only when it is read here, which
    // allocates memory.
    let _permit = api
        .encoding_permits()
        .acquire_for_large_response(source, responses.size_bytes())
        .await;
    let message = responses.next().await?;
    let message =
        message.ok_or_else(|| Status::internal("quorate: the service returned no response"))?;

    let mut text = Vec::new();
    json::write(&message, &mut text)?;
    // The response carries the reservation, so that the memory stays reserved until it is sent.
    Ok(([(header::CONTENT_TYPE, JSON)], responses.reservation, text).into_response())
}

/// The response of a method that returns a stream. As in etcd, the headers wait for the first
/// message, so that an error before that message can set the HTTP status.
pub(super) async fn streaming_response(
    mut responses: CallResponses,
    api: &Api,
) -> Result<Response, Status> {
    let first = responses.next().await?;

    // The state holds the first message until it is sent. A state of `None` ends the stream.
    let state = first.map(|message| (Some(message), responses, api.node().hub().clone()));
    let lines = stream::unfold(state, |state| async {
        let (prefetched, mut responses, hub) = state?;
        let message = match prefetched {
            Some(message) => Ok(Some(message)),
            None => responses.next().await,
        };

        let line = match message {
            Ok(Some(message)) => {
                hub.encoding_turns().wait(message.encoded_len()).await;
                result_line(&message)
            }
            Ok(None) => return None,
            Err(status) => Err(status),
        };
        match line {
            Ok(line) => Some((Ok::<_, Infallible>(line), Some((None, responses, hub)))),
            Err(status) => Some((Ok(error_line(&status)), None)),
        }
    });

    Ok((
        NO_BUFFERING_HEADERS,
        [(header::CONTENT_TYPE, JSON)],
        Body::from_stream(lines),
    )
        .into_response())
}

fn result_line(message: &DynamicMessage) -> Result<Vec<u8>, Status> {
    let mut line = br#"{"result":"#.to_vec();
    json::write(message, &mut line)?;
    line.extend_from_slice(b"}\n");
    Ok(line)
}

fn error_line(status: &Status) -> Vec<u8> {
    let http = http_status(status.code());
    let error = json!({
        "grpc_code": status.code() as i32,
        "http_code": http.as_u16(),
        "message": status.message(),
        "http_status": http.canonical_reason().unwrap_or_default(),
    });
    format!("{}\n", json!({ "error": error })).into_bytes()
}

/// The error that the gRPC services return for an oversized message.
pub(super) fn message_too_large() -> Status {
    Status::resource_exhausted("grpc: received message larger than max")
}
