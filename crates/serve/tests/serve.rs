//! Misbehaving and ordinary clients on a real port.
//!
//! `Clients::new` takes the limits on connections and on concurrent requests, in that order.

// Tests and their helpers panic on the first unexpected result.
#![allow(clippy::unwrap_used)]

use std::{convert::Infallible, net::SocketAddr, time::Duration};

use bytes::Bytes;
use futures::FutureExt;
use h2::{Reason, client::SendRequest};
use http::{Request, Response};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::Incoming;
use kv_serve::{Clients, Port, Security, Sender, Timing, Upgrade};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};
use tokio_util::sync::CancellationToken;

/// Timeout for silent connections, in the test that waits for it.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for everything that should succeed.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Flow-control window of requests.
const WINDOW_BYTES: u32 = 64 << 10;
/// More than the buffers of a socket hold.
const LARGE_BYTES: usize = 16 << 20;

// Values for the `end_of_stream` argument of h2's methods.
const END_OF_STREAM: bool = true;
const MORE_DATA_FOLLOWS: bool = false;

type Body = UnsyncBoxBody<Bytes, Infallible>;

/// `/echo` returns the size of the request, `/hold` never ends and reads nothing, `/metadata`
/// returns the length of the header `x-long`, `/large` returns [`LARGE_BYTES`], `/upgrade` switches
/// to a protocol that sends everything back.
async fn handle_request(request: Request<Incoming>) -> Response<Body> {
    let length = match request.uri().path() {
        "/hold" => {
            let endless = StreamBody::new(futures::stream::once(async move {
                let _unread = request;
                std::future::pending().await
            }));
            return Response::new(endless.boxed_unsync());
        }
        "/upgrade" => {
            let echo = Upgrade::new(|stream| {
                let (mut reader, mut writer) = tokio::io::split(stream);
                async move { drop(tokio::io::copy(&mut reader, &mut writer).await) }.boxed()
            });
            let response = Response::builder().status(101).extension(echo);
            return response.body(Body::default()).unwrap();
        }
        "/large" => return Response::new(Full::from(vec![b'x'; LARGE_BYTES]).boxed_unsync()),
        "/metadata" => request.headers()["x-long"].len(),
        _ => request
            .into_body()
            .collect()
            .await
            .map_or(0, |body| body.to_bytes().len()),
    };
    Response::new(Full::from(length.to_string()).boxed_unsync())
}

fn spawn_server(
    listener: TcpListener,
    clients: Clients,
    first_request_timeout: Duration,
) -> CancellationToken {
    let stop = CancellationToken::new();
    let port = Port {
        security: Security::Plain,
        clients,
        timing: Timing {
            first: first_request_timeout,
            ..Timing::default()
        },
        window_bytes: WINDOW_BYTES,
        stop: stop.clone(),
        drain_timeout: TEST_TIMEOUT,
    };
    tokio::spawn(port.serve(listener, |_: Sender| handle_request));
    stop
}

/// Starts a server whose timeout for silent connections does not expire during a test.
async fn start_server(clients: &Clients) -> SocketAddr {
    start_server_with_timeout(2 * TEST_TIMEOUT, clients).await
}

/// Starts a server that closes connections without a request after this time.
async fn start_server_with_timeout(
    first_request_timeout: Duration,
    clients: &Clients,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    spawn_server(listener, clients.clone(), first_request_timeout);
    address
}

async fn connect_http2(address: SocketAddr) -> SendRequest<Bytes> {
    let mut builder = h2::client::Builder::new();
    builder.max_header_list_size(4 << 20);
    let stream = TcpStream::connect(address).await.unwrap();
    let (sender, connection) = builder.handshake(stream).await.unwrap();
    tokio::spawn(connection);
    sender
}

fn post_request(path: &str) -> Request<()> {
    Request::post(format!("http://server.test{path}"))
        .body(())
        .unwrap()
}

/// Sends a request without a body, and returns the response.
async fn fetch_http2(
    sender: &SendRequest<Bytes>,
    request: Request<()>,
) -> Result<String, h2::Error> {
    let fetch = async {
        let (response, _) = sender
            .clone()
            .ready()
            .await?
            .send_request(request, END_OF_STREAM)?;
        let mut body = response.await?.into_body();
        let data = body.data().await.transpose()?.unwrap_or_default();
        Ok(String::from_utf8_lossy(&data).into_owned())
    };
    tokio::time::timeout(TEST_TIMEOUT, fetch)
        .await
        .expect("an answer")
}

/// Writes bytes to a connection, and returns the result of the next read.
async fn exchange_raw(stream: &mut TcpStream, bytes: &[u8]) -> String {
    stream.write_all(bytes).await.unwrap();
    let mut response = vec![0; 4096];
    let read = tokio::time::timeout(TEST_TIMEOUT, stream.read(&mut response));
    let length = read.await.expect("an answer").unwrap();
    String::from_utf8_lossy(&response[..length]).into_owned()
}

#[tokio::test]
async fn only_a_port_with_large_windows_accepts_large_frames() {
    // A frame may have 1/32 of the window, but at least 16 KiB and at most 256 KiB.
    for (window_bytes, frame_bytes) in [(WINDOW_BYTES, 16_u32 << 10), (8 << 20, 256 << 10)] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let port = Port {
            security: Security::Plain,
            clients: Clients::new(100, 100),
            timing: Timing::default(),
            window_bytes,
            stop: CancellationToken::new(),
            drain_timeout: TEST_TIMEOUT,
        };
        tokio::spawn(port.serve(listener, |_: Sender| handle_request));

        stream
            .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            .await
            .unwrap();
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.unwrap();
        // The first frame is SETTINGS. It is short, so the lowest byte of its length suffices.
        let mut settings = vec![0; head[2].into()];
        stream.read_exact(&mut settings).await.unwrap();

        // A setting has six bytes, and SETTINGS_MAX_FRAME_SIZE has the ID 5.
        let max_frame_size = [&[0, 5], &frame_bytes.to_be_bytes()[..]].concat();
        assert!(
            settings.chunks(6).any(|setting| setting == max_frame_size),
            "{settings:?}"
        );
    }
}

const GET_REQUEST: &[u8] = b"GET /echo HTTP/1.1\r\nhost: server.test\r\n\r\n";

#[tokio::test]
async fn connections_without_a_request_are_closed_and_others_are_not() {
    let clients = Clients::new(100, 100);
    let address = start_server_with_timeout(FIRST_REQUEST_TIMEOUT, &clients).await;
    let mut http1 = TcpStream::connect(address).await.unwrap();
    assert!(
        exchange_raw(&mut http1, GET_REQUEST)
            .await
            .starts_with("HTTP/1.1 200")
    );
    let http2 = connect_http2(address).await;

    // The client sends nothing, part of the HTTP/2 preface, or part of an HTTP/1.1 header.
    for partial_request in [
        &b""[..],
        b"PRI * HTTP/2.0\r\n",
        b"GET /echo HTTP/1.1\r\nhost:",
    ] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(partial_request).await.unwrap();
        let mut rest = Vec::new();
        let read_to_end = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut rest));
        assert_eq!(
            read_to_end
                .await
                .expect("the end of the connection")
                .unwrap(),
            0
        );
    }

    // These connections are older than those that were closed.
    assert!(
        exchange_raw(&mut http1, GET_REQUEST)
            .await
            .starts_with("HTTP/1.1 200")
    );
    assert_eq!(
        fetch_http2(&http2, post_request("/echo")).await.unwrap(),
        "0"
    );
}

#[tokio::test]
async fn silent_connections_do_not_block_other_clients() {
    let clients = Clients::new(50, 100);
    let address = start_server(&clients).await;
    let mut http1 = TcpStream::connect(address).await.unwrap();
    assert!(
        exchange_raw(&mut http1, GET_REQUEST)
            .await
            .starts_with("HTTP/1.1 200")
    );
    let busy_connection = connect_http2(address).await;
    let (open_response, _upload) = busy_connection
        .clone()
        .send_request(post_request("/hold"), MORE_DATA_FOLLOWS)
        .unwrap();
    let open_response = open_response.await.unwrap();

    let mut silent_connections = Vec::new();
    for _ in 0..200 {
        // One at a time: connections beyond the listen backlog would be accepted a second later,
        // after those that follow.
        silent_connections.push(TcpStream::connect(address).await.unwrap());
    }

    assert_eq!(
        fetch_http2(&connect_http2(address).await, post_request("/echo"))
            .await
            .unwrap(),
        "0"
    );
    assert!(
        exchange_raw(&mut http1, GET_REQUEST)
            .await
            .starts_with("HTTP/1.1 200")
    );
    assert_eq!(
        fetch_http2(&busy_connection, post_request("/echo"))
            .await
            .unwrap(),
        "0"
    );
    assert!(clients.connections() <= 50);
    drop((silent_connections, open_response));
}

#[tokio::test]
async fn cancelled_requests_do_not_close_their_connection() {
    let address = start_server(&Clients::new(10, 10_000)).await;
    let sender = connect_http2(address).await;
    let (open_response, _upload) = sender
        .clone()
        .send_request(post_request("/hold"), MORE_DATA_FOLLOWS)
        .unwrap();
    let mut open_body = open_response.await.unwrap().into_body();

    // By default, h2 closes a connection after 20 or 1024 resets, depending on their kind.
    for _ in 0..3_000 {
        let (_, mut upload) = sender
            .clone()
            .ready()
            .await
            .unwrap()
            .send_request(post_request("/echo"), MORE_DATA_FOLLOWS)
            .unwrap();
        upload.send_reset(Reason::CANCEL);
    }

    assert_eq!(
        fetch_http2(&sender, post_request("/echo")).await.unwrap(),
        "0"
    );
    let next_chunk = open_body.data().now_or_never();
    assert!(
        next_chunk.is_none(),
        "the other request ended: {next_chunk:?}"
    );
}

#[tokio::test]
async fn metadata_may_be_as_long_as_with_etcd() {
    let sender = connect_http2(start_server(&Clients::new(10, 10)).await).await;
    for length in [20 << 10, 100 << 10, 1900 << 10] {
        let mut request = post_request("/metadata");
        request
            .headers_mut()
            .insert("x-long", "x".repeat(length).parse().unwrap());
        assert_eq!(
            fetch_http2(&sender, request).await.unwrap(),
            length.to_string()
        );
    }
}

#[tokio::test]
async fn an_http1_request_may_have_128_headers() {
    let address = start_server(&Clients::new(10, 10)).await;
    for (count, status) in [(128, "HTTP/1.1 200"), (129, "HTTP/1.1 431")] {
        let extra_headers: String = (1..count).map(|n| format!("x-{n}: a\r\n")).collect();
        let head = format!("GET /echo HTTP/1.1\r\nhost: a\r\n{extra_headers}\r\n");
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(head.as_bytes()).await.unwrap();

        let mut response = [0; 12];
        stream.read_exact(&mut response).await.unwrap();
        assert_eq!(
            String::from_utf8_lossy(&response),
            status,
            "{count} headers"
        );
    }
}

/// A balancer sends requests of many clients on one connection.
#[tokio::test]
async fn unread_request_body_does_not_delay_other_requests() {
    let sender = connect_http2(start_server(&Clients::new(10, 1_000)).await).await;
    let mut open_requests = Vec::new();
    for _ in 0..200 {
        let (response, mut upload) = sender
            .clone()
            .ready()
            .await
            .unwrap()
            .send_request(post_request("/hold"), MORE_DATA_FOLLOWS)
            .unwrap();
        upload
            .send_data(Bytes::from(vec![0; 1 << 20]), MORE_DATA_FOLLOWS)
            .unwrap();
        open_requests.push((response.await.unwrap(), upload));
    }

    let (response, mut upload) = sender
        .clone()
        .ready()
        .await
        .unwrap()
        .send_request(post_request("/echo"), MORE_DATA_FOLLOWS)
        .unwrap();
    upload
        .send_data(Bytes::from(vec![0; 1 << 20]), END_OF_STREAM)
        .unwrap();

    let response = tokio::time::timeout(TEST_TIMEOUT, response)
        .await
        .expect("an answer")
        .unwrap();
    assert_eq!(
        response.into_body().data().await.unwrap().unwrap(),
        (1 << 20).to_string()
    );
}

#[tokio::test]
async fn a_client_with_too_many_requests_gets_an_error() {
    let clients = Clients::new(10, 100);
    let sender = connect_http2(start_server(&clients).await).await;
    let mut open_requests = Vec::new();
    // A client on its own may use half of the limit on requests.
    for _ in 0..50 {
        let (response, upload) = sender
            .clone()
            .ready()
            .await
            .unwrap()
            .send_request(post_request("/hold"), MORE_DATA_FOLLOWS)
            .unwrap();
        open_requests.push((response.await.unwrap(), upload));
    }

    let rejection = fetch_http2(&sender, post_request("/echo")).await.unwrap();
    assert!(
        rejection.contains("too many concurrent requests"),
        "{rejection}"
    );

    open_requests.clear();
    // Retry until the server has noticed that the open requests have ended.
    while fetch_http2(&sender, post_request("/echo")).await.unwrap() != "0" {}
    assert!(clients.requests_refused() >= 1);
}

#[tokio::test]
async fn an_upgraded_connection_counts_as_a_request_in_progress() {
    const UPGRADE: &[u8] = b"GET /upgrade HTTP/1.1\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n";
    for (clients, expected_status) in [
        (Clients::new(1, 100), "HTTP/1.1 503"),
        // A client on its own may use half of the limit on requests, which is one here.
        (Clients::new(100, 2), "HTTP/1.1 429"),
    ] {
        let address = start_server(&clients).await;
        let mut upgraded = TcpStream::connect(address).await.unwrap();
        assert!(
            exchange_raw(&mut upgraded, UPGRADE)
                .await
                .starts_with("HTTP/1.1 101")
        );
        assert_eq!(exchange_raw(&mut upgraded, b"hello").await, "hello");

        let mut other = TcpStream::connect(address).await.unwrap();
        let response = exchange_raw(&mut other, GET_REQUEST).await;
        assert!(response.starts_with(expected_status), "{response}");
        assert_eq!(
            exchange_raw(&mut upgraded, b"still there").await,
            "still there"
        );
    }
}

/// When its output pipe is full, curl stops reading from the socket, so it answers no pings either.
#[tokio::test]
async fn http2_client_that_ignores_pings_is_closed_only_after_the_timeout() {
    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let clients = Clients::new(100, 100);
    let mut stream = TcpStream::connect(start_server(&clients).await)
        .await
        .unwrap();
    stream.write_all(PREFACE_AND_SETTINGS).await.unwrap();
    stream.read_u8().await.unwrap();

    let idle_timeout = Timing::default().next;
    tokio::time::pause();
    tokio::time::sleep(idle_timeout * 9 / 10).await;
    assert_eq!(clients.connections(), 1);
    tokio::time::sleep(idle_timeout).await;
    assert_eq!(clients.connections(), 0);
}

#[tokio::test]
async fn a_client_can_finish_sending_a_request_that_was_answered_early() {
    let mut stream = TcpStream::connect(start_server(&Clients::new(100, 100)).await)
        .await
        .unwrap();
    let head = b"PUT /metadata HTTP/1.1\r\nx-long: a\r\ncontent-length: 1000000\r\n\r\n";
    stream.write_all(head).await.unwrap();
    stream.read_to_end(&mut Vec::new()).await.unwrap();

    // A closed socket would answer the first part with a reset.
    for _ in 0..3 {
        stream.write_all(b"part").await.unwrap();
    }
}

#[tokio::test]
async fn a_response_announces_the_close_that_an_unread_body_causes() {
    let address = start_server(&Clients::new(100, 100)).await;
    for (path, length, is_closed) in [
        ("/metadata", 1_000_000, true),
        // A body that has arrived is skipped, and the connection stays open.
        ("/metadata", 4, false),
        ("/echo", 4, false),
    ] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request =
            format!("PUT {path} HTTP/1.1\r\nx-long: a\r\ncontent-length: {length}\r\n\r\npart");
        let response = exchange_raw(&mut stream, request.as_bytes()).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert_eq!(
            response.contains("connection: close"),
            is_closed,
            "{response}"
        );

        if !is_closed {
            let next = exchange_raw(&mut stream, b"GET /echo HTTP/1.1\r\n\r\n").await;
            assert!(next.starts_with("HTTP/1.1 200"), "{next}");
        }
    }
}

#[tokio::test]
async fn the_last_response_of_a_connection_arrives_whole() {
    let address = start_server(&Clients::new(100, 100)).await;
    for (head, body) in [
        ("GET /echo HTTP/1.1\r\nconnection: close", "0".to_owned()),
        ("GET /echo HTTP/1.0", "0".to_owned()),
        ("GET /large HTTP/1.0", "x".repeat(LARGE_BYTES)),
    ] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("{head}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();

        let mut response = String::new();
        let read = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_string(&mut response));
        read.await.expect("the end of the connection").unwrap();
        assert!(response.ends_with(&format!("\r\n\r\n{body}")), "{head}");
    }
}

#[tokio::test]
async fn all_http2_clients_above_the_limit_are_served_in_turn() {
    let clients = Clients::new(1, 100);
    let address = start_server(&clients).await;
    let mut busy_connection = TcpStream::connect(address).await.unwrap();
    exchange_raw(
        &mut busy_connection,
        b"GET /hold HTTP/1.1\r\nhost: server.test\r\n\r\n",
    )
    .await;

    // Four are accepted above the limit, one waits for a permit, and one is in the kernel's queue.
    let calls = [(); 6].map(|()| {
        tokio::spawn(async move {
            fetch_http2(&connect_http2(address).await, post_request("/echo")).await
        })
    });
    // The server has counted all but the one in the kernel's queue.
    while clients.connections_refused() < 5 {
        tokio::task::yield_now().await;
    }
    drop(busy_connection);

    for call in calls {
        assert_eq!(call.await.unwrap().unwrap(), "0");
    }
}
