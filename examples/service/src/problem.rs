//! Errors that clients of a service see.

use std::fmt::Display;

use axum::body::Bytes;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use http::StatusCode;
use kv_client::{Code, DocumentError, Error};
use serde::{Deserialize, Serialize};

/// Why a request failed: a status, and `{"error": "…", "field": "…"}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(deny_unknown_fields)]
#[error("{message}")]
pub struct Problem {
    /// The status of the response.
    #[serde(skip)]
    pub status: StatusCode,
    /// What is wrong, and what to do about it.
    #[serde(rename = "error")]
    pub message: String,
    /// The field of the request that is wrong, such as `products[2].quantity`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
}

impl Problem {
    /// A problem that concerns the whole request.
    pub fn new(status: StatusCode, message: impl Into<String>) -> Problem {
        Problem {
            status,
            message: message.into(),
            field: None,
        }
    }

    /// A field with a value that is not allowed.
    pub fn invalid(field: impl Into<String>, message: impl Into<String>) -> Problem {
        Problem {
            field: Some(field.into()),
            ..Problem::new(StatusCode::UNPROCESSABLE_ENTITY, message)
        }
    }

    /// A field whose value conflicts with the stored data.
    pub fn conflict(field: impl Into<String>, message: impl Into<String>) -> Problem {
        Problem {
            status: StatusCode::CONFLICT,
            ..Problem::invalid(field, message)
        }
    }

    /// Something that does not exist.
    pub fn not_found(what: &str) -> Problem {
        Problem::new(StatusCode::NOT_FOUND, format!("there is no {what}"))
    }

    /// An error of the service itself. Its cause is for the log, not for clients.
    pub fn internal(cause: &dyn Display, message: &str) -> Problem {
        tracing::error!(%cause, "{message}");
        Problem::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    /// Parses the error response of another service. Returns `None` if the body is not a `Problem`.
    ///
    /// That happens while the service has no running instance. The balancer then returns its own
    /// error, which has additional fields, or routes the request to an unrelated service that
    /// serves a shorter prefix of the path.
    pub fn reported(response: &http::Response<Bytes>) -> Option<Problem> {
        let problem: Problem = serde_json::from_slice(response.body()).ok()?;
        Some(Problem {
            status: response.status(),
            ..problem
        })
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let auth_challenge =
            (self.status == StatusCode::UNAUTHORIZED).then_some([("www-authenticate", "Bearer")]);
        // Services with pages use the extension to show the problem as a page.
        (
            self.status,
            auth_challenge,
            Extension(self.clone()),
            Json(&self),
        )
            .into_response()
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        tracing::warn!(%error, "the store failed");
        match error {
            Error::OutcomeUnknown { .. } => Problem::new(
                StatusCode::GATEWAY_TIMEOUT,
                "the store did not answer in time: the request may have taken effect, or may still do so",
            ),
            Error::NoQuorum { .. } | Error::Timeout { .. } => Problem::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "the store is not available, and nothing has changed: try again in a moment",
            ),
            Error::Rejected {
                code: Code::ResourceExhausted,
                ..
            } => Problem::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "the store is busy, and nothing has changed: try again in a moment",
            ),
            _ => Problem::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "the store rejected the request; the log of the service has the reason",
            ),
        }
    }
}

impl From<DocumentError> for Problem {
    fn from(error: DocumentError) -> Problem {
        match error {
            DocumentError::Store(error) => error.into(),
            DocumentError::Exists(_) | DocumentError::Changed(_) => {
                Problem::new(StatusCode::CONFLICT, error.to_string())
            }
            DocumentError::Json { .. } => {
                Problem::internal(&error, "a stored document cannot be read")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_ignores_responses_from_other_senders() {
        let reported = |body: &'static str| {
            let mut response = http::Response::new(Bytes::from(body));
            *response.status_mut() = StatusCode::NOT_FOUND;
            Problem::reported(&response)
        };

        let from_service = r#"{"error": "there is no such order"}"#;
        assert_eq!(
            reported(from_service),
            Some(Problem::not_found("such order"))
        );

        let from_balancer = r#"{"error": "no service has announced this path", "code": 12, "outcome": "not_executed"}"#;
        assert_eq!(reported(from_balancer), None);

        let from_another_service = "";
        assert_eq!(reported(from_another_service), None);
    }
}
