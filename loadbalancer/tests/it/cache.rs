//! The cache on the web listener.

use std::sync::Arc;

use bytes::Bytes;
use futures::channel::mpsc;
use futures::{SinkExt, StreamExt};
use http::{Method, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use loadbalancer::cli::Options;
use loadbalancer::{Balancer, Kind};

use crate::support::*;

const PAGE: &str = "http://balancer.test/page";

fn shared() -> http::response::Builder {
    Response::builder().header("cache-control", "s-maxage=60")
}

fn with_method(method: Method, target: &str) -> Request<Body> {
    let mut request = get(target);
    *request.method_mut() = method;
    request
}

/// Answers `/STATUS/BYTES/chunked` and `/STATUS/BYTES/whole`.
async fn as_asked(request: Request<hyper::body::Incoming>) -> Response<Body> {
    let parts: Vec<&str> = request.uri().path().split('/').collect();
    let text = Bytes::from("x".repeat(parts[2].parse().unwrap()));
    let body = match parts[3] {
        "whole" => full(text),
        _ => StreamBody::new(futures::stream::iter([Ok(Frame::data(text))])).boxed_unsync(),
    };
    shared()
        .status(parts[1])
        .header("etag", "\"1\"")
        .body(body)
        .unwrap()
}

#[tokio::test]
async fn responses_are_kept_within_the_stated_limits() {
    let backend = TestBackend::start(as_asked).await;
    let rig = Rig::apps(&[&backend]).await;
    for (status, bytes, is_kept) in [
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
            let before = backend.count();
            for _ in 0..2 {
                let (response, text) = rig.http1(Kind::Web, get(&path)).await;
                assert_eq!(
                    (response.status().as_u16(), text.len()),
                    (status, bytes),
                    "{path}"
                );
            }
            assert_eq!(backend.count() - before == 1, is_kept, "{path}");
        }
    }
}

#[tokio::test]
async fn head_and_conditional_requests_are_answered_from_a_page() {
    let backend = TestBackend::start(as_asked).await;
    let rig = Rig::apps(&[&backend]).await;
    let page = "http://balancer.test/200/4/chunked";
    // The response to HEAD is not the page.
    rig.http1(Kind::Web, with_method(Method::HEAD, page)).await;
    assert_eq!(rig.http1(Kind::Web, get(page)).await.1, "xxxx");
    let http2 = Http2::connect(rig.addr(Kind::Web)).await;
    for (method, tag, expected) in [
        (Method::HEAD, "\"0\"", (200, Some("4"), "")),
        (Method::GET, "\"0\"", (200, Some("4"), "xxxx")),
        (Method::GET, "W/\"1\"", (304, None, "")),
    ] {
        let request = || {
            let mut request = with_method(method.clone(), page);
            request
                .headers_mut()
                .insert("if-none-match", tag.parse().unwrap());
            request
        };
        let (head, body) = http2.send(request()).await.unwrap().into_parts();
        let text = String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap();
        for (response, text) in [
            (Response::from_parts(head, ()), text),
            rig.http1(Kind::Web, request()).await,
        ] {
            let length = response
                .headers()
                .get("content-length")
                .map(|it| it.to_str().unwrap());
            assert_eq!((response.status().as_u16(), length, &*text), expected);
        }
    }
    assert_eq!(backend.count(), 2);
}

/// The first part of the old page reaches its reader, then a write succeeds, and then the rest
/// arrives.
#[tokio::test]
async fn a_stream_is_not_held_back_and_not_kept_after_a_write() {
    let (readers, mut pages) = mpsc::unbounded();
    let backend = TestBackend::start(move |request| {
        let body = if request.headers().contains_key("x-slow") {
            let (page, parts) = mpsc::channel(1);
            readers.unbounded_send(page).unwrap();
            StreamBody::new(parts).boxed_unsync()
        } else {
            full("new")
        };
        std::future::ready(shared().body(body).unwrap())
    })
    .await;
    let rig = Rig::apps(&[&backend]).await;
    let mut slow = get(PAGE);
    slow.headers_mut().insert("x-slow", "1".parse().unwrap());
    let reader = Http2::connect(rig.addr(Kind::Web)).await;
    let mut body = reader.send(slow).await.unwrap().into_body();
    let mut page = pages.next().await.unwrap();
    page.send(Ok(Frame::data(Bytes::from("old"))))
        .await
        .unwrap();
    let first = tokio::time::timeout(TIMEOUT, body.frame()).await.unwrap();
    assert_eq!(first.unwrap().unwrap().into_data().unwrap(), "old");

    let (written, _) = rig
        .http1(Kind::Web, with_method(Method::PUT, "/page"))
        .await;
    assert_eq!(written.status(), 200);
    drop(page);
    body.collect().await.unwrap();
    for is_hit in [false, true] {
        let (response, text) = rig.http1(Kind::Web, get("/other/../page")).await;
        assert_eq!(
            (&*text, response.headers().contains_key("age")),
            ("new", is_hit)
        );
    }
}

#[tokio::test]
async fn the_cache_can_be_turned_off() {
    let backend = TestBackend::start(as_asked).await;
    let mut options = Options::default();
    options.no_cache = true;
    let names = Names::default();
    names.set("apps", [backend.addr]);
    let balancer = Balancer::start_with(config(), &options, Arc::new(names.clone()));
    let balancer = balancer.await.unwrap();
    let rig = Rig { balancer, names };
    rig.until_usable(Kind::Web, 1).await;
    for count in 1..=2 {
        rig.http1(Kind::Web, get("/200/4/whole")).await;
        assert_eq!(backend.count(), count);
    }
}
