//! Traces and request IDs. A process has only one trace exporter, so its settings are tested in
//! tests/system/traces.rs instead.

use http_body_util::BodyExt;
use loadbalancer::Kind;
use tokio::time::timeout;

use crate::support::*;

const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

/// The ID of a request with these headers. The backend and the client must get the same one.
async fn request_id_for(fixture: &Fixture, headers: &[(&'static str, &str)]) -> String {
    let mut request = get_request("/");
    for (name, value) in headers {
        let value = http::HeaderValue::from_bytes(value.as_bytes()).unwrap();
        request.headers_mut().append(*name, value);
    }

    let (response, id_at_backend) = fixture.send_http1(Kind::Web, request).await;
    let ids_at_client: Vec<_> = response.headers().get_all("x-request-id").iter().collect();
    assert_eq!(ids_at_client, [&id_at_backend], "{headers:?}");
    id_at_backend
}

#[tokio::test]
async fn backend_and_client_get_the_same_valid_request_id() {
    // The app responds with the IDs that it has received, and sets an ID header of its own.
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

    let traceparent_value = format!("00-{TRACE_ID}-00f067aa0ba902b7-00");
    let traceparent = ("traceparent", traceparent_value.as_str());
    assert_eq!(request_id_for(&fixture, &[traceparent]).await, TRACE_ID);

    // An ID is kept if it is safe to log and has at most 128 characters. Otherwise the trace ID
    // replaces it.
    for valid_id in [
        "f47ac10b-58cc-4372-a567-0e02b2c3d479",
        "a/b+c==",
        &"x".repeat(128),
    ] {
        assert_eq!(
            request_id_for(&fixture, &[traceparent, ("x-request-id", valid_id)]).await,
            valid_id
        );
    }

    for invalid_id in [
        "",
        "two words",
        "a\"b",
        "<b>",
        "a\tb",
        "é",
        &"x".repeat(129),
    ] {
        assert_eq!(
            request_id_for(&fixture, &[traceparent, ("x-request-id", invalid_id)]).await,
            TRACE_ID
        );
    }

    let duplicate_ids = [traceparent, ("x-request-id", "a"), ("x-request-id", "b")];
    assert_eq!(request_id_for(&fixture, &duplicate_ids).await, TRACE_ID);

    // A proxy removes the headers that `Connection` lists, but the ID must reach the backend.
    for listed_headers in ["x-request-id", "close, X-Request-ID"] {
        assert_eq!(
            request_id_for(&fixture, &[traceparent, ("connection", listed_headers)]).await,
            TRACE_ID
        );
    }
}

/// The balancer's span is a child of the client's span, and the parent of the backend's spans.
#[tokio::test]
async fn traces_are_exported() {
    let (export_sender, mut exports) = tokio::sync::mpsc::unbounded_channel();
    let collector = TestBackend::start(move |request| {
        let export_sender = export_sender.clone();
        async move {
            assert_eq!(request.uri().path(), "/v1/traces");
            let body = request.into_body().collect().await.unwrap().to_bytes();
            export_sender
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

    let trace_id = "0af7651916cd43dd8448eb211c80319c";
    let client_span_id = "00f067aa0ba902b7";
    let mut request = get_request("/cart");
    let traceparent = format!("00-{trace_id}-{client_span_id}-01");
    request
        .headers_mut()
        .insert("traceparent", traceparent.parse().unwrap());
    let (_, forwarded_traceparent) = fixture.send_http1(Kind::Web, request).await;

    let span = loop {
        let document = timeout(TIMEOUT, exports.recv()).await.unwrap().unwrap();
        let spans = document["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array();
        if let Some(span) = spans
            .unwrap()
            .iter()
            .find(|span| span["traceId"] == trace_id)
        {
            break span.clone();
        }
    };

    assert_eq!(span["parentSpanId"], client_span_id);
    assert_eq!(
        forwarded_traceparent,
        format!("00-{trace_id}-{}-01", span["spanId"].as_str().unwrap())
    );
    assert_eq!(span["attributes"][0]["value"]["stringValue"], "/cart");
}
