//! How long a request is retried after throttling or a transient error.
//!
//! The library retries with exponential backoff and jitter. It does that silently, and also if the
//! endpoint does not exist. So an [`Observer`] between the library and its HTTP client reports the
//! retries, and ends those that cannot help.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use http::StatusCode;
use kv_process::words::with_causes;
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
    error_codes::StatusByCode,
};

/// With the last pause, this is less than the 120 s after which a standby cancels a download that
/// makes no progress.
const RETRY_FOR: Duration = Duration::from_secs(90);
/// An endpoint that has never answered is probably wrong, so it gets only so many retries.
const UNREACHED_RETRIES: usize = 2;
/// The least time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The retry policy of a store.
#[derive(Debug, Clone)]
pub(crate) enum Retries {
    /// For about half a second. It suits callers that try again themselves, and report the error
    /// meanwhile.
    Brief,
    /// For [`RETRY_FOR`], with warnings. It suits work that would otherwise have to start over.
    Extended { warn: fn(&str), deadline: Deadline },
}

impl Retries {
    pub(crate) fn config(&self) -> RetryConfig {
        match self {
            Retries::Brief => RetryConfig {
                max_retries: 3,
                retry_timeout: Duration::from_secs(30),
                ..RetryConfig::default()
            },
            Retries::Extended { .. } => RetryConfig {
                max_retries: 100,
                retry_timeout: RETRY_FOR,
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

impl HttpConnector for Retries {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        let client = HttpClient::new(StatusByCode(client));
        let Retries::Extended { warn, deadline } = self.clone() else {
            return Ok(client);
        };
        Ok(HttpClient::new(Observer {
            client,
            warn,
            deadline,
            is_reached: AtomicBool::new(false),
            unreached_attempts: AtomicUsize::new(0),
            warned_at: Mutex::new(None),
        }))
    }
}

/// Sees each attempt at one endpoint. A service that issues credentials gets an observer of its
/// own.
#[derive(Debug)]
struct Observer {
    client: HttpClient,
    warn: fn(&str),
    deadline: Deadline,
    /// Whether the endpoint has ever answered.
    is_reached: AtomicBool,
    unreached_attempts: AtomicUsize,
    warned_at: Mutex<Option<Instant>>,
}

#[async_trait::async_trait]
impl HttpService for Observer {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        match self.client.execute(request).await {
            Ok(response) => self.observe_response(response).await,
            Err(error) => Err(self.observe_error(error)),
        }
    }
}

impl Observer {
    async fn observe_response(&self, response: HttpResponse) -> Result<HttpResponse, HttpError> {
        let status = response.status();
        // A proxy sends these if it cannot reach the endpoint.
        if !matches!(
            status,
            StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT
        ) {
            self.is_reached.store(true, Ordering::Relaxed);
        }
        let is_permanent = if is_transient_status(status) {
            !self.may_retry(&format!("the object store answers {status}"))
        } else {
            // The library would retry any 5xx.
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
        Err(permanent(text))
    }

    fn observe_error(&self, error: HttpError) -> HttpError {
        use HttpErrorKind::{Connect, Interrupted, Request, Timeout};
        if !matches!(error.kind(), Connect | Interrupted | Request | Timeout) {
            return error;
        }
        // The library adds this prefix again.
        let cause = with_causes(&error)
            .trim_start_matches("HTTP error: ")
            .to_owned();
        let lost = format!("{CONNECTION_LOST}: {cause}");
        if self.may_retry(&lost) {
            HttpError::new(error.kind(), Described(lost))
        } else {
            permanent(cause)
        }
    }

    /// Notes a failed attempt, and returns whether another one may help.
    fn may_retry(&self, failure: &str) -> bool {
        if !self.is_reached.load(Ordering::Relaxed) {
            return self.unreached_attempts.fetch_add(1, Ordering::Relaxed) < UNREACHED_RETRIES;
        }
        self.deadline.extend();
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            (self.warn)(&format!(
                "{failure}; retrying for up to {} s",
                RETRY_FOR.as_secs()
            ));
        }
        true
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Described(String);

/// An error of a kind that the library does not retry.
fn permanent(text: String) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, Described(text))
}
