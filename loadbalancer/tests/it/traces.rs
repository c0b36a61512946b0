//! Traces and request IDs. A process has only one exporter, so tests/system/traces.rs tries its
//! settings.

use http_body_util::BodyExt;
use loadbalancer::Kind;
use tokio::time::timeout;

use crate::support::*;

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

/// The ID of a request with these headers. The backend and the client must get the same one.
async fn request_id_for(fixture: &Fixture, headers: &[(&'static str, &str)]) -> String {
    let mut request = get_request("/");
    for (name, value) in headers {
        let value = http::HeaderValue::from_bytes(value.as_bytes()).unwrap();
        request.headers_mut().append(*name, value);
    }

    let (response, backend_id) = fixture.send_http1(Kind::Web, request).await;
    let client_ids: Vec<_> = response.headers().get_all("x-request-id").iter().collect();
    assert_eq!(client_ids, [&backend_id], "{headers:?}");
    backend_id
}

#[tokio::test]
async fn backend_and_client_get_the_same_valid_request_id() {
    let app = TestBackend::start(|request| async move {
        let ids = request.headers().get_all("x-request-id").iter();
        let ids: Vec<_> = ids.map(http::HeaderValue::as_bytes).collect();
        let response = http::Response::builder().header("x-request-id", "of-the-backend");
        response.body(full_body(ids.join(&b','))).unwrap()
    })
    .await;
    let fixture = Fixture::with_apps(&[&app]).await;

    let first = request_id_for(&fixture, &[]).await;
    let second = request_id_for(&fixture, &[]).await;
    // A generated ID is a trace ID, which has 32 hexadecimal digits.
    assert!(first != second && first.len() == 32, "{first} {second}");

    let parent = format!("00-{TRACE}-00f067aa0ba902b7-00");
    let parent = ("traceparent", parent.as_str());
    assert_eq!(request_id_for(&fixture, &[parent]).await, TRACE);

    // An ID is kept if it is safe to log and has at most 128 characters. Otherwise the trace ID
    // replaces it.
    for kept in [
        "f47ac10b-58cc-4372-a567-0e02b2c3d479",
        "a/b+c==",
        &"x".repeat(128),
    ] {
        assert_eq!(
            request_id_for(&fixture, &[parent, ("x-request-id", kept)]).await,
            kept
        );
    }

    for replaced in [
        "",
        "two words",
        "a\"b",
        "<b>",
        "a\tb",
        "é",
        &"x".repeat(129),
    ] {
        assert_eq!(
            request_id_for(&fixture, &[parent, ("x-request-id", replaced)]).await,
            TRACE
        );
    }

    let duplicate_ids = [parent, ("x-request-id", "a"), ("x-request-id", "b")];
    assert_eq!(request_id_for(&fixture, &duplicate_ids).await, TRACE);

    // A proxy removes the headers that `Connection` lists, but the ID must reach the backend.
    for list in ["x-request-id", "close, X-Request-ID"] {
        assert_eq!(
            request_id_for(&fixture, &[parent, ("connection", list)]).await,
            TRACE
        );
    }
}

/// The balancer's span stands between that of the client and those of the backend.
#[tokio::test]
async fn traces_are_exported() {
    let (exported, mut received) = tokio::sync::mpsc::unbounded_channel();
    let collector = TestBackend::start(move |request| {
        let exported = exported.clone();
        async move {
            assert_eq!(request.uri().path(), "/v1/traces");
            let body = request.into_body().collect().await.unwrap().to_bytes();
            exported
                .send(serde_json::from_slice::<serde_json::Value>(&body).unwrap())
                .unwrap();
            http::Response::new(full_body("{}"))
        }
    })
    .await;
    quorate_trace::export(&format!("http://{}/v1/traces", collector.addr), "balancer").unwrap();

    let app = TestBackend::start(|request| async move {
        http::Response::new(full_body(
            request.headers()["traceparent"].as_bytes().to_vec(),
        ))
    })
    .await;
    let fixture = Fixture::with_apps(&[&app]).await;

    let trace = "0af7651916cd43dd8448eb211c80319c";
    let client_span_id = "00f067aa0ba902b7";
    let mut request = get_request("/cart");
    let parent = format!("00-{trace}-{client_span_id}-01");
    request
        .headers_mut()
        .insert("traceparent", parent.parse().unwrap());
    let (_, forwarded_parent) = fixture.send_http1(Kind::Web, request).await;

    let span = loop {
        let document = timeout(TIMEOUT, received.recv()).await.unwrap().unwrap();
        let spans = document["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array();
        if let Some(span) = spans.unwrap().iter().find(|span| span["traceId"] == trace) {
            break span.clone();
        }
    };

    assert_eq!(span["parentSpanId"], client_span_id);
    assert_eq!(
        forwarded_parent,
        format!("00-{trace}-{}-01", span["spanId"].as_str().unwrap())
    );
    assert_eq!(span["attributes"][0]["value"]["stringValue"], "/cart");
}
