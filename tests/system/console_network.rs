//! The console and the statistics page below a proxy's path prefix, and in many tabs.

use axum::{Router, body::Body, extract::Request, response::Response};
use quorate_browser::Browser;
use quorate_harness::{Launcher, System, http_client_without_redirects, put};
use serde_json::json;

const WINDOW_WIDTH: u32 = 1280;
const WITH_SCRIPTS: bool = true;
/// How many connections to one server a browser opens, for all tabs together.
const BROWSER_CONNECTIONS_MAX: usize = 6;

/// Serves the server at `address` below a path prefix, and nothing else. Returns that URL.
async fn start_prefix_proxy(address: String) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/a/b", listener.local_addr().unwrap());

    let handler = move |request| forward(address.clone(), request);
    let router = Router::new().nest_service("/a/b", axum::routing::any(handler));
    tokio::spawn(async move { axum::serve(listener, router).await });
    url
}

async fn forward(address: String, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
    let request = http_client_without_redirects()
        .request(head.method, format!("http://{address}{}", head.uri));

    let response = request.headers(head.headers).body(body).send().await;
    Response::<reqwest::Body>::from(response.unwrap()).map(Body::new)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_work_below_a_path_prefix() {
    if !quorate_browser::is_installed() {
        return;
    }

    let system = System::start(1).await;
    put(system.client(), "greeting", "hello").await.unwrap();
    let browser = Browser::open(WINDOW_WIDTH, WITH_SCRIPTS).await;

    let proxy = start_prefix_proxy(system.kv_address()).await;
    for redirecting_path in ["/", "/console"] {
        browser.go(&format!("{proxy}{redirecting_path}")).await;
        browser.wait_for_text("Reads and writes work").await;
    }
    browser.press("Keys").await;
    browser.wait_for_text("greeting").await;
    browser.press("Backups").await;
    browser
        .wait_for_text("quorate --endpoints HOST:PORT snapshot save")
        .await;

    let proxy = start_prefix_proxy(system.stats_address()).await;
    browser.go(&format!("{proxy}/")).await;
    // The page's script adds this element.
    browser.wait_for_element("//p[@id='stale']").await;
    let links_outside_prefix = "return [...document.querySelectorAll('[href]')]
        .map(({ href }) => new URL(href))
        .filter(({ origin, pathname }) => origin === location.origin && !pathname.startsWith('/a/b/'))
        .map(String)";
    assert_eq!(browser.run(links_outside_prefix).await, json!([]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hidden_tabs_release_their_watches_and_catch_up() {
    if !quorate_browser::is_installed() {
        return;
    }

    let cluster = Launcher::new(1).start().await;
    let client = cluster.client();
    put(&client, "first", "old value").await.unwrap();
    let url = format!("{}/console/#/keys/first", cluster.urls()[0]);
    let browser = Browser::open(WINDOW_WIDTH, WITH_SCRIPTS).await;

    let mut tabs = Vec::new();
    for _ in 0..=BROWSER_CONNECTIONS_MAX {
        tabs.push(browser.open_tab().await);
        browser.go(&url).await;
        browser.wait_for_text("old value").await;
        browser
            .act("//label[.='Live']/input", "click", json!({}))
            .await;
        browser.wait_for_text("Waiting for changes").await;
    }

    put(&client, "first", "new value").await.unwrap();
    put(&client, "second", "").await.unwrap();
    browser.switch_to_tab(&tabs[0]).await;
    browser.wait_for_text("second").await;
    browser.wait_for_text("new value").await;
}
