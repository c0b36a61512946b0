//! Uploads that the backend rejects or answers early, or that the client aborts.

use http_body_util::BodyExt;
use loadbalancer::{Kind, State};
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::support::*;

/// More than fits in the buffers of both connections.
const UPLOAD_BYTES: usize = 32 << 20;

/// A backend that sends this response and closes the connection, without reading most of the body.
async fn start_rejecting_backend(response: &'static [u8]) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();

    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut head = vec![0; 1024];
                let n = stream.read(&mut head).await.unwrap();
                let response: &[u8] = if head[..n].starts_with(b"GET /readyz") {
                    b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
                } else {
                    // Part of the body has arrived, so closing resets the connection.
                    stream.readable().await.unwrap();
                    response
                };
                let _ = stream.write_all(response).await;
            });
        }
    });
    addr
}

async fn start_balancer(app: SocketAddr) -> Fixture {
    let fixture = Fixture::start(test_settings()).await;
    // `apps` is the host name under which `test_settings` looks for web apps.
    fixture.resolver.set("apps", [app]);
    fixture.wait_until_usable(Kind::Web, 1).await;
    fixture
}

/// Uploads and reads at the same time, as clients do. Returns everything that was received.
async fn upload_large_body(addr: SocketAddr) -> String {
    let (mut read, mut write) = TcpStream::connect(addr).await.unwrap().into_split();
    let head = format!("PUT /x HTTP/1.1\r\nhost: b.test\r\ncontent-length: {UPLOAD_BYTES}\r\n\r\n");
    let sending = tokio::spawn(async move {
        write.write_all(head.as_bytes()).await?;
        write.write_all(&vec![b'x'; UPLOAD_BYTES]).await
    });

    let mut response = Vec::new();
    let reading = async {
        let mut buf = vec![0; 4096];
        while let Ok(n @ 1..) = read.read(&mut buf).await {
            response.extend_from_slice(&buf[..n]);
        }
    };
    tokio::time::timeout(TIMEOUT, reading).await.unwrap();
    sending.abort();
    String::from_utf8(response).unwrap()
}

#[tokio::test]
async fn response_that_rejects_an_upload_reaches_the_client() {
    let app = start_rejecting_backend(
        b"HTTP/1.1 413 Payload Too Large\r\ncontent-length: 5\r\nconnection: close\r\n\r\nlarge",
    )
    .await;
    let fixture = start_balancer(app).await;

    for _ in 0..20 {
        let response = upload_large_body(fixture.addr(Kind::Web)).await;
        assert!(
            response.starts_with("HTTP/1.1 413 ") && response.ends_with("large"),
            "{response}"
        );
    }

    let snapshot = fixture.backend(Kind::Web, app).unwrap();
    assert_eq!(
        (snapshot.errors, snapshot.ejections, snapshot.state),
        (0, 0, State::Up)
    );
}

#[tokio::test]
async fn a_backend_that_closes_during_an_upload_is_not_ejected() {
    let app = start_rejecting_backend(b"").await;
    let fixture = start_balancer(app).await;

    for _ in 0..10 {
        let response = upload_large_body(fixture.addr(Kind::Web)).await;
        assert!(response.starts_with("HTTP/1.1 502 "), "{response}");
    }

    let snapshot = fixture.backend(Kind::Web, app).unwrap();
    assert_eq!(
        (snapshot.errors, snapshot.ejections, snapshot.state),
        (0, 0, State::Up)
    );
}

#[tokio::test]
async fn an_upload_aborted_by_the_client_ejects_no_backend() {
    let app = TestBackend::echo("app").await;
    let fixture = Fixture::with_apps(&[&app]).await;

    for _ in 0..10 {
        let mut client = TcpStream::connect(fixture.addr(Kind::Web)).await.unwrap();
        let partial_request = format!(
            "PUT /x HTTP/1.1\r\nhost: b.test\r\ncontent-length: {STREAMED_BODY_BYTES}\r\n\r\nxxx"
        );
        client.write_all(partial_request.as_bytes()).await.unwrap();
        fixture
            .wait_until(Kind::Web, "sent", |pool| pool.backends[0].in_flight == 1)
            .await;

        drop(client);
        fixture
            .wait_until(Kind::Web, "over", |pool| pool.backends[0].in_flight == 0)
            .await;
    }

    let snapshot = fixture.backend(Kind::Web, app.addr).unwrap();
    assert_eq!(
        (snapshot.requests, snapshot.errors, snapshot.ejections),
        (10, 0, 0)
    );
}

#[tokio::test]
async fn an_upload_that_outlasts_its_response_stays_in_flight_and_arrives() {
    let (part_sender, mut parts) = tokio::sync::mpsc::unbounded_channel();
    let app = TestBackend::start(move |request| {
        let part_sender = part_sender.clone();
        tokio::spawn(async move {
            let mut body = request.into_body();
            while let Some(Ok(frame)) = body.frame().await {
                part_sender.send(frame.into_data().unwrap()).unwrap();
            }
        });
        async { http::Response::new(full_body("early")) }
    })
    .await;
    let fixture = Fixture::with_apps(&[&app]).await;

    let mut client = TcpStream::connect(fixture.addr(Kind::Web)).await.unwrap();
    // Only the first chunk of the body is sent before the response arrives.
    let partial_request =
        b"PUT /x HTTP/1.1\r\nhost: b.test\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n";
    client.write_all(partial_request).await.unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"early") {
        assert_ne!(client.read_buf(&mut response).await.unwrap(), 0);
    }
    assert_eq!(fixture.backend(Kind::Web, app.addr).unwrap().in_flight, 1);

    let mut next_part = async || {
        tokio::time::timeout(TIMEOUT, parts.recv())
            .await
            .unwrap()
            .unwrap()
    };
    assert_eq!(next_part().await, "abc");
    client.write_all(b"3\r\ndef\r\n0\r\n\r\n").await.unwrap();
    assert_eq!(next_part().await, "def");
    fixture
        .wait_until(Kind::Web, "over", |pool| pool.backends[0].in_flight == 0)
        .await;
}
