//! All errors of requests. [`Problem::status_and_code`] assigns their statuses, for the pages as
//! well as for the JSON API.

use crate::body::BodyError;
use crate::cursor::BadCursor;
use crate::registry::StoreError;
use crate::submission::Submission;
use crate::urls::FormError;
use http::StatusCode;
use kv_names::{Entry, Name, NameError};

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Problem {
    /// The text is not a valid name.
    #[error("{reason}")]
    InvalidName {
        /// What was typed.
        input: String,
        /// The rule that it violates.
        reason: NameError,
    },
    /// The name is already registered.
    #[error("the name is taken")]
    Taken {
        /// The requested name.
        name: Name,
        /// The existing entry.
        existing: Box<Entry>,
    },
    /// An operator has blocked the name.
    #[error("this name cannot be registered")]
    Blocked {
        /// The requested name.
        name: Name,
    },
    /// The number of names has reached its limit.
    #[error("registration is closed, because the list is full")]
    Closed {
        /// The requested name.
        name: Name,
        /// Says whether an earlier attempt may still store the name.
        submission: Submission,
    },
    /// The name is not registered.
    #[error("this name is not registered")]
    NotRegistered,
    /// The store did not answer, or returned an error.
    #[error("{}", store_error_message(.error))]
    Store {
        /// The name and its submission, which holds the idempotency key for another attempt. `None`
        /// if the request was a read.
        registration: Option<Box<(Name, Submission)>>,
        /// The error.
        error: StoreError,
    },
    /// The body was rejected.
    #[error(transparent)]
    Body(#[from] BodyError),
    /// The body is not JSON.
    #[error("the body is not JSON: {0}")]
    BadJson(String),
    /// The body is JSON, but not what is expected here.
    #[error("{0}")]
    BadFields(String),
    /// The form is invalid.
    #[error("the form cannot be read: {0}")]
    BadForm(FormError),
    /// The query part of the URL is invalid.
    #[error("the query cannot be read: {0}")]
    BadQuery(FormError),
    /// The path contains bytes that are not UTF-8.
    #[error("the name in the path is not UTF-8")]
    BadPath,
    /// `limit` is not a number in the allowed range.
    #[error("limit must be a number from 1 to {max}")]
    BadLimit {
        /// The highest value allowed.
        max: usize,
    },
    /// `cursor` does not come from this app.
    #[error(transparent)]
    BadCursor(#[from] BadCursor),
    /// A browser sent the request for a page of another site.
    #[error(
        "this request was sent by a page of another site, or a proxy has changed its Host header, which must keep its port"
    )]
    CrossSite,
    /// There is nothing at this path.
    #[error("there is nothing at this address")]
    NoSuchPage,
    /// The path exists, but does not support the method.
    #[error("this address does not support this method; see the Allow header")]
    MethodNotAllowed,
    /// Too many requests are being served.
    #[error("there are too many requests; try again in a moment")]
    Busy,
}

impl Problem {
    /// A failure of the store while registering `name`. After an unknown outcome, the submission
    /// tells later attempts that the name may be stored.
    pub(crate) fn registration_failed(
        name: Name,
        mut submission: Submission,
        error: StoreError,
    ) -> Problem {
        submission.may_be_stored |= matches!(error, StoreError::OutcomeUnknown(_));
        Problem::Store {
            registration: Some(Box::new((name, submission))),
            error,
        }
    }

    /// A failure of the store while reading.
    pub(crate) fn read_failed(error: StoreError) -> Problem {
        Problem::Store {
            registration: None,
            error,
        }
    }

    /// The HTTP status, and the code for the `error` field of the JSON API.
    pub(crate) fn status_and_code(&self) -> (StatusCode, &'static str) {
        match self {
            Problem::BadJson(_) => (StatusCode::BAD_REQUEST, "bad_json"),
            Problem::BadFields(_) => (StatusCode::BAD_REQUEST, "bad_fields"),
            Problem::BadForm(_) => (StatusCode::BAD_REQUEST, "bad_form"),
            Problem::BadQuery(_) => (StatusCode::BAD_REQUEST, "bad_query"),
            Problem::BadPath => (StatusCode::BAD_REQUEST, "bad_path"),
            Problem::BadLimit { .. } => (StatusCode::BAD_REQUEST, "bad_limit"),
            Problem::BadCursor(_) => (StatusCode::BAD_REQUEST, "bad_cursor"),
            Problem::Body(BodyError::Broken) => (StatusCode::BAD_REQUEST, "body_broken"),
            Problem::CrossSite => (StatusCode::FORBIDDEN, "cross_site"),
            Problem::Blocked { .. } => (StatusCode::FORBIDDEN, "blocked"),
            Problem::Closed { .. } => (StatusCode::FORBIDDEN, "closed"),
            Problem::NotRegistered => (StatusCode::NOT_FOUND, "not_registered"),
            Problem::NoSuchPage => (StatusCode::NOT_FOUND, "no_such_page"),
            Problem::MethodNotAllowed => (StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed"),
            Problem::Body(BodyError::TooSlow) => (StatusCode::REQUEST_TIMEOUT, "body_too_slow"),
            Problem::Taken { .. } => (StatusCode::CONFLICT, "taken"),
            Problem::Body(BodyError::TooLarge) => (StatusCode::PAYLOAD_TOO_LARGE, "body_too_large"),
            Problem::Body(BodyError::WrongType { .. }) => {
                (StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported_media_type")
            }
            Problem::InvalidName { .. } => (StatusCode::UNPROCESSABLE_ENTITY, "invalid_name"),
            Problem::Store {
                error: StoreError::Corrupt(_),
                ..
            } => (StatusCode::INTERNAL_SERVER_ERROR, "corrupt_entry"),
            Problem::Busy => (StatusCode::SERVICE_UNAVAILABLE, "busy"),
            Problem::Store {
                error: StoreError::NoQuorum(_),
                ..
            } => (StatusCode::SERVICE_UNAVAILABLE, "no_quorum"),
            Problem::Store {
                error: StoreError::Refused(_) | StoreError::Exhausted(_),
                ..
            } => (StatusCode::SERVICE_UNAVAILABLE, "store_refused"),
            Problem::Store {
                error: StoreError::Timeout(_),
                ..
            } => (StatusCode::GATEWAY_TIMEOUT, "timeout"),
            Problem::Store {
                error: StoreError::OutcomeUnknown(_),
                ..
            } => (StatusCode::GATEWAY_TIMEOUT, "outcome_unknown"),
        }
    }

    /// The text for the client. The store's own messages can name keys, users and an operator's
    /// commands, so a public site only logs them.
    pub(crate) fn message(&self, is_public: bool) -> String {
        match self {
            Problem::Store {
                error: StoreError::Refused(reason) | StoreError::Exhausted(reason),
                ..
            } if is_public => {
                tracing::warn!(reason, "the store rejected a request");
                "the store rejected the request; nothing was stored".to_owned()
            }
            _ => self.to_string(),
        }
    }

    /// Seconds to wait before a retry, for the `Retry-After` header.
    pub(crate) fn retry_after_s(&self) -> Option<u32> {
        let (status, _) = self.status_and_code();
        (status == StatusCode::SERVICE_UNAVAILABLE).then_some(1)
    }
}

fn store_error_message(error: &StoreError) -> String {
    match error {
        StoreError::NoQuorum(_) => {
            "the store has no majority right now; nothing was stored; try again".to_owned()
        }
        StoreError::Refused(reason) | StoreError::Exhausted(reason) => {
            format!("the store rejected the request ({reason}); nothing was stored")
        }
        StoreError::Timeout(_) => {
            "the store did not answer in time; nothing was changed; try again".to_owned()
        }
        StoreError::OutcomeUnknown(_) => {
            "the store did not answer in time; the name may have been stored, or may still be; send it again, which never registers it twice".to_owned()
        }
        StoreError::Corrupt(_) => {
            "the store contains an entry that this app did not write".to_owned()
        }
    }
}
