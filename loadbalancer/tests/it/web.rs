//! What the balancer does for web services besides forwarding: static files, redirects, and
//! protection against failures.

use std::fs;

use http::{Request, Response};
use loadbalancer::{Kind, Redirect};

use crate::support::*;

#[tokio::test]
async fn files_are_served_below_their_path() {
    let dir = tempfile::tempdir().unwrap();
    let public = dir.path().join("public");
    fs::create_dir(&public).unwrap();
    fs::write(dir.path().join("secret"), "secret").unwrap();
    fs::write(public.join("index.html"), "<h1>Hello</h1>").unwrap();
    fs::create_dir(public.join("more")).unwrap();
    fs::write(public.join("a b.txt"), "text").unwrap();
    fs::write(public.join(".hidden"), "hidden").unwrap();
    fs::create_dir(public.join("café")).unwrap();
    fs::create_dir(public.join(".well-known")).unwrap();
    fs::write(public.join(".well-known/known"), "known").unwrap();

    let backend = TestBackend::echo("app").await;
    let mut settings = test_settings();
    let web = settings.web.as_mut().unwrap();
    web.files = vec![format!("/assets={}", public.display()).parse().unwrap()];
    let fixture = Fixture::start(settings).await;
    fixture.resolver.set("apps", [backend.addr]);
    fixture.wait_until_usable(Kind::Web, 1).await;

    // "app:" comes from the backend, which gets all paths that are outside `/assets` once
    // normalized.
    for (path, status, text) in [
        ("/assets/", 200, "<h1>Hello</h1>"),
        ("/assets/a%20b.txt", 200, "text"),
        ("/assets/none", 404, "there is no such file"),
        ("/assets/café/", 404, "there is no such file"),
        ("/assets/../secret", 200, "app:"),
        ("/assets/%2e%2e/secret", 200, "app:"),
        ("/assets/..%2fsecret", 400, "the path is ambiguous"),
        ("/other/../assets/a%20b.txt", 200, "text"),
        ("/assets/.hidden", 404, "there is no such file"),
        ("/assets/.well-known/known", 200, "known"),
        ("/assetsabc", 200, "app:"),
        ("/", 200, "app:"),
    ] {
        let (response, body) = fixture.send_http1(Kind::Web, get_request(path)).await;
        assert_eq!(response.status(), status, "{path}: {body}");
        assert!(body.contains(text), "{path}: {body}");
    }

    for (path, location) in [
        ("/assets", "/assets/"),
        ("/assets/more", "/assets/more/"),
        ("/assets/café?q=é", "/assets/café/?q=é"),
    ] {
        let (response, _) = fixture.send_http1(Kind::Web, get_request(path)).await;
        assert_eq!(response.headers()["location"], location);
    }

    let (file_response, _) = fixture
        .send_http1(Kind::Web, get_request("/assets/a%20b.txt"))
        .await;
    assert_eq!(file_response.headers()["content-type"], "text/plain");

    // A file that is replaced within a second keeps its date, but not its tag.
    let modified = file_response.headers()["last-modified"].to_str().unwrap();
    let etag = file_response.headers()["etag"].to_str().unwrap();
    for (if_none_match, status) in [(None, 304), (Some(etag), 304), (Some("\"old\""), 200)] {
        let mut request = get_request("/assets/a%20b.txt");
        let headers = request.headers_mut();
        headers.insert("if-modified-since", modified.parse().unwrap());
        if let Some(tag) = if_none_match {
            headers.insert("if-none-match", tag.parse().unwrap());
        }
        assert_eq!(fixture.http1_status(Kind::Web, request).await, status);
    }

    // After a rollback, the client's copy is newer than the file.
    let mut after_rollback = get_request("/assets/a%20b.txt");
    let later = "Fri, 01 Jan 2100 00:00:00 GMT".parse().unwrap();
    after_rollback
        .headers_mut()
        .insert("if-modified-since", later);
    assert_eq!(fixture.http1_body(Kind::Web, after_rollback).await, "text");

    // A range request resumes a download only if the file is unchanged. Otherwise it gets the whole
    // file.
    let outdated = "Thu, 01 Jan 1970 00:00:00 GMT";
    for (if_range, expected) in [
        (modified, (206, "xt")),
        (etag, (206, "xt")),
        ("\"old\"", (200, "text")),
        (outdated, (200, "text")),
    ] {
        let mut range_request = get_request("/assets/a%20b.txt");
        range_request
            .headers_mut()
            .insert("range", "bytes=2-".parse().unwrap());
        range_request
            .headers_mut()
            .insert("if-range", if_range.parse().unwrap());
        let (response, text) = fixture.send_http1(Kind::Web, range_request).await;
        assert_eq!((response.status().as_u16(), &*text), expected);
    }

    let upload = Request::put("/assets/a.txt")
        .header("host", "a")
        .body(full_body("new"))
        .unwrap();
    assert_eq!(fixture.http1_status(Kind::Web, upload).await, 405);
}

#[tokio::test]
async fn shared_response_is_cached_per_url_and_vary_header() {
    let backend = TestBackend::start(async |request| {
        let cache_headers = [("cache-control", "s-maxage=600"), ("vary", "cookie")];
        let mut response = Response::new(full_body(request.uri().to_string()));
        for (name, value) in cache_headers {
            response.headers_mut().insert(name, value.parse().unwrap());
        }
        response
    })
    .await;
    let fixture = Fixture::with_apps(&[&backend]).await;

    for (path, cookie, is_hit) in [
        ("/", None, false),
        ("/", None, true),
        ("/?page=2", None, false),
        ("/", Some("user=ann"), false),
        ("/", Some("user=ann"), true),
    ] {
        let mut request = get_request(path);
        if let Some(cookie) = cookie {
            request
                .headers_mut()
                .insert("cookie", cookie.parse().unwrap());
        }

        let before = backend.request_count();
        let (response, text) = fixture.send_http1(Kind::Web, request).await;
        assert_eq!(text, path);
        assert_eq!(
            response.headers().contains_key("age"),
            is_hit,
            "{path} {cookie:?}"
        );
        let expected_requests = if is_hit { 0 } else { 1 };
        assert_eq!(
            backend.request_count() - before,
            expected_requests,
            "{path} {cookie:?}"
        );
    }

    let pool = fixture.pool(Kind::Web);
    let cache_hits = pool.cached;
    assert_eq!((pool.requests, cache_hits), (5, 2));
}

/// Search servers such as Elasticsearch take their queries in the body of a GET.
#[tokio::test]
async fn a_get_can_have_a_body() {
    let backend = TestBackend::echo("app").await;
    let fixture = Fixture::with_apps(&[&backend]).await;

    let request = Request::get("/search")
        .header("host", "a")
        .header("transfer-encoding", "chunked")
        .body(full_body("query"))
        .unwrap();
    assert_eq!(fixture.http1_body(Kind::Web, request).await, "app:query");
}

#[tokio::test]
async fn http_is_redirected_to_https() {
    let mut settings = test_settings();
    let port_count = 1;
    let port = kv_process::ports::reserve(port_count).unwrap();
    let listen = format!("127.0.0.1:{port}").parse().unwrap();
    settings.redirect = Some(Redirect {
        listen,
        https_port: 8443,
    });
    let _fixture = Fixture::start(settings).await;

    let (response, _) = send_http1(listen, get_request("/cart?a=b")).await;
    assert_eq!(response.status(), 308);
    assert_eq!(
        response.headers()["location"],
        "https://balancer.test:8443/cart?a=b"
    );
}

#[tokio::test]
async fn unknown_path_returns_503_until_routes_are_loaded() {
    let mut settings = test_settings();
    let web = settings.web.as_mut().unwrap();
    web.has_routes = true;
    web.seeds = Vec::new();
    // The balancer reads its routes from the store, which is unreachable here.
    let store = kv_client::Config::new([format!("http://{}", unused_addresses()[0])]);
    settings.store = Some(kv_client::Client::new(store).unwrap());

    let (response, text) = Fixture::start(settings)
        .await
        .send_http1(Kind::Web, get_request("/orders/7"))
        .await;
    assert_eq!(response.status(), 503, "{text}");
}
