//! Error responses of the REST API: JSON with a name for programs and a message for people.
//!
//! `{"error": name, "message": text, "outcome": "not executed" | "unknown"}`. If the outcome is
//! `not executed`, the request can be retried. If it is `unknown`, the request may have been
//! executed: check that before retrying.

use axum::{
    Json,
    response::{IntoResponse, Response},
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use serde_json::{Map, Value, json};

use super::body::BodyError;
use crate::api::errors::{ApiError, ErrorInfo, ExecutionStatus};

/// An error response.
#[derive(Debug)]
pub(in crate::api) struct Problem {
    status: StatusCode,
    name: &'static str,
    message: String,
    executed: ExecutionStatus,
    headers: Vec<(HeaderName, HeaderValue)>,
    extra_fields: Map<String, Value>,
}

impl Problem {
    /// An error that has no [`ApiError`] variant. The request was not executed.
    pub(in crate::api) fn new(
        status: StatusCode,
        name: &'static str,
        message: impl Into<String>,
    ) -> Problem {
        Problem {
            status,
            name,
            message: message.into(),
            executed: ExecutionStatus::NotExecuted,
            headers: Vec::new(),
            extra_fields: Map::new(),
        }
    }

    /// An invalid request.
    pub(in crate::api) fn bad_request(name: &'static str, message: impl Into<String>) -> Problem {
        Problem::new(StatusCode::BAD_REQUEST, name, message)
    }

    /// A method that the path does not support. `allowed` lists those that it does.
    pub(in crate::api) fn method_not_allowed(method: &Method, allowed: &'static str) -> Problem {
        let message = format!("{method} is not allowed here; use {allowed}");
        Problem::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "method_not_allowed",
            message,
        )
        .header(header::ALLOW, HeaderValue::from_static(allowed))
    }

    /// The name that programs can test for.
    pub(in crate::api) fn name(&self) -> &'static str {
        self.name
    }

    /// Whether the request has certainly changed nothing.
    pub(in crate::api) fn is_not_executed(&self) -> bool {
        matches!(self.executed, ExecutionStatus::NotExecuted)
    }

    /// Adds a header.
    pub(in crate::api) fn header(mut self, name: HeaderName, value: HeaderValue) -> Problem {
        self.headers.push((name, value));
        self
    }

    /// Adds a field to the JSON.
    pub(in crate::api) fn with_field(mut self, name: &str, value: impl Into<Value>) -> Problem {
        self.extra_fields.insert(name.into(), value.into());
        self
    }
}

/// The header that must accompany the status 401. Unlike `Basic`, this scheme makes no browser ask
/// for a password.
pub(in crate::api) fn auth_challenge(
    status: StatusCode,
) -> Option<[(HeaderName, &'static str); 1]> {
    (status == StatusCode::UNAUTHORIZED)
        .then_some([(header::WWW_AUTHENTICATE, "Bearer realm=\"quorate\"")])
}

/// The response to a method that a route does not support. The router adds the header `Allow`.
pub(in crate::api) async fn wrong_method(method: Method) -> Problem {
    let message = format!("{method} is not allowed here; see the Allow header");
    Problem::new(
        StatusCode::METHOD_NOT_ALLOWED,
        "method_not_allowed",
        message,
    )
}

impl From<BodyError> for Problem {
    fn from(error: BodyError) -> Problem {
        match error {
            BodyError::TooLarge => ApiError::RequestTooLarge.into(),
            BodyError::Incomplete => {
                Problem::bad_request("bad_body", "the request body is incomplete")
            }
            BodyError::TimedOut => Problem::new(
                StatusCode::REQUEST_TIMEOUT,
                "body_timed_out",
                "the body did not arrive in time",
            ),
        }
    }
}

impl From<ApiError> for Problem {
    fn from(error: ApiError) -> Problem {
        let ErrorInfo {
            http: status,
            name,
            executed,
            ..
        } = error.info();
        let problem = Problem {
            executed,
            ..Problem::new(status, name, error.message())
        };

        let is_transient = matches!(
            status,
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS
        );
        if is_transient {
            problem.header(header::RETRY_AFTER, HeaderValue::from_static("1"))
        } else {
            problem
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut body = json!({
            "error": self.name,
            "message": self.message,
            "outcome": self.executed.as_str(),
        });
        if let Value::Object(body) = &mut body {
            body.extend(self.extra_fields);
        }

        (
            self.status,
            auth_challenge(self.status),
            HeaderMap::from_iter(self.headers),
            Json(body),
        )
            .into_response()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;
    use crate::{consensus::read_index::ReadBarrierError, format::types::ProposeError};

    async fn render(problem: impl Into<Problem>) -> (StatusCode, HeaderMap, Value) {
        let (parts, body) = problem.into().into_response().into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        (
            parts.status,
            parts.headers,
            serde_json::from_slice(&body).unwrap(),
        )
    }

    #[tokio::test]
    async fn outcome_says_whether_a_request_can_be_retried() {
        let (status, headers, body) = render(ApiError::from(ProposeError::NoLeader)).await;
        assert_eq!(
            (status.as_u16(), &headers["retry-after"]),
            (503, &HeaderValue::from_static("1"))
        );
        let expected = json!({"error": "no_leader", "message": "etcdserver: no leader", "outcome": "not executed"});
        assert_eq!(body, expected);

        let (status, headers, body) = render(ApiError::from(ProposeError::TimedOut)).await;
        assert_eq!((status.as_u16(), headers.get("retry-after")), (504, None));
        assert_eq!(
            (&body["error"], &body["outcome"]),
            (&json!("timed_out"), &json!("unknown"))
        );

        let (status, _, body) = render(ApiError::from(ReadBarrierError::TimedOut)).await;
        assert_eq!(
            (status.as_u16(), &body["outcome"]),
            (504, &json!("not executed"))
        );
    }

    #[tokio::test]
    async fn allowed_methods_are_listed() {
        let (status, headers, _) =
            render(Problem::method_not_allowed(&Method::POST, "GET, HEAD")).await;
        assert_eq!(
            (status.as_u16(), &headers["allow"]),
            (405, &HeaderValue::from_static("GET, HEAD"))
        );
    }
}
