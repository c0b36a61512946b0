//! The client with which pages call the other services, through the balancer.
//!
//! A `Problem` is an error response: an HTTP status and a message.

use std::time::Duration;

use example_service::{Http, Problem};
use http::header::AUTHORIZATION;
use http::{HeaderValue, Method, StatusCode};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep, timeout_at};

/// A little longer than the balancer waits for a service, so that its more precise error arrives
/// first.
const CALL_TIMEOUT: Duration = Duration::from_secs(12);
/// Pause before a request is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long the balancer waits for a page. It exceeds `CALL_TIMEOUT`, so that the page can say
/// which service does not respond.
pub(crate) const PAGE_TIMEOUT: Duration = Duration::from_secs(15);

/// Flags of services that call others.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Args {
    /// The balancer, through which this service calls the others
    #[arg(
        long,
        env = "BALANCER",
        value_name = "URL",
        default_value = "http://127.0.0.1:8080"
    )]
    pub(crate) balancer: String,
}

/// A client of the shop's other services.
#[derive(Clone, Debug)]
pub(crate) struct Backend(Http);

/// A call to a service.
#[derive(Debug)]
pub(crate) struct CallOptions<'a> {
    /// Names the feature in error messages, such as "Ordering" in "Ordering is not available".
    pub(crate) purpose: &'a str,
    /// The access token.
    pub(crate) token: Option<&'a str>,
    /// If set, the call is safe to repeat, and is retried until its outcome is known or
    /// `CALL_TIMEOUT` has passed.
    pub(crate) idempotency_key: Option<&'a str>,
}

impl Backend {
    /// The services behind a balancer.
    pub(crate) fn new(args: &Args) -> Backend {
        Backend(Http::new(&args.balancer, CALL_TIMEOUT))
    }

    /// Sends a GET request.
    pub(crate) async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        call: CallOptions<'_>,
    ) -> Result<T, Problem> {
        self.send(Method::GET, path, &[], &call).await
    }

    /// Sends a POST request with a JSON body.
    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &(impl Serialize + Sync),
        call: CallOptions<'_>,
    ) -> Result<T, Problem> {
        let body = serde_json::to_vec(body).map_err(|error| outcome_unknown(&call, &error))?;
        let can_retry = call.idempotency_key.is_some();
        let deadline = Instant::now() + CALL_TIMEOUT;

        let first_error = match self.send(Method::POST, path, &body, &call).await {
            Err(problem) if can_retry && problem.status == StatusCode::GATEWAY_TIMEOUT => problem,
            result => return result,
        };

        let retries = async {
            loop {
                sleep(RETRY_INTERVAL).await;
                match self.send(Method::POST, path, &body, &call).await {
                    // The first attempt may still have worked, so keep asking.
                    Err(problem) if problem.status.is_server_error() => {}
                    result => return result,
                }
            }
        };
        timeout_at(deadline, retries)
            .await
            .unwrap_or(Err(first_error))
    }

    async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: &[u8],
        call: &CallOptions<'_>,
    ) -> Result<T, Problem> {
        let mut request = self.0.request(method, path);
        if let Some(token) = call.token {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        if let Some(key) = call.idempotency_key {
            // Only orders have idempotency keys, and the key is the ID of the order.
            let key = HeaderValue::from_str(key);
            let key =
                key.map_err(|_| Problem::invalid("order_id", "this is not the ID of an order"))?;
            request = request.header("idempotency-key", key);
        }

        let response = self.0.send(request, body.to_vec()).await;
        let response = response.map_err(|error| outcome_unknown(call, &error))?;
        match response.status() {
            StatusCode::NO_CONTENT => parse(b"null", call),
            status if status.is_success() => parse(response.body(), call),
            StatusCode::SERVICE_UNAVAILABLE => Err(not_available(call)),
            StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT => {
                Err(outcome_unknown(call, &response.status()))
            }
            // `reported` parses the body, and returns `None` unless it is a service's error.
            status => Err(match Problem::reported(&response) {
                // During an update, the instance may be of a release that lacks the path.
                Some(problem) if problem == Problem::not_found("such path") => not_available(call),
                Some(problem) => problem,
                // The service has no instance, so the response is from the balancer, or from
                // another service that does not know the path.
                None if [StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED]
                    .contains(&status) =>
                {
                    not_available(call)
                }
                None => outcome_unknown(call, &status),
            }),
        }
    }
}

fn parse<T: DeserializeOwned>(json: &[u8], call: &CallOptions<'_>) -> Result<T, Problem> {
    serde_json::from_slice(json).map_err(|error| outcome_unknown(call, &error))
}

/// The error for a request that the service has not executed.
fn not_available(call: &CallOptions<'_>) -> Problem {
    let message = format!(
        "{} is not available at the moment. Nothing has changed: try again soon.",
        call.purpose
    );
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, message)
}

/// The error for a request that the service may or may not have executed.
fn outcome_unknown(call: &CallOptions<'_>, error: &dyn std::fmt::Display) -> Problem {
    tracing::warn!(purpose = call.purpose, %error, "no answer");
    let advice = match call.idempotency_key {
        Some(_) => "You can safely try again: you will not be charged twice.",
        None => "It may have worked, or may still take effect.",
    };
    let message = format!("{} did not answer in time. {advice}", call.purpose);
    Problem::new(StatusCode::GATEWAY_TIMEOUT, message)
}
