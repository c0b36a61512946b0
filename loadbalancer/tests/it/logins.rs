//! A connection on which a client has logged in with NTLM or Negotiate serves only that client.
//!
//! In the HTTP messages of these tests, `|` stands for CRLF.

use loadbalancer::Kind;
use tokio::net::TcpStream;

use crate::connections::{RawConnection, ScriptedBackend};
use crate::support::*;

const GET: &str = "GET / HTTP/1.1|host: a||";
const NO_CONTENT: &str = "HTTP/1.1 204 No Content||";

fn login_request(scheme: &str) -> String {
    format!("GET / HTTP/1.1|host: a|authorization: {scheme} dG9rZW4=||")
}

async fn respond(client: &mut RawConnection, backend: &mut RawConnection) {
    backend.read_until("||").await;
    backend.send(NO_CONTENT).await;
    assert!(client.read_until("||").await.starts_with("HTTP/1.1 204"));
}

#[tokio::test]
async fn only_the_client_that_has_logged_in_gets_its_connection() {
    for scheme in ["NTLM", "negotiate", "Kerberos"] {
        let mut scripted = ScriptedBackend::new().await;
        let (mut user, mut logged_in) = scripted.send_and_accept(&login_request(scheme)).await;
        respond(&mut user, &mut logged_in).await;

        // Another visitor has the same address, and still needs a connection of its own.
        let (mut visitor, mut anonymous) = scripted.send_and_accept(GET).await;
        respond(&mut visitor, &mut anonymous).await;

        // The login lasts, although later requests have no credentials.
        for _ in 0..3 {
            user.send(GET).await;
            respond(&mut user, &mut logged_in).await;
            visitor.send(GET).await;
            respond(&mut visitor, &mut anonymous).await;
        }
    }
}

#[tokio::test]
async fn a_page_for_a_client_that_has_logged_in_is_not_cached() {
    let mut scripted = ScriptedBackend::new().await;
    let (mut user, mut logged_in) = scripted.send_and_accept(&login_request("NTLM")).await;
    respond(&mut user, &mut logged_in).await;

    user.send(GET).await;
    logged_in.read_until("||").await;
    logged_in
        .send("HTTP/1.1 200 OK|cache-control: s-maxage=60|content-length: 5||inbox")
        .await;
    user.read_until("inbox").await;

    let (mut visitor, mut anonymous) = scripted.send_and_accept(GET).await;
    respond(&mut visitor, &mut anonymous).await;
}

#[tokio::test]
async fn clients_of_a_trusted_proxy_share_no_login() {
    let mut settings = test_settings();
    settings.trusted_proxies = vec!["127.0.0.1".parse().unwrap()];
    let mut scripted = ScriptedBackend::with_settings(settings).await;
    let from = |client: &str, request: &str| {
        request.replace("||", &format!("|x-forwarded-for: {client}||"))
    };

    let login = from("192.0.2.1", &login_request("NTLM"));
    let (mut proxy, mut logged_in) = scripted.send_and_accept(&login).await;
    respond(&mut proxy, &mut logged_in).await;

    proxy.send(&from("192.0.2.2", GET)).await;
    respond(&mut proxy, &mut scripted.accept().await).await;
    proxy.send(&from("192.0.2.1", GET)).await;
    respond(&mut proxy, &mut logged_in).await;
}

#[tokio::test]
async fn the_steps_of_a_login_reach_the_same_instance() {
    let apps = [TestBackend::echo("a").await, TestBackend::echo("b").await];
    let fixture = Fixture::with_apps(&[&apps[0], &apps[1]]).await;
    let mut user = RawConnection::new(TcpStream::connect(fixture.addr(Kind::Web)).await.unwrap());

    for _ in 0..4 {
        user.send(&login_request("NTLM")).await;
        user.read_until("||").await;
        user.read_until(":").await;
    }

    let mut counts = apps.each_ref().map(TestBackend::request_count);
    counts.sort_unstable();
    assert_eq!(counts, [0, 4]);
}
