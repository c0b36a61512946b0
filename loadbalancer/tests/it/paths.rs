//! The path that is routed is the one that is forwarded.

use http::{Request, Response};
use loadbalancer::Kind;

use crate::support::*;

/// A balancer with a folder at `/internal`. All other requests get their own target back.
async fn start() -> (Rig, TestBackend, tempfile::TempDir) {
    let backend =
        TestBackend::start(async |request| Response::new(full(request.uri().to_string()))).await;
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("a"), "the file").unwrap();
    let mut config = config();
    let files = format!("/internal={}", folder.path().display());
    config.web.as_mut().unwrap().files = vec![files.parse().unwrap()];
    let rig = Rig::start(config).await;
    for (name, kind) in [("apps", Kind::Web), ("nodes", Kind::Node)] {
        rig.names.set(name, [backend.addr]);
        rig.until_usable(kind, 1).await;
    }
    (rig, backend, folder)
}

#[tokio::test]
async fn paths_are_normalized_before_they_are_routed() {
    let (rig, _backend, _folder) = start().await;
    let http2 = Http2::connect(rig.addr(Kind::Web)).await;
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
        let absolute = format!("http://balancer.test{target}");
        assert_eq!(rig.http1(Kind::Web, get(target)).await.1, expected);
        assert_eq!(rig.http1(Kind::Web, get(&absolute)).await.1, expected);
        let response = http2.send(get(&absolute)).await.unwrap();
        let body = http_body_util::BodyExt::collect(response.into_body()).await;
        assert_eq!(body.unwrap().to_bytes(), expected);
    }
    let site = Request::options("*")
        .header("host", "a")
        .body(full(""))
        .unwrap();
    assert_eq!(rig.http1(Kind::Web, site).await.1, "*");
    assert_eq!(
        rig.http1(Kind::Web, get("http://balancer.test?a")).await.1,
        "/?a"
    );
}

#[tokio::test]
async fn targets_that_servers_read_differently_are_refused() {
    let (rig, backend, _folder) = start().await;
    let with_hosts = |hosts: &[&str]| {
        let request = hosts.iter().fold(Request::get("/"), |request, host| {
            request.header("host", *host)
        });
        request.body(full("")).unwrap()
    };
    for (request, cause) in [
        (get("/public/..%2Finternal/a"), "ambiguous"),
        (get("/public/..\\internal/a"), "ambiguous"),
        (get("/public/..;/internal/a"), "ambiguous"),
        (get("/internal%2fa"), "ambiguous"),
        (get("*"), "begins with a slash"),
        (get("balancer.test:80"), "begins with a slash"),
        (get("http://ann@balancer.test/"), "Host"),
        (with_hosts(&[]), "Host"),
        (with_hosts(&["a.test", "b.test"]), "Host"),
        (with_hosts(&["a.test/b"]), "Host"),
    ] {
        let target = request.uri().clone();
        let (response, text) = rig.http1(Kind::Web, request).await;
        assert_eq!(response.status(), 400, "{target}");
        assert!(text.contains(cause), "{target}: {text}");
    }
    assert_eq!(backend.count(), 0);
}

#[tokio::test]
async fn keys_reach_nodes_as_they_are() {
    let (rig, _backend, _folder) = start().await;
    let target = "/v1/kv//a/../%2e%2e/./..%2f%61";
    assert_eq!(rig.http1(Kind::Node, get(target)).await.1, target);
}
