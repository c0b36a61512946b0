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

/// Defines a constructor of `Problem` for each name, and lists the names in `REST_ERRORS`.
macro_rules! problems {
    ($($name:ident => $status:ident,)*) => {
        impl Problem {
            $(pub(in crate::api) fn $name(message: impl Into<String>) -> Problem {
                Problem::new(StatusCode::$status, stringify!($name), message)
            })*
        }

        /// The name and the status of each error that has no [`ApiError`] variant. After these
        /// errors, the request was not executed. The reference is generated from this table.
        pub const REST_ERRORS: &[(&str, StatusCode)] =
            &[$((stringify!($name), StatusCode::$status)),*];
    };
}

problems! {
    another_origin => FORBIDDEN,
    bad_body => BAD_REQUEST,
    bad_cursor => BAD_REQUEST,
    bad_event_id => BAD_REQUEST,
    bad_id => BAD_REQUEST,
    bad_import => BAD_REQUEST,
    bad_key => BAD_REQUEST,
    bad_precondition => BAD_REQUEST,
    bad_priority => BAD_REQUEST,
    bad_query => BAD_REQUEST,
    bad_quota => BAD_REQUEST,
    body_timed_out => REQUEST_TIMEOUT,
    changed => CONFLICT,
    future_event_id => GONE,
    future_time => BAD_REQUEST,
    history_compacted => GONE,
    key_not_found => NOT_FOUND,
    leader_does_not_tell => BAD_GATEWAY,
    method_not_allowed => METHOD_NOT_ALLOWED,
    nested_quota => CONFLICT,
    no_changes => CONFLICT,
    no_priorities => CONFLICT,
    no_report => SERVICE_UNAVAILABLE,
    no_such_member => NOT_FOUND,
    not_supported => BAD_REQUEST,
    not_transferred => CONFLICT,
    not_understood => BAD_REQUEST,
    not_upgraded => CONFLICT,
    precondition_failed => PRECONDITION_FAILED,
    quota_not_found => CONFLICT,
    starting => SERVICE_UNAVAILABLE,
    time_ambiguous => BAD_REQUEST,
    time_unknown => GONE,
    too_many_changes => PAYLOAD_TOO_LARGE,
    too_many_quotas => CONFLICT,
    unknown_host => MISDIRECTED_REQUEST,
}

impl Problem {
    /// Private, so that every problem comes from [`REST_ERRORS`] or from an [`ApiError`].
    fn new(status: StatusCode, name: &'static str, message: impl Into<String>) -> Problem {
        Problem {
            status,
            name,
            message: message.into(),
            executed: ExecutionStatus::NotExecuted,
            headers: Vec::new(),
            extra_fields: Map::new(),
        }
    }

    /// A method that the path does not support. `allowed` lists those that it does.
    pub(in crate::api) fn unsupported_method(method: &Method, allowed: &'static str) -> Problem {
        let message = format!("{method} is not allowed here; use {allowed}");
        Problem::method_not_allowed(message)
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
    Problem::method_not_allowed(message)
}

impl From<BodyError> for Problem {
    fn from(error: BodyError) -> Problem {
        match error {
            BodyError::TooLarge => ApiError::RequestTooLarge.into(),
            BodyError::Incomplete => Problem::bad_body("the request body is incomplete"),
            BodyError::TimedOut => Problem::body_timed_out("the body did not arrive in time"),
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
            render(Problem::unsupported_method(&Method::POST, "GET, HEAD")).await;
        assert_eq!(
            (status.as_u16(), &headers["allow"]),
            (405, &HeaderValue::from_static("GET, HEAD"))
        );
    }
}
