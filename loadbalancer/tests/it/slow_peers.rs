//! Clients that send slowly, and backends that stall in a response.
//!
//! In the HTTP messages of these tests, `|` stands for CRLF.

use loadbalancer::Kind;

use crate::connections::{RawConnection, ScriptedBackend};
use crate::support::*;

const GET: &str = "GET / HTTP/1.1|host: a||";

async fn start_with_response_timeout() -> ScriptedBackend {
    let mut settings = test_settings();
    settings.limits.response_timeout = RESPONSE_TIMEOUT;
    ScriptedBackend::with_settings(settings).await
}

#[tokio::test]
async fn a_form_reaches_its_backend_only_when_it_is_complete() {
    let mut scripted = ScriptedBackend::new().await;
    // The balancer sends status 100 when it begins to read the body.
    let head = "POST /form HTTP/1.1|host: a|content-length: 6|expect: 100-continue||";
    let mut slow = scripted.connect_and_send(head).await;
    slow.read_until("100 Continue||").await;
    slow.send("abc").await;

    // A backend with one worker would not get to this request if the form had connected first.
    let (_other, mut backend) = scripted.send_and_accept(GET).await;
    assert!(backend.read_until("||").await.starts_with("GET / "));

    slow.send("def").await;
    let request = scripted.accept().await.read_until("||abcdef").await;
    assert!(request.starts_with("POST /form "));
}

#[tokio::test]
async fn a_form_that_stays_incomplete_is_rejected_and_reaches_no_backend() {
    let scripted = start_with_response_timeout().await;
    let head = "POST /form HTTP/1.1|host: a|content-length: 6|expect: 100-continue||";
    let mut client = scripted.connect_and_send(head).await;
    client.read_until("100 Continue||").await;

    skip_response_timeout().await;

    assert_eq!(client.read_until("|").await, "HTTP/1.1 400 Bad Request|");
    assert_eq!(scripted.fixture.pool(Kind::Web).backends[0].requests, 0);
}

/// Starts a response with these headers and this part of its body, and lets the timeout pass.
async fn stall_response(headers_and_body: &str) -> (ScriptedBackend, RawConnection, RawConnection) {
    let mut scripted = start_with_response_timeout().await;
    let (mut client, mut backend) = scripted.send_and_accept(GET).await;
    backend.read_until("||").await;
    backend
        .send(&format!("HTTP/1.1 200 OK|{headers_and_body}"))
        .await;
    client.read_until("abc").await;

    skip_response_timeout().await;
    (scripted, client, backend)
}

#[tokio::test]
async fn a_response_that_stalls_is_cut_off() {
    let (_balancer, mut client, mut backend) =
        stall_response("transfer-encoding: chunked||3|abc|").await;

    // No last chunk makes the response look complete.
    assert_eq!(client.read_until_closed().await, "|");
    assert_eq!(backend.read_until_closed().await, "");
}

#[tokio::test]
async fn server_sent_events_may_stay_idle() {
    let start = "content-type: text/event-stream; charset=utf-8|transfer-encoding: chunked||3|abc|";
    let (_balancer, mut client, mut backend) = stall_response(start).await;

    backend.send("3|def|").await;
    client.read_until("def").await;
}
