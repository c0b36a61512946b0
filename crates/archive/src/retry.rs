//! How long a request is retried after throttling or a transient error.
//!
//! The `object_store` library retries with exponential backoff and jitter. It does that silently,
//! even if the endpoint does not exist. So a [`RetryObserver`] between the library and its HTTP
//! client reports the retries, and ends those that cannot help.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use http::StatusCode;
use kv_process::words::format_with_causes;
use object_store::{
    BackoffConfig, ClientOptions, RetryConfig,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
        HttpService, ReqwestConnector,
    },
};
use parking_lot::Mutex;

use crate::{
    deadline::Deadline,
    error::{CONNECTION_LOST, is_transient_status},
    error_codes::StatusCorrectingClient,
};

/// Even with a final backoff, this is less than the 120 s after which a standby cancels a download
/// that makes no progress.
const EXTENDED_RETRY_TIMEOUT: Duration = Duration::from_secs(90);
/// An endpoint that has never answered is probably wrong, so it gets only so many retries.
const UNREACHABLE_RETRIES_MAX: usize = 2;
/// The least time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The retry policy of a store.
#[derive(Debug, Clone)]
pub(crate) enum RetryPolicy {
    /// For about half a second. It suits callers that try again themselves, and report the error
    /// meanwhile.
    Brief,
    /// For [`EXTENDED_RETRY_TIMEOUT`], with warnings. It suits work that would otherwise have to
    /// start over.
    Extended { warn: fn(&str), deadline: Deadline },
}

impl RetryPolicy {
    pub(crate) fn config(&self) -> RetryConfig {
        match self {
            RetryPolicy::Brief => RetryConfig {
                max_retries: 3,
                retry_timeout: Duration::from_secs(30),
                ..RetryConfig::default()
            },
            RetryPolicy::Extended { .. } => RetryConfig {
                max_retries: 100,
                retry_timeout: EXTENDED_RETRY_TIMEOUT,
                backoff: BackoffConfig {
                    init_backoff: Duration::from_millis(200),
                    max_backoff: Duration::from_secs(15),
                    // A pause is random, up to this multiple of the previous one. With the default
                    // of 2, pauses hardly grow.
                    base: 4.0,
                },
            },
        }
    }
}

impl HttpConnector for RetryPolicy {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        // S3 sends some transient errors with the status 400. This wrapper replaces that status, so
        // that they are retried.
        let client = HttpClient::new(StatusCorrectingClient(client));
        let RetryPolicy::Extended { warn, deadline } = self.clone() else {
            return Ok(client);
        };

        Ok(HttpClient::new(RetryObserver {
            client,
            warn,
            deadline,
            has_responded: AtomicBool::new(false),
            unanswered_attempts: AtomicUsize::new(0),
            warned_at: Mutex::new(None),
        }))
    }
}

/// Wraps the HTTP client of one endpoint, and inspects the result of each attempt. A service that
/// issues credentials gets a separate observer.
#[derive(Debug)]
struct RetryObserver {
    client: HttpClient,
    warn: fn(&str),
    deadline: Deadline,
    /// Whether the endpoint has ever answered.
    has_responded: AtomicBool,
    unanswered_attempts: AtomicUsize,
    warned_at: Mutex<Option<Instant>>,
}

#[async_trait::async_trait]
impl HttpService for RetryObserver {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        match self.client.execute(request).await {
            Ok(response) => self.classify_response(response).await,
            Err(error) => Err(self.classify_error(error)),
        }
    }
}

impl RetryObserver {
    /// Passes the response on, or turns it into a permanent error if a retry cannot help.
    async fn classify_response(&self, response: HttpResponse) -> Result<HttpResponse, HttpError> {
        let status = response.status();
        // A proxy sends these if it cannot reach the endpoint.
        if !matches!(
            status,
            StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT
        ) {
            self.has_responded.store(true, Ordering::Relaxed);
        }

        let is_permanent = if is_transient_status(status) {
            let may_retry = self.record_failure(&format!("the object store answers {status}"));
            !may_retry
        } else {
            // The library would retry any 5xx, even one that is not transient.
            status.is_server_error()
        };
        if !is_permanent {
            return Ok(response);
        }

        let body = response.into_body().bytes().await.unwrap_or_default();
        let text = format!(
            "the server answers {status}: {}",
            String::from_utf8_lossy(&body)
        );
        Err(permanent_error(text))
    }

    /// Makes a connection error permanent if a retry cannot help.
    fn classify_error(&self, error: HttpError) -> HttpError {
        use HttpErrorKind::{Connect, Interrupted, Request, Timeout};
        if !matches!(error.kind(), Connect | Interrupted | Request | Timeout) {
            return error;
        }

        // The library adds this prefix again.
        let cause = format_with_causes(&error)
            .trim_start_matches("HTTP error: ")
            .to_owned();
        let message = format!("{CONNECTION_LOST}: {cause}");

        let may_retry = self.record_failure(&message);
        if may_retry {
            HttpError::new(error.kind(), ErrorMessage(message))
        } else {
            permanent_error(cause)
        }
    }

    /// Records a failed attempt, and returns whether another one may help.
    fn record_failure(&self, failure: &str) -> bool {
        if !self.has_responded.load(Ordering::Relaxed) {
            let earlier_attempts = self.unanswered_attempts.fetch_add(1, Ordering::Relaxed);
            return earlier_attempts < UNREACHABLE_RETRIES_MAX;
        }

        // Gives the requests in progress more time before they count as stalled.
        self.deadline.extend();
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            (self.warn)(&format!(
                "{failure}; retrying for up to {} s",
                EXTENDED_RETRY_TIMEOUT.as_secs()
            ));
        }
        true
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ErrorMessage(String);

/// An error of a kind that the library does not retry.
fn permanent_error(text: String) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, ErrorMessage(text))
}
