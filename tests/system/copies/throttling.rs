//! Commands retry what an object store throttles. The leader's uploads report it instead.
//!
//! A site is a test cluster. The archive holds its backups and changes in the object store.

use std::sync::Arc;

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::{Request, State},
    response::{IntoResponse, Response},
};
use http::{Method, StatusCode};
use parking_lot::Mutex;
use quorate_harness::http_client;
use tokio::net::TcpListener;

use super::TestEnvironment;

const NODE_COUNT: usize = 1;
/// How many times the leader tries a request to the object store. Commands try more often.
const LEADER_ATTEMPTS: usize = 4;
const ANY_URL: &str = "";
const ALL_REQUESTS: usize = usize::MAX;
const SLOW_DOWN_BODY: &str =
    "<Error><Code>SlowDown</Code><Message>Reduce your request rate.</Message></Error>";
const REQUEST_TIMEOUT_BODY: &str =
    "<Error><Code>RequestTimeout</Code><Message>Idle.</Message></Error>";

/// Rejects the next `remaining` requests that have this `method` and whose URL contains `url_part`.
#[derive(Default)]
struct Fault {
    method: Method,
    url_part: &'static str,
    status: StatusCode,
    remaining: usize,
}

/// A proxy in front of MinIO.
#[derive(Clone)]
struct Proxy {
    upstream: String,
    client: reqwest::Client,
    fault: Arc<Mutex<Fault>>,
    /// The environment variables with which a program uses the proxy instead of MinIO.
    variables: Vec<(String, String)>,
}

impl Proxy {
    async fn start(env: &TestEnvironment) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());

        let mut variables = env.s3_variables();
        let mut upstream = String::new();
        for (_, value) in variables
            .iter_mut()
            .filter(|(name, _)| name.starts_with("AWS_ENDPOINT_URL"))
        {
            upstream = std::mem::replace(value, endpoint.clone());
        }

        let proxy = Proxy {
            upstream,
            client: http_client(),
            fault: Arc::default(),
            variables,
        };
        let router = Router::new().fallback(forward).with_state(proxy.clone());
        tokio::spawn(axum::serve(listener, router).into_future());
        proxy
    }

    fn reject(&self, method: Method, url_part: &'static str, status: StatusCode, count: usize) {
        *self.fault.lock() = Fault {
            method,
            url_part,
            status,
            remaining: count,
        };
    }

    /// Throttles so many requests that only a client with more attempts than a leader succeeds.
    fn throttle(&self, method: Method, url_part: &'static str) {
        self.reject(
            method,
            url_part,
            StatusCode::SERVICE_UNAVAILABLE,
            LEADER_ATTEMPTS,
        );
    }

    /// Runs a command that must succeed after all of the rejections, and returns its stderr.
    fn run_despite_fault(&self, env: &TestEnvironment, line: &str) -> String {
        let output = env.run_with_variables(line, self.variables.clone());
        assert!(output.status.success(), "{line}: {output:?}");
        assert_eq!(self.fault.lock().remaining, 0, "{line}");
        output.stderr_text()
    }

    /// Returns the status with which to reject a request, or `None` to forward it.
    fn take_rejection(&self, request: &Request) -> Option<StatusCode> {
        let mut fault = self.fault.lock();
        if request.method() != fault.method || !request.uri().to_string().contains(fault.url_part) {
            return None;
        }
        fault.remaining = fault.remaining.checked_sub(1)?;
        Some(fault.status)
    }
}

async fn forward(State(proxy): State<Proxy>, request: Request) -> Response {
    let rejection = proxy.take_rejection(&request);
    let (head, body) = request.into_parts();
    let body = to_bytes(body, usize::MAX).await.unwrap();

    match rejection {
        Some(status @ StatusCode::SERVICE_UNAVAILABLE) => {
            return (status, SLOW_DOWN_BODY).into_response();
        }
        // S3 reports an idle upload with status 400. Only the body shows that a retry can help.
        Some(status @ StatusCode::BAD_REQUEST) if head.method == Method::PUT => {
            return (status, REQUEST_TIMEOUT_BODY).into_response();
        }
        Some(status) => return status.into_response(),
        None => {}
    }

    let upstream_request = proxy
        .client
        .request(head.method, format!("{}{}", proxy.upstream, head.uri));
    let response = upstream_request
        .headers(head.headers)
        .body(body)
        .send()
        .await
        .unwrap();

    let status = response.status();
    let mut headers = response.headers().clone();
    headers.remove(http::header::TRANSFER_ENCODING);
    (status, headers, Body::from(response.bytes().await.unwrap())).into_response()
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_retry_throttling_but_not_configuration_errors() {
    let Some(env) = TestEnvironment::with_s3().await else {
        return;
    };

    let url = env.url("archive");
    let proxy = Proxy::start(&env).await;
    let mut site = env.prepare_site("n", NODE_COUNT);
    site.start(&format!("--archive={url}")).await;
    site.wait_until_archived(site.write_keys("a", 1).await)
        .await;

    proxy.throttle(Method::GET, ".db");
    let stderr = proxy.run_despite_fault(
        &env,
        &format!("snapshot restore {url} --data-dir {}", env.path("new")),
    );
    assert!(
        stderr.contains("answers 503 Service Unavailable; retrying"),
        "{stderr}"
    );

    // This request completes the upload.
    proxy.throttle(Method::POST, "uploadId");
    proxy.run_despite_fault(
        &env,
        &site.with_endpoints(&format!("snapshot save {}", env.url("one.db"))),
    );

    // An upload that S3 reports as idle is retried.
    let rejection_count = 1;
    proxy.reject(
        Method::PUT,
        ANY_URL,
        StatusCode::BAD_REQUEST,
        rejection_count,
    );
    proxy.run_despite_fault(
        &env,
        &site.with_endpoints(&format!("snapshot save {}", env.url("two.db"))),
    );

    // These statuses suggest a configuration error, so the command soon gives up.
    let list = format!("archive list {url}");
    for (status, attempts) in [
        (StatusCode::BAD_REQUEST, 1),
        (StatusCode::FORBIDDEN, 1),
        (StatusCode::NOT_IMPLEMENTED, 1),
        // This may come from a proxy that never reaches the endpoint, so it gets only a few
        // attempts.
        (StatusCode::BAD_GATEWAY, 3),
    ] {
        proxy.reject(Method::GET, ANY_URL, status, ALL_REQUESTS);
        let stderr = env
            .run_with_variables(&list, proxy.variables.clone())
            .stderr_text();
        assert!(
            stderr.contains(&status.to_string()) && stderr.contains("check the URL"),
            "{stderr}"
        );
        assert_eq!(
            ALL_REQUESTS - proxy.fault.lock().remaining,
            attempts,
            "{status}"
        );
    }

    // A refused connection also suggests a configuration error.
    let closed_endpoint = format!(
        "http://127.0.0.1:{}",
        kv_process::ports::reserve(1).unwrap()
    );
    let mut variables = env.s3_variables();
    variables.push(("AWS_ENDPOINT_URL_S3".to_owned(), closed_endpoint.clone()));
    variables.push(("AWS_ENDPOINT_URL".to_owned(), closed_endpoint));
    let stderr = env.run_with_variables(&list, variables).stderr_text();
    assert!(
        stderr.contains("check the URL") && !stderr.contains("retrying"),
        "{stderr}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_reports_throttling() {
    let Some(env) = TestEnvironment::with_s3().await else {
        return;
    };

    let url = env.url("archive");
    let proxy = Proxy::start(&env).await;
    let mut site = env.prepare_site_with_variables("n", NODE_COUNT, proxy.variables.clone());

    // This request begins the upload of a full backup.
    proxy.reject(
        Method::POST,
        "uploads",
        StatusCode::SERVICE_UNAVAILABLE,
        ALL_REQUESTS,
    );
    site.start(&format!("--archive={url}")).await;

    site.wait_for_status("the throttling", |status| {
        let error = status
            .archive
            .as_ref()
            .and_then(|archive| archive.error.as_ref());
        error.is_some_and(|error| error.contains("overloaded or unavailable: it answers SlowDown"))
    })
    .await;
}
