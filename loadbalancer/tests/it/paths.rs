//! The path that is routed is the one that is forwarded.

use http::{Request, Response};
use loadbalancer::Kind;

use crate::support::*;

/// Starts a balancer that serves a directory at `/internal`. All other requests go to a backend
/// that responds with the target it has received.
async fn start_balancer() -> (Fixture, TestBackend, tempfile::TempDir) {
    let backend =
        TestBackend::start(async |request| Response::new(full_body(request.uri().to_string())))
            .await;
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("a"), "the file").unwrap();

    let mut settings = test_settings();
    let files = format!("/internal={}", dir.path().display());
    settings.web.as_mut().unwrap().files = vec![files.parse().unwrap()];
    let fixture = Fixture::start(settings).await;
    for (name, kind) in [("apps", Kind::Web), ("nodes", Kind::Node)] {
        fixture.resolver.set(name, [backend.addr]);
        fixture.wait_until_usable(kind, 1).await;
    }
    (fixture, backend, dir)
}

#[tokio::test]
async fn paths_are_normalized_before_they_are_routed() {
    let (fixture, _backend, _dir) = start_balancer().await;
    let http2 = Http2Client::connect(fixture.addr(Kind::Web)).await;

    for (target, expected) in [
        ("/public/../internal/a", "the file"),
        ("/public/%2e%2E/internal/a", "the file"),
        ("//internal//a", "the file"),
        ("/%69nternal/a", "the file"),
        (
            "/internal/../public/./a?next=/../%61",
            "/public/a?next=/../%61",
        ),
        ("/ids/a%2Fb%2E;v=1//c\\d?", "/ids/a%2Fb%2E;v=1//c\\d?"),
        ("/names/..%2Fann", "/names/..%2Fann"),
    ] {
        let absolute_url = format!("http://balancer.test{target}");
        assert_eq!(
            fixture.http1_body(Kind::Web, get_request(target)).await,
            expected
        );
        assert_eq!(
            fixture
                .http1_body(Kind::Web, get_request(&absolute_url))
                .await,
            expected
        );
        let response = http2.send(get_request(&absolute_url)).await.unwrap();
        let body = http_body_util::BodyExt::collect(response.into_body()).await;
        assert_eq!(body.unwrap().to_bytes(), expected);
    }

    let options_request = Request::options("*")
        .header("host", "a")
        .body(full_body(""))
        .unwrap();
    assert_eq!(fixture.http1_body(Kind::Web, options_request).await, "*");
    assert_eq!(
        fixture
            .http1_body(Kind::Web, get_request("http://balancer.test?a"))
            .await,
        "/?a"
    );
}

#[tokio::test]
async fn ambiguous_or_invalid_targets_are_rejected() {
    let (fixture, backend, _dir) = start_balancer().await;
    let request_with_hosts = |hosts: &[&str]| {
        let request = hosts.iter().fold(Request::get("/"), |request, host| {
            request.header("host", *host)
        });
        request.body(full_body("")).unwrap()
    };

    for (request, expected_error) in [
        (get_request("/public/..%2Finternal/a"), "ambiguous"),
        (get_request("/public/..\\internal/a"), "ambiguous"),
        (get_request("/public/..;/internal/a"), "ambiguous"),
        (get_request("/internal%2fa"), "ambiguous"),
        (get_request("*"), "begins with a slash"),
        (get_request("balancer.test:80"), "begins with a slash"),
        (get_request("http://ann@balancer.test/"), "Host"),
        (request_with_hosts(&[]), "Host"),
        (request_with_hosts(&["a.test", "b.test"]), "Host"),
        (request_with_hosts(&["a.test/b"]), "Host"),
    ] {
        let target = request.uri().clone();
        let (response, text) = fixture.send_http1(Kind::Web, request).await;
        assert_eq!(response.status(), 400, "{target}");
        assert!(text.contains(expected_error), "{target}: {text}");
    }

    assert_eq!(backend.request_count(), 0);
}

#[tokio::test]
async fn paths_for_nodes_are_not_normalized() {
    let (fixture, _backend, _dir) = start_balancer().await;
    let target = "/v1/kv//a/../%2e%2e/./..%2f%61";
    assert_eq!(
        fixture.http1_body(Kind::Node, get_request(target)).await,
        target
    );
}
