//! Shared by the HTTP tests: a scripted store, a manual clock, and a running app.

#![allow(unreachable_pub, reason = "a test program exports nothing")]

pub mod store;

use jiff::{SignedDuration, Timestamp};
use kv_client::{Client, Config};
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde_json::Value;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use store::FakeStore;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use webapp::App;
use webapp::Clock;
use webapp::Registry;
use webapp::Server;

/// The timeout for calls to the store, the same as in `quorate web`.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Awaits a request. Whenever a call hangs in the store or finds no leader there, advances
/// tokio's clock so that the call times out at once.
pub async fn fast_forward_timeouts<T>(store: &FakeStore, request: impl Future<Output = T>) -> T {
    let mut stalls = store.subscribe_to_stalls();
    let mut request = Box::pin(request);
    loop {
        tokio::select! {
            output = &mut request => return output,
            _ = stalls.changed() => {
                tokio::time::pause();
                tokio::time::advance(CALL_TIMEOUT).await;
                tokio::time::resume();
            }
        }
    }
}

/// A clock that tests set manually. It holds the Unix time in milliseconds.
pub struct ManualClock(AtomicI64);

impl ManualClock {
    pub fn advance(&self, delta: SignedDuration) {
        self.0.fetch_add(delta.as_millis() as i64, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_millisecond(self.0.load(Ordering::SeqCst)).expect("a time in range")
    }
}

/// A running web app.
pub struct TestApp {
    pub address: SocketAddr,
    pub clock: Arc<ManualClock>,
    pub http: reqwest::Client,
    stop_tx: Option<oneshot::Sender<()>>,
    server_task: Option<JoinHandle<()>>,
}

impl TestApp {
    pub async fn start(store: &FakeStore, host: &str) -> TestApp {
        let requests_max = None;
        TestApp::start_with_endpoint(&store.endpoint(), host, requests_max).await
    }

    /// `requests_max` limits the concurrent requests; `None` keeps the app's default.
    pub async fn start_with_endpoint(
        endpoint: &str,
        host: &str,
        requests_max: Option<usize>,
    ) -> TestApp {
        let config = Config {
            request_timeout: CALL_TIMEOUT,
            ..Config::new([endpoint])
        };
        let client = Client::new(config).expect("an endpoint");

        // 2026-11-20T10:00:00.000Z
        let clock = Arc::new(ManualClock(AtomicI64::new(1_795_168_800_000)));
        let name_feed = Arc::default();
        let mut app = App::new(
            Registry::new(client),
            name_feed,
            clock.clone(),
            host.to_owned(),
        )
        // Without a host, the link leads to the host that the browser visits.
        .with_console(Some("http://:2379/console/".to_owned()));
        if let Some(requests) = requests_max {
            app = app.with_requests_max(requests);
        }

        let server = Server::bind("127.0.0.1:0").await.expect("a free port");
        let address = server.local_addr().expect("an address");
        let (stop_tx, stop_rx) = oneshot::channel();
        let server_task = tokio::spawn(server.serve(app.router(), async {
            let _ = stop_rx.await;
        }));

        let http = reqwest::Client::builder()
            .redirect(reqwest::redirect::Policy::none())
            .build()
            .expect("a client");
        TestApp {
            address,
            clock,
            http,
            stop_tx: Some(stop_tx),
            server_task: Some(server_task),
        }
    }

    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.http
            .request(method, format!("http://{}{path}", self.address))
    }

    pub async fn get(&self, path: &str) -> Response {
        self.request(Method::GET, path)
            .send()
            .await
            .expect("an answer")
    }

    /// Status and text of a page.
    pub async fn get_page(&self, path: &str) -> (u16, String) {
        read_text(self.get(path).await).await
    }

    /// Status and JSON of an API response.
    pub async fn get_json(&self, path: &str) -> (u16, Value) {
        read_json(self.get(path).await).await
    }

    /// Sends the page's form.
    pub async fn submit(&self, name: &str) -> Response {
        self.submit_to("/names", name).await
    }

    /// Sends a form with this action.
    pub async fn submit_to(&self, action: &str, name: &str) -> Response {
        self.request(Method::POST, action)
            .form(&[("name", name)])
            .send()
            .await
            .expect("an answer")
    }

    /// Registers through the API.
    pub async fn register(&self, name: &str) -> (u16, Value) {
        let body = serde_json::json!({ "name": name });
        read_json(
            self.request(Method::POST, "/api/names")
                .json(&body)
                .send()
                .await
                .expect("an answer"),
        )
        .await
    }

    /// Stops the app and waits until it has finished.
    pub async fn stop(mut self) {
        self.begin_stop();
        self.server_task
            .take()
            .expect("stopped once")
            .await
            .expect("serving does not panic");
    }

    /// Starts the shutdown by dropping the sender, without waiting for it to finish.
    pub fn begin_stop(&mut self) {
        self.stop_tx.take();
    }
}

pub async fn read_text(response: Response) -> (u16, String) {
    let status = response.status().as_u16();
    (status, response.text().await.expect("a body"))
}

pub async fn read_json(response: Response) -> (u16, Value) {
    let status = response.status();
    let text = response.text().await.expect("a body");
    let value =
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{status}: {error}: {text}"));
    (status.as_u16(), value)
}

/// The value of a header, or an empty string if it is missing.
pub fn header<'a>(response: &'a Response, name: &str) -> &'a str {
    response
        .headers()
        .get(name)
        .map_or("", |value| value.to_str().expect("ASCII"))
}

pub fn is_created(status: u16) -> bool {
    status == StatusCode::CREATED
}
