//! Commands retry what an object store throttles. The leader's uploads report it instead.

use std::sync::Arc;

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::{Request, State},
    response::{IntoResponse, Response},
};
use http::{Method, StatusCode};
use parking_lot::Mutex;
use tokio::net::TcpListener;

use super::World;

/// The number of attempts that a request gets with the brief retries of a leader.
const BRIEF_ATTEMPTS: usize = 4;
const SLOW_DOWN: &str =
    "<Error><Code>SlowDown</Code><Message>Reduce your request rate.</Message></Error>";
const REQUEST_TIMEOUT: &str = "<Error><Code>RequestTimeout</Code><Message>Idle.</Message></Error>";

/// Rejects the next requests with a method and with a text in their URL.
#[derive(Default)]
struct Fault {
    method: Method,
    text: &'static str,
    status: StatusCode,
    left: usize,
}

/// A proxy in front of MinIO.
#[derive(Clone)]
struct Proxy {
    upstream: String,
    client: reqwest::Client,
    fault: Arc<Mutex<Fault>>,
    variables: Vec<(String, String)>,
}

impl Proxy {
    async fn start(world: &World) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let mut variables = world.variables();
        let mut upstream = String::new();
        for (_, value) in variables
            .iter_mut()
            .filter(|(name, _)| name.starts_with("AWS_ENDPOINT_URL"))
        {
            upstream = std::mem::replace(value, endpoint.clone());
        }
        let proxy = Proxy {
            upstream,
            client: reqwest::Client::builder().no_proxy().build().unwrap(),
            fault: Arc::default(),
            variables,
        };
        let router = Router::new().fallback(forward).with_state(proxy.clone());
        tokio::spawn(axum::serve(listener, router).into_future());
        proxy
    }

    fn reject(&self, method: Method, text: &'static str, status: StatusCode, count: usize) {
        *self.fault.lock() = Fault {
            method,
            text,
            status,
            left: count,
        };
    }

    fn throttle(&self, method: Method, text: &'static str) {
        self.reject(
            method,
            text,
            StatusCode::SERVICE_UNAVAILABLE,
            BRIEF_ATTEMPTS,
        );
    }

    /// Runs a command that must outlast the fault, and returns its standard error.
    fn outlasts(&self, world: &World, line: &str) -> String {
        let output = world.output_with(line, self.variables.clone());
        assert!(output.status.success(), "{line}: {output:?}");
        assert_eq!(self.fault.lock().left, 0, "{line}");
        output.stderr_text()
    }

    fn rejection(&self, request: &Request) -> Option<StatusCode> {
        let mut fault = self.fault.lock();
        if request.method() != fault.method || !request.uri().to_string().contains(fault.text) {
            return None;
        }
        fault.left = fault.left.checked_sub(1)?;
        Some(fault.status)
    }
}

async fn forward(State(proxy): State<Proxy>, request: Request) -> Response {
    let rejection = proxy.rejection(&request);
    let (head, body) = request.into_parts();
    let body = to_bytes(body, usize::MAX).await.unwrap();
    match rejection {
        Some(status @ StatusCode::SERVICE_UNAVAILABLE) => {
            return (status, SLOW_DOWN).into_response();
        }
        Some(status @ StatusCode::BAD_REQUEST) if head.method == Method::PUT => {
            return (status, REQUEST_TIMEOUT).into_response();
        }
        Some(status) => return status.into_response(),
        None => {}
    }
    let sent = proxy
        .client
        .request(head.method, format!("{}{}", proxy.upstream, head.uri));
    let answer = sent.headers(head.headers).body(body).send().await.unwrap();
    let status = answer.status();
    let mut headers = answer.headers().clone();
    headers.remove(http::header::TRANSFER_ENCODING);
    (status, headers, Body::from(answer.bytes().await.unwrap())).into_response()
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_outlast_throttling_but_not_wrong_settings() {
    let Some(world) = World::with_s3().await else {
        return;
    };
    let url = world.url("archive");
    let proxy = Proxy::start(&world).await;
    let mut site = world.site("n", 1);
    site.start(&format!("--archive={url}")).await;
    site.has_archived(site.write("a", 1).await).await;

    proxy.throttle(Method::GET, ".db");
    let said = proxy.outlasts(
        &world,
        &format!("snapshot restore {url} --data-dir {}", world.path("new")),
    );
    assert!(
        said.contains("answers 503 Service Unavailable; retrying"),
        "{said}"
    );
    // This request completes the upload.
    proxy.throttle(Method::POST, "uploadId");
    proxy.outlasts(
        &world,
        &site.line(&format!("snapshot save {}", world.url("one.db"))),
    );
    proxy.reject(Method::PUT, "", StatusCode::BAD_REQUEST, 1);
    proxy.outlasts(
        &world,
        &site.line(&format!("snapshot save {}", world.url("two.db"))),
    );

    let list = format!("archive list {url}");
    for (status, attempts) in [
        (StatusCode::BAD_REQUEST, 1),
        (StatusCode::FORBIDDEN, 1),
        (StatusCode::NOT_IMPLEMENTED, 1),
        // A proxy that has never reached the endpoint.
        (StatusCode::BAD_GATEWAY, 3),
    ] {
        proxy.reject(Method::GET, "", status, usize::MAX);
        let said = world
            .output_with(&list, proxy.variables.clone())
            .stderr_text();
        assert!(
            said.contains(&status.to_string()) && said.contains("check the URL"),
            "{said}"
        );
        assert_eq!(usize::MAX - proxy.fault.lock().left, attempts, "{status}");
    }
    let closed = format!(
        "http://127.0.0.1:{}",
        kv_process::ports::reserve(1).unwrap()
    );
    let mut variables = world.variables();
    variables.push(("AWS_ENDPOINT_URL_S3".to_owned(), closed.clone()));
    variables.push(("AWS_ENDPOINT_URL".to_owned(), closed));
    let said = world.output_with(&list, variables).stderr_text();
    assert!(
        said.contains("check the URL") && !said.contains("retrying"),
        "{said}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_reports_throttling() {
    let Some(world) = World::with_s3().await else {
        return;
    };
    let url = world.url("archive");
    let proxy = Proxy::start(&world).await;
    let mut site = world.site_with("n", 1, proxy.variables.clone());
    // This request begins the upload of a full backup.
    proxy.reject(
        Method::POST,
        "uploads",
        StatusCode::SERVICE_UNAVAILABLE,
        usize::MAX,
    );
    site.start(&format!("--archive={url}")).await;
    site.reports("the throttling", |copies| {
        let error = copies
            .archive
            .as_ref()
            .and_then(|archive| archive.error.as_ref());
        error.is_some_and(|error| error.contains("overloaded or unavailable: it answers SlowDown"))
    })
    .await;
}
