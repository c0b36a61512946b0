//! The cache on the web listener.

use std::sync::Arc;

use bytes::Bytes;
use futures::channel::mpsc;
use futures::{SinkExt, StreamExt};
use http::{Method, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use loadbalancer::Kind;

use crate::support::*;

const PAGE: &str = "http://balancer.test/page";

fn cacheable_response() -> http::response::Builder {
    Response::builder().header("cache-control", "s-maxage=60")
}

fn request_with_method(method: Method, target: &str) -> Request<Body> {
    let mut request = get_request(target);
    *request.method_mut() = method;
    request
}

/// Answers `/STATUS/BYTES/chunked` and `/STATUS/BYTES/whole` with that status and that many bytes,
/// without or with a `Content-Length`.
async fn respond_by_path(request: Request<hyper::body::Incoming>) -> Response<Body> {
    let parts: Vec<&str> = request.uri().path().split('/').collect();
    let (status, byte_count, framing) = (parts[1], parts[2], parts[3]);
    let text = Bytes::from("x".repeat(byte_count.parse().unwrap()));
    let body = match framing {
        "whole" => full_body(text),
        _ => StreamBody::new(futures::stream::iter([Ok(Frame::data(text))])).boxed_unsync(),
    };

    cacheable_response()
        .status(status)
        .header("etag", "\"1\"")
        .body(body)
        .unwrap()
}

#[tokio::test]
async fn only_cacheable_statuses_and_sizes_are_cached() {
    let backend = TestBackend::start(respond_by_path).await;
    let fixture = Fixture::with_apps(&[&backend]).await;

    // The cache keeps bodies of up to 1 MiB.
    for (status, bytes, is_cached) in [
        (200, 0, true),
        (200, 1 << 20, true),
        (200, (1 << 20) + 1, false),
        (204, 0, true),
        (301, 0, true),
        (404, 9, true),
        (206, 9, false),
        (429, 9, false),
        (503, 9, false),
    ] {
        for framing in ["whole", "chunked"] {
            let path = format!("/{status}/{bytes}/{framing}");
            let before = backend.request_count();
            for _ in 0..2 {
                let (response, text) = fixture.send_http1(Kind::Web, get_request(&path)).await;
                assert_eq!(
                    (response.status().as_u16(), text.len()),
                    (status, bytes),
                    "{path}"
                );
            }
            assert_eq!(backend.request_count() - before == 1, is_cached, "{path}");
        }
    }
}

#[tokio::test]
async fn head_and_conditional_requests_are_served_from_the_cache() {
    let backend = TestBackend::start(respond_by_path).await;
    let fixture = Fixture::with_apps(&[&backend]).await;
    let page = "http://balancer.test/200/4/chunked";

    // The response to HEAD has no body, so it must not be cached as the page.
    fixture
        .send_http1(Kind::Web, request_with_method(Method::HEAD, page))
        .await;
    assert_eq!(
        fixture.http1_body(Kind::Web, get_request(page)).await,
        "xxxx"
    );

    let http2 = Http2Client::connect(fixture.addr(Kind::Web)).await;
    // The page's ETag is "1". The expected values are the status, `Content-Length` and body.
    for (method, if_none_match, expected) in [
        (Method::HEAD, "\"0\"", (200, Some("4"), "")),
        (Method::GET, "\"0\"", (200, Some("4"), "xxxx")),
        (Method::GET, "W/\"1\"", (304, None, "")),
    ] {
        let request = || {
            let mut request = request_with_method(method.clone(), page);
            request
                .headers_mut()
                .insert("if-none-match", if_none_match.parse().unwrap());
            request
        };

        let (head, body) = http2.send(request()).await.unwrap().into_parts();
        let text = String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap();
        for (response, text) in [
            (Response::from_parts(head, ()), text),
            fixture.send_http1(Kind::Web, request()).await,
        ] {
            let length = response
                .headers()
                .get("content-length")
                .map(|value| value.to_str().unwrap());
            assert_eq!((response.status().as_u16(), length, &*text), expected);
        }
    }

    // Only the first HEAD and the first GET have reached the backend.
    assert_eq!(backend.request_count(), 2);
}

/// The first part of the old page reaches its reader, then a write succeeds, and then the rest
/// arrives.
#[tokio::test]
async fn streamed_response_is_not_delayed_and_not_cached_after_a_write() {
    // For each slow request, the backend hands the test the sender of the response body.
    let (body_senders_tx, mut body_senders) = mpsc::unbounded();
    let backend = TestBackend::start(move |request| {
        let body = if request.headers().contains_key("x-slow") {
            let (body_sender, parts) = mpsc::channel(1);
            body_senders_tx.unbounded_send(body_sender).unwrap();
            StreamBody::new(parts).boxed_unsync()
        } else {
            full_body("new")
        };
        std::future::ready(cacheable_response().body(body).unwrap())
    })
    .await;
    let fixture = Fixture::with_apps(&[&backend]).await;

    let mut slow = get_request(PAGE);
    slow.headers_mut().insert("x-slow", "1".parse().unwrap());
    let reader = Http2Client::connect(fixture.addr(Kind::Web)).await;
    let mut body = reader.send(slow).await.unwrap().into_body();

    let mut body_sender = body_senders.next().await.unwrap();
    body_sender
        .send(Ok(Frame::data(Bytes::from("old"))))
        .await
        .unwrap();
    let first = tokio::time::timeout(TIMEOUT, body.frame()).await.unwrap();
    assert_eq!(first.unwrap().unwrap().into_data().unwrap(), "old");

    let (put_response, _) = fixture
        .send_http1(Kind::Web, request_with_method(Method::PUT, "/page"))
        .await;
    assert_eq!(put_response.status(), 200);
    drop(body_sender);
    body.collect().await.unwrap();

    // The path is normalized to `/page`. Only responses from the cache have an `Age` header.
    for is_hit in [false, true] {
        let (response, text) = fixture
            .send_http1(Kind::Web, get_request("/other/../page"))
            .await;
        assert_eq!(
            (&*text, response.headers().contains_key("age")),
            ("new", is_hit)
        );
    }
}

#[tokio::test]
async fn the_cache_can_be_turned_off() {
    let backend = TestBackend::start(respond_by_path).await;
    let mut settings = test_settings();
    settings.has_cache = false;
    let resolver = FakeResolver::default();
    resolver.set("apps", [backend.addr]);
    let balancer = settings.start(Arc::new(resolver.clone()));
    let balancer = balancer.await.unwrap();
    let fixture = Fixture { balancer, resolver };
    fixture.wait_until_usable(Kind::Web, 1).await;

    for count in 1..=2 {
        fixture
            .send_http1(Kind::Web, get_request("/200/4/whole"))
            .await;
        assert_eq!(backend.request_count(), count);
    }
}
