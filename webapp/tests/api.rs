//! The JSON API over a real listener, with a working store.

use crate::common::store::FakeStore;
use crate::common::{TestApp, header, read_json, read_text};
use jiff::SignedDuration;
use reqwest::Method;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Long enough that only a test that hangs reaches it.
const TEST_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

async fn start_store_and_app() -> (FakeStore, TestApp) {
    let store = FakeStore::start().await;
    let app = TestApp::start(&store, "web-1").await;
    (store, app)
}

/// The status of a response, and the error in its body, if any.
struct ApiResponse {
    status: u16,
    code: String,
    message: String,
}

async fn send(
    app: &TestApp,
    method: Method,
    path: &str,
    content_type: &str,
    body: impl Into<Vec<u8>>,
) -> ApiResponse {
    let request = app
        .request(method, path)
        .header("content-type", content_type)
        .body(body.into());
    let (status, value) = read_json(request.send().await.expect("an answer")).await;

    let text = |field: &str| value[field].as_str().unwrap_or_default().to_owned();
    ApiResponse {
        status,
        code: text("error"),
        message: text("message"),
    }
}

#[tokio::test]
async fn a_name_is_registered_once() {
    let (store, app) = start_store_and_app().await;
    let body = json!({ "name": " Ada/Lovelace " });
    let response = app
        .request(Method::POST, "/api/names")
        .json(&body)
        .send()
        .await
        .unwrap();
    assert_eq!(header(&response, "location"), "/api/names/Ada%2FLovelace");
    let entry = json!({ "name": "Ada/Lovelace", "registered_at": "2026-11-20T10:00:00.000Z", "host": "web-1" });
    assert_eq!(read_json(response).await, (201, entry.clone()));

    let other_app = TestApp::start(&store, "web-2").await;
    other_app.clock.advance(SignedDuration::from_mins(3));
    let (status, conflict) = other_app.register("ADA/lovelace").await;
    assert_eq!(status, 409);
    assert_eq!(
        conflict,
        json!({ "error": "taken", "message": "the name is taken", "entry": entry })
    );

    assert_eq!(
        other_app.get_json("/api/names/aDA%2Flovelace").await,
        (200, entry.clone())
    );
    assert_eq!(
        other_app.get_json("/api/names").await,
        (200, json!({ "names": [entry], "next": null }))
    );

    let (status, missing) = app.get_json("/api/names/Grace").await;
    assert_eq!((status, &missing["error"]), (404, &json!("not_registered")));
}

#[tokio::test]
async fn one_transaction_writes_entry_and_indexes() {
    let (store, app) = start_store_and_app().await;
    app.register("Ada").await;

    let stored = store.entries_with_prefix("names/");
    assert_eq!(stored.len(), 3);
    assert_eq!(store.txn_count(), 1);
    // In key order, `by-time-asc/` comes before `by-time/`.
    let (primary_key, primary_value) = &stored[0];
    let (oldest_first_key, oldest_first_value) = &stored[1];
    let (newest_first_key, newest_first_value) = &stored[2];
    assert_eq!(primary_key, "names/by-name/ada");
    assert_eq!(
        primary_value, newest_first_value,
        "the newest-first index also contains the entry"
    );
    assert!(oldest_first_key.starts_with("names/by-time-asc/") && oldest_first_value.is_empty());
    assert!(newest_first_key.starts_with("names/by-time/"));
}

#[tokio::test]
async fn exactly_one_concurrent_registration_succeeds() {
    let store = FakeStore::start().await;
    let apps = [
        TestApp::start(&store, "web-1").await,
        TestApp::start(&store, "web-2").await,
    ];
    let spellings = ["ada", "ADA", "Ada", "aDa"];

    let mut tasks = tokio::task::JoinSet::new();
    for n in 0..40 {
        let app = &apps[n % 2];
        let name = spellings[n % 4];
        let request = app
            .request(Method::POST, "/api/names")
            .json(&json!({ "name": name }));
        tasks.spawn(async move { read_json(request.send().await.unwrap()).await });
    }
    let responses = tasks.join_all().await;

    let (winners, losers): (Vec<_>, Vec<_>) = responses
        .into_iter()
        .partition(|(status, _)| crate::common::is_created(*status));
    assert_eq!(winners.len(), 1);
    assert_eq!(losers.len(), 39);
    let (_, winning_entry) = &winners[0];
    for (status, response) in losers {
        assert_eq!((status, &response["entry"]), (409, winning_entry));
    }
}

#[tokio::test]
async fn bad_requests_get_an_explanation() {
    let (store, app) = start_store_and_app().await;
    let json_type = "application/json; charset=utf-8";
    let post = async |content_type: &'static str, body: Vec<u8>| {
        send(&app, Method::POST, "/api/names", content_type, body).await
    };

    // The content type, the body, and the expected status, error code and part of the message.
    let cases: [(&'static str, &[u8], u16, &str, &str); 15] = [
        (json_type, b"", 400, "bad_json", "EOF"),
        (json_type, b"{\"name\": \"a\"", 400, "bad_json", "EOF"),
        (
            json_type,
            b"{\"name\": \"\xff\"}",
            400,
            "bad_json",
            "unicode",
        ),
        (
            json_type,
            br#"{"name": "\ud800"}"#,
            400,
            "bad_json",
            "hex escape",
        ),
        (
            json_type,
            br#"{"name": "a"} x"#,
            400,
            "bad_json",
            "trailing",
        ),
        (
            json_type,
            br#"{"name": "a", "nick": "b"}"#,
            400,
            "bad_fields",
            "`nick`",
        ),
        (
            json_type,
            br#"{"name": "a", "name": "b"}"#,
            400,
            "bad_fields",
            "`name`",
        ),
        (json_type, b"{}", 400, "bad_fields", "`name`"),
        (json_type, br#"{"name": 7}"#, 400, "bad_fields", "string"),
        (json_type, br#"["Ada"]"#, 400, "bad_fields", "not an array"),
        (
            json_type,
            b"1",
            400,
            "bad_fields",
            "an object with the field `name`",
        ),
        (
            "text/plain",
            br#"{"name": "a"}"#,
            415,
            "unsupported_media_type",
            "application/json",
        ),
        (
            json_type,
            br#"{"name": " "}"#,
            422,
            "invalid_name",
            "a name needs at least one character",
        ),
        (
            json_type,
            br#"{"name": "a\u0000b"}"#,
            422,
            "invalid_name",
            "a control character",
        ),
        (
            json_type,
            br#"{"name": ".."}"#,
            422,
            "invalid_name",
            "cannot be names",
        ),
    ];

    for (content_type, body, status, code, expected_text) in cases {
        let text = String::from_utf8_lossy(body).into_owned();
        let response = post(content_type, body.to_vec()).await;
        assert_eq!(
            (response.status, response.code.as_str()),
            (status, code),
            "{text}: {}",
            response.message
        );
        assert!(
            response.message.contains(expected_text),
            "{text}: {}",
            response.message
        );
    }

    let long_name_body = json!({ "name": "x".repeat(65) }).to_string();
    let response = post(json_type, long_name_body.into_bytes()).await;
    assert_eq!(
        (response.status, response.message.as_str()),
        (422, "a name has at most 64 characters, this one has 65")
    );
    assert!(
        store.entries_with_prefix("").is_empty(),
        "nothing was stored"
    );
}

/// Simple clients write everything before they read. If the connection were reset in between, they
/// would lose the response.
#[tokio::test]
async fn a_client_that_sends_all_of_a_large_body_gets_the_error() {
    const LEN: usize = 3 << 20;
    let (_store, app) = start_store_and_app().await;
    let mut stream = tokio::net::TcpStream::connect(app.address).await.unwrap();

    let head = format!(
        "POST /api/names HTTP/1.1\r\nhost: app.test\r\ncontent-type: application/json\r\ncontent-length: {LEN}\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    for _ in 0..LEN / 1024 {
        stream.write_all(&[b' '; 1024]).await.unwrap();
    }

    let mut status_line_start = [0; "HTTP/1.1 413".len()];
    stream.read_exact(&mut status_line_start).await.unwrap();
    assert_eq!(&status_line_start, b"HTTP/1.1 413");
}

/// The server does not wait forever for the rest of a body.
#[tokio::test]
async fn a_large_body_that_never_ends_is_rejected() {
    let (_store, app) = start_store_and_app().await;
    let mut stream = tokio::net::TcpStream::connect(app.address).await.unwrap();

    let head = "POST /api/names HTTP/1.1\r\nhost: app.test\r\ncontent-type: application/json\r\n\
                content-length: 1000000\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    stream
        .write_all(&[b' '; webapp::BODY_BYTES_MAX + 1])
        .await
        .unwrap();

    let mut status_line_start = [0; "HTTP/1.1 413".len()];
    let read = stream.read_exact(&mut status_line_start);
    let read = tokio::time::timeout(TEST_TIMEOUT, read).await;
    read.expect("a response").unwrap();
    // Had the server waited until the timeout for the whole body, the status would be 408.
    assert_eq!(&status_line_start, b"HTTP/1.1 413");
}

#[tokio::test]
async fn the_size_of_a_body_is_limited() {
    let (store, app) = start_store_and_app().await;
    let padded = |len: usize| {
        let mut body = br#"{"name": "Ada"}"#.to_vec();
        body.resize(len, b' ');
        body
    };

    let response = send(
        &app,
        Method::POST,
        "/api/names",
        "application/json",
        padded(webapp::BODY_BYTES_MAX + 1),
    )
    .await;
    assert_eq!(
        (response.status, response.code.as_str()),
        (413, "body_too_large")
    );
    assert!(store.entries_with_prefix("").is_empty());

    let response = send(
        &app,
        Method::POST,
        "/api/names",
        "application/json",
        padded(webapp::BODY_BYTES_MAX),
    )
    .await;
    assert_eq!(response.status, 201);
}

#[tokio::test]
async fn wrong_methods_and_paths_are_rejected() {
    let (_store, app) = start_store_and_app().await;
    for (method, path, allow) in [
        (Method::DELETE, "/api/names", "GET,HEAD,POST"),
        (Method::PUT, "/api/names/ada", "GET,HEAD"),
        (Method::POST, "/", "GET,HEAD"),
        (Method::DELETE, "/names", "GET,HEAD,POST"),
    ] {
        let response = app.request(method.clone(), path).send().await.unwrap();
        assert_eq!(response.status(), 405, "{method} {path}");
        assert_eq!(header(&response, "allow"), allow, "{method} {path}");
    }

    let (status, response) = app.get_json("/api/nmaes").await;
    assert_eq!((status, &response["error"]), (404, &json!("no_such_page")));
    let (status, response) = app.get_json("/api/names/%FF").await;
    assert_eq!((status, &response["error"]), (400, &json!("bad_path")));
    let (status, page) = app.get_page("/nmaes").await;
    assert_eq!(status, 404);
    assert!(page.contains("Page not found"));
}

async fn register_many(app: &TestApp, count: usize) {
    for n in 0..count {
        // Three names share each millisecond, so that paging must order names with equal times.
        if n % 3 == 0 {
            app.clock.advance(SignedDuration::from_millis(1));
        }
        assert_eq!(app.register(&format!("name {n}")).await.0, 201);
    }
}

fn listed_names(page: &Value) -> Vec<String> {
    let entries = page["names"].as_array().expect("names");
    entries
        .iter()
        .map(|entry| entry["name"].as_str().expect("a name").to_owned())
        .collect()
}

#[tokio::test]
async fn pages_hold_every_name_once_and_read_no_more_than_they_show() {
    let (store, app) = start_store_and_app().await;
    register_many(&app, 50).await;
    // Discard the reads so far, so that only those of the pages are checked.
    store.take_range_sizes();

    let mut names = Vec::new();
    let mut path = "/api/names?limit=7".to_owned();
    let mut times = Vec::new();
    loop {
        let (status, page) = app.get_json(&path).await;
        assert_eq!(status, 200, "{page}");
        // One key more than the limit shows whether there is a next page.
        assert!(store.take_range_sizes().iter().all(|keys| *keys <= 8));
        names.extend(listed_names(&page));
        times.extend(
            page["names"]
                .as_array()
                .unwrap()
                .iter()
                .map(|entry| entry["registered_at"].to_string()),
        );
        match page["next"].as_str() {
            Some(next) => path = format!("/api/names?limit=7&cursor={next}"),
            None => break,
        }
    }

    assert!(times.is_sorted_by(|a, b| a >= b), "newest first: {times:?}");
    assert_eq!(names.len(), 50);
    assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), 50);
}

#[tokio::test]
async fn bad_paging_parameters_are_rejected() {
    let (_store, app) = start_store_and_app().await;
    for (query, code) in [
        ("limit=0", "bad_limit"),
        ("limit=101", "bad_limit"),
        ("limit=x", "bad_limit"),
        ("limit=-1", "bad_limit"),
        ("cursor=", "bad_cursor"),
        ("cursor=AAAA", "bad_cursor"),
        ("cursor=../..", "bad_cursor"),
        ("page=2", "bad_query"),
        ("limit=1&limit=2", "bad_query"),
        ("cursor=%FF", "bad_query"),
    ] {
        let (status, response) = app.get_json(&format!("/api/names?{query}")).await;
        assert_eq!(
            (status, response["error"].as_str()),
            (400, Some(code)),
            "{query}"
        );
    }

    assert_eq!(app.get_json("/api/names?limit=100").await.0, 200);
}

#[tokio::test]
async fn entries_of_other_programs_do_not_hide_the_names() {
    let (store, app) = start_store_and_app().await;
    app.register("Ada").await;
    store.put("names/by-time/000", b"junk");
    store.put("names/by-name/bob", b"junk");

    assert_eq!(listed_names(&app.get_json("/api/names").await.1), ["Ada"]);
    let (status, response) = app.register("Bob").await;
    assert_eq!(
        (status, response["error"].as_str()),
        (500, Some("corrupt_entry"))
    );
}

#[tokio::test]
async fn health_and_metrics_endpoints_report_the_current_state() {
    let (store, app) = start_store_and_app().await;
    assert_eq!(app.get_page("/livez").await, (200, "ok\n".to_owned()));

    // The check of the store has a short timeout, which a busy machine can exceed.
    let ready = (200, "[+]pages ok\n[+]store ok\nok\n".to_owned());
    let becomes_ready = async { while app.get_page("/readyz").await != ready {} };
    tokio::time::timeout(TEST_TIMEOUT, becomes_ready)
        .await
        .expect("all checks pass");

    store.set_no_leader(true);
    let (status, text) = read_text(app.get("/readyz").await).await;
    assert_eq!(status, 200, "pages are still served");
    assert!(text.contains("[-]store"), "{text}");

    store.set_no_leader(false);
    app.register("Ada").await;
    let (_, text) = app.get_page("/metrics").await;
    let line =
        r#"quorate_web_http_requests_total{route="/api/names",method="POST",status="201"} 1"#;
    assert!(text.contains(line), "{text}");
}
