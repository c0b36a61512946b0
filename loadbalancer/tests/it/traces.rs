//! Traces and request IDs. A process has only one exporter, so tests/system/traces.rs tries its
//! settings.

use http_body_util::BodyExt;
use loadbalancer::Kind;
use tokio::time::timeout;

use crate::support::*;

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

/// The ID of a request with these headers. The backend and the client must get the same one.
async fn id_of(rig: &Rig, headers: &[(&'static str, &str)]) -> String {
    let mut request = get("/");
    for (name, value) in headers {
        let value = http::HeaderValue::from_bytes(value.as_bytes()).unwrap();
        request.headers_mut().append(*name, value);
    }
    let (response, at_backend) = rig.http1(Kind::Web, request).await;
    let at_client: Vec<_> = response.headers().get_all("x-request-id").iter().collect();
    assert_eq!(at_client, [&at_backend], "{headers:?}");
    at_backend
}

#[tokio::test]
async fn backend_and_client_get_the_same_plain_id() {
    let app = TestBackend::start(|request| async move {
        let ids = request.headers().get_all("x-request-id").iter();
        let ids: Vec<_> = ids.map(http::HeaderValue::as_bytes).collect();
        let response = http::Response::builder().header("x-request-id", "of-the-backend");
        response.body(full(ids.join(&b','))).unwrap()
    })
    .await;
    let rig = Rig::apps(&[&app]).await;

    let first = id_of(&rig, &[]).await;
    let second = id_of(&rig, &[]).await;
    assert!(first != second && first.len() == 32, "{first} {second}");
    let parent = format!("00-{TRACE}-00f067aa0ba902b7-00");
    let parent = ("traceparent", parent.as_str());
    assert_eq!(id_of(&rig, &[parent]).await, TRACE);
    for kept in [
        "f47ac10b-58cc-4372-a567-0e02b2c3d479",
        "a/b+c==",
        &"x".repeat(128),
    ] {
        assert_eq!(id_of(&rig, &[parent, ("x-request-id", kept)]).await, kept);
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
            id_of(&rig, &[parent, ("x-request-id", replaced)]).await,
            TRACE
        );
    }
    let twice = [parent, ("x-request-id", "a"), ("x-request-id", "b")];
    assert_eq!(id_of(&rig, &twice).await, TRACE);
    for list in ["x-request-id", "close, X-Request-ID"] {
        assert_eq!(id_of(&rig, &[parent, ("connection", list)]).await, TRACE);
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
            http::Response::new(full("{}"))
        }
    })
    .await;
    quorate_trace::export(&format!("http://{}/v1/traces", collector.addr), "balancer").unwrap();
    let app = TestBackend::start(|request| async move {
        http::Response::new(full(request.headers()["traceparent"].as_bytes().to_vec()))
    })
    .await;
    let rig = Rig::apps(&[&app]).await;

    let trace = "0af7651916cd43dd8448eb211c80319c";
    let client = "00f067aa0ba902b7";
    let mut request = get("/cart");
    let parent = format!("00-{trace}-{client}-01");
    request
        .headers_mut()
        .insert("traceparent", parent.parse().unwrap());
    let (_, passed_on) = rig.http1(Kind::Web, request).await;

    let span = loop {
        let document = timeout(TIMEOUT, received.recv()).await.unwrap().unwrap();
        let spans = document["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array();
        if let Some(span) = spans.unwrap().iter().find(|span| span["traceId"] == trace) {
            break span.clone();
        }
    };
    assert_eq!(span["parentSpanId"], client);
    assert_eq!(
        passed_on,
        format!("00-{trace}-{}-01", span["spanId"].as_str().unwrap())
    );
    assert_eq!(span["attributes"][0]["value"]["stringValue"], "/cart");
}
