//! Misbehaving and ordinary clients on a real port.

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
const FIRST: Duration = Duration::from_secs(1);
/// Timeout for everything that should succeed.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Flow-control window of requests.
const WINDOW_BYTES: u32 = 64 << 10;

type Body = UnsyncBoxBody<Bytes, Infallible>;

/// `/echo` returns the size of the request, `/hold` never ends and reads nothing, `/metadata`
/// returns the length of the header `x-long`, `/upgrade` switches to a protocol that sends
/// everything back.
async fn answer(request: Request<Incoming>) -> Response<Body> {
    let text = match request.uri().path() {
        "/hold" => {
            let endless = StreamBody::new(futures::stream::once(async move {
                let _unread = request;
                std::future::pending().await
            }));
            return Response::new(endless.boxed_unsync());
        }
        "/upgrade" => {
            let echo = Upgrade::new(|stream| {
                let (mut from, mut to) = tokio::io::split(stream);
                async move { drop(tokio::io::copy(&mut from, &mut to).await) }.boxed()
            });
            let response = Response::builder().status(101).extension(echo);
            return response.body(Body::default()).unwrap();
        }
        "/metadata" => request.headers()["x-long"].len(),
        _ => request
            .into_body()
            .collect()
            .await
            .map_or(0, |body| body.to_bytes().len()),
    };
    Response::new(Full::from(text.to_string()).boxed_unsync())
}

fn serve(listener: TcpListener, clients: Clients, first: Duration) -> CancellationToken {
    let stop = CancellationToken::new();
    let port = Port {
        security: Security::Plain,
        clients,
        timing: Timing {
            first,
            ..Timing::default()
        },
        window_bytes: WINDOW_BYTES,
        stop: stop.clone(),
        drain_timeout: TEST_TIMEOUT,
    };
    tokio::spawn(port.serve(listener, |_: Sender| answer));
    stop
}

async fn start(clients: &Clients) -> SocketAddr {
    start_closing_after(2 * TEST_TIMEOUT, clients).await
}

/// Starts a server that closes connections without a request after this time.
async fn start_closing_after(first: Duration, clients: &Clients) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    serve(listener, clients.clone(), first);
    address
}

async fn http2(address: SocketAddr) -> SendRequest<Bytes> {
    let mut builder = h2::client::Builder::new();
    builder.max_header_list_size(4 << 20);
    let stream = TcpStream::connect(address).await.unwrap();
    let (send, connection) = builder.handshake(stream).await.unwrap();
    tokio::spawn(connection);
    send
}

fn request(path: &str) -> Request<()> {
    Request::post(format!("http://server.test{path}"))
        .body(())
        .unwrap()
}

/// Sends a request without a body, and returns the response.
async fn ask(send: &SendRequest<Bytes>, request: Request<()>) -> Result<String, h2::Error> {
    let asked = async {
        let (response, _) = send.clone().ready().await?.send_request(request, true)?;
        let mut body = response.await?.into_body();
        let data = body.data().await.transpose()?.unwrap_or_default();
        Ok(String::from_utf8_lossy(&data).into_owned())
    };
    tokio::time::timeout(TEST_TIMEOUT, asked)
        .await
        .expect("an answer")
}

async fn says(stream: &mut TcpStream, bytes: &[u8]) -> String {
    stream.write_all(bytes).await.unwrap();
    let mut answer = vec![0; 4096];
    let read = tokio::time::timeout(TEST_TIMEOUT, stream.read(&mut answer));
    let length = read.await.expect("an answer").unwrap();
    String::from_utf8_lossy(&answer[..length]).into_owned()
}

#[tokio::test]
async fn only_a_port_with_large_windows_accepts_large_frames() {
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
        tokio::spawn(port.serve(listener, |_: Sender| answer));
        stream
            .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            .await
            .unwrap();
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.unwrap();
        let mut settings = vec![0; head[2].into()];
        stream.read_exact(&mut settings).await.unwrap();
        let max_frame_size = [&[0, 5], &frame_bytes.to_be_bytes()[..]].concat();
        assert!(
            settings.chunks(6).any(|setting| setting == max_frame_size),
            "{settings:?}"
        );
    }
}

const GET: &[u8] = b"GET /echo HTTP/1.1\r\nhost: server.test\r\n\r\n";

#[tokio::test]
async fn connections_without_a_request_are_closed_and_others_are_not() {
    let clients = Clients::new(100, 100);
    let address = start_closing_after(FIRST, &clients).await;
    let mut asked = TcpStream::connect(address).await.unwrap();
    assert!(says(&mut asked, GET).await.starts_with("HTTP/1.1 200"));
    let eager = http2(address).await;
    for said in [
        &b""[..],
        b"PRI * HTTP/2.0\r\n",
        b"GET /echo HTTP/1.1\r\nhost:",
    ] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(said).await.unwrap();
        let mut rest = Vec::new();
        let ended = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut rest));
        assert_eq!(ended.await.expect("the end of the connection").unwrap(), 0);
    }
    // These connections are older than those that were closed.
    assert!(says(&mut asked, GET).await.starts_with("HTTP/1.1 200"));
    assert_eq!(ask(&eager, request("/echo")).await.unwrap(), "0");
}

#[tokio::test]
async fn silent_connections_keep_nobody_out() {
    let clients = Clients::new(50, 100);
    let address = start(&clients).await;
    let mut asked = TcpStream::connect(address).await.unwrap();
    assert!(says(&mut asked, GET).await.starts_with("HTTP/1.1 200"));
    let busy = http2(address).await;
    let (held, _upload) = busy.clone().send_request(request("/hold"), false).unwrap();
    let held = held.await.unwrap();
    let mut silent = Vec::new();
    for _ in 0..200 {
        // One at a time: connections beyond the listen backlog would be accepted a second later,
        // after those that follow.
        silent.push(TcpStream::connect(address).await.unwrap());
    }
    assert_eq!(
        ask(&http2(address).await, request("/echo")).await.unwrap(),
        "0"
    );
    assert!(says(&mut asked, GET).await.starts_with("HTTP/1.1 200"));
    assert_eq!(ask(&busy, request("/echo")).await.unwrap(), "0");
    assert!(clients.connections() <= 50);
    drop((silent, held));
}

#[tokio::test]
async fn requests_that_are_given_up_do_not_end_their_connection() {
    let address = start(&Clients::new(10, 10_000)).await;
    let send = http2(address).await;
    let (held, _upload) = send.clone().send_request(request("/hold"), false).unwrap();
    let mut held = held.await.unwrap().into_body();
    for _ in 0..3_000 {
        let (_, mut upload) = send
            .clone()
            .ready()
            .await
            .unwrap()
            .send_request(request("/echo"), false)
            .unwrap();
        upload.send_reset(Reason::CANCEL);
    }
    assert_eq!(ask(&send, request("/echo")).await.unwrap(), "0");
    let more = held.data().now_or_never();
    assert!(more.is_none(), "the other request ended: {more:?}");
}

#[tokio::test]
async fn metadata_may_be_as_long_as_with_etcd() {
    let send = http2(start(&Clients::new(10, 10)).await).await;
    for length in [20 << 10, 100 << 10, 1900 << 10] {
        let mut request = request("/metadata");
        request
            .headers_mut()
            .insert("x-long", "x".repeat(length).parse().unwrap());
        assert_eq!(ask(&send, request).await.unwrap(), length.to_string());
    }
}

#[tokio::test]
async fn an_http1_request_may_have_128_headers() {
    let address = start(&Clients::new(10, 10)).await;
    for (count, status) in [(128, "HTTP/1.1 200"), (129, "HTTP/1.1 431")] {
        let others: String = (1..count).map(|n| format!("x-{n}: a\r\n")).collect();
        let head = format!("GET /echo HTTP/1.1\r\nhost: a\r\n{others}\r\n");
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut answer = [0; 12];
        stream.read_exact(&mut answer).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&answer), status, "{count} headers");
    }
}

/// A balancer sends requests of many clients on one connection.
#[tokio::test]
async fn an_unread_request_delays_no_other() {
    let send = http2(start(&Clients::new(10, 1_000)).await).await;
    let mut held = Vec::new();
    for _ in 0..200 {
        let (response, mut upload) = send
            .clone()
            .ready()
            .await
            .unwrap()
            .send_request(request("/hold"), false)
            .unwrap();
        upload
            .send_data(Bytes::from(vec![0; 1 << 20]), false)
            .unwrap();
        held.push((response.await.unwrap(), upload));
    }
    let (response, mut upload) = send
        .clone()
        .ready()
        .await
        .unwrap()
        .send_request(request("/echo"), false)
        .unwrap();
    upload
        .send_data(Bytes::from(vec![0; 1 << 20]), true)
        .unwrap();
    let answer = tokio::time::timeout(TEST_TIMEOUT, response)
        .await
        .expect("an answer")
        .unwrap();
    assert_eq!(
        answer.into_body().data().await.unwrap().unwrap(),
        (1 << 20).to_string()
    );
}

#[tokio::test]
async fn a_client_with_too_many_requests_gets_an_error() {
    let clients = Clients::new(10, 100);
    let send = http2(start(&clients).await).await;
    let mut held = Vec::new();
    for _ in 0..50 {
        let (response, upload) = send
            .clone()
            .ready()
            .await
            .unwrap()
            .send_request(request("/hold"), false)
            .unwrap();
        held.push((response.await.unwrap(), upload));
    }
    let refused = ask(&send, request("/echo")).await.unwrap();
    assert!(
        refused.contains("too many concurrent requests"),
        "{refused}"
    );
    held.clear();
    while ask(&send, request("/echo")).await.unwrap() != "0" {}
    assert!(clients.requests_refused() >= 1);
}

#[tokio::test]
async fn an_upgraded_connection_counts_as_a_request_in_progress() {
    const UPGRADE: &[u8] = b"GET /upgrade HTTP/1.1\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n";
    for (clients, refusal) in [
        (Clients::new(1, 100), "HTTP/1.1 503"),
        (Clients::new(100, 2), "HTTP/1.1 429"),
    ] {
        let address = start(&clients).await;
        let mut upgraded = TcpStream::connect(address).await.unwrap();
        assert!(
            says(&mut upgraded, UPGRADE)
                .await
                .starts_with("HTTP/1.1 101")
        );
        assert_eq!(says(&mut upgraded, b"hello").await, "hello");
        let mut other = TcpStream::connect(address).await.unwrap();
        let answer = says(&mut other, GET).await;
        assert!(answer.starts_with(refusal), "{answer}");
        assert_eq!(says(&mut upgraded, b"still there").await, "still there");
    }
}

/// curl in front of a full pipe reads nothing, so it answers no pings either.
#[tokio::test]
async fn an_http2_client_may_pause_but_not_for_ever() {
    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let clients = Clients::new(100, 100);
    let mut stream = TcpStream::connect(start(&clients).await).await.unwrap();
    stream.write_all(PREFACE_AND_SETTINGS).await.unwrap();
    stream.read_u8().await.unwrap();
    tokio::time::pause();
    tokio::time::sleep(Timing::default().next * 9 / 10).await;
    assert_eq!(clients.connections(), 1);
    tokio::time::sleep(Timing::default().next).await;
    assert_eq!(clients.connections(), 0);
}

#[tokio::test]
async fn a_client_can_finish_sending_a_request_that_was_answered_early() {
    let mut stream = TcpStream::connect(start(&Clients::new(100, 100)).await)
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
async fn all_http2_clients_above_the_limit_are_served_in_turn() {
    let clients = Clients::new(1, 100);
    let address = start(&clients).await;
    let mut busy = TcpStream::connect(address).await.unwrap();
    says(
        &mut busy,
        b"GET /hold HTTP/1.1\r\nhost: server.test\r\n\r\n",
    )
    .await;

    // Four are accepted above the limit, one waits for a permit, and one is in the kernel's queue.
    let calls = [(); 6]
        .map(|()| tokio::spawn(async move { ask(&http2(address).await, request("/echo")).await }));
    while clients.connections_refused() < 5 {
        tokio::task::yield_now().await;
    }
    drop(busy);

    for call in calls {
        assert_eq!(call.await.unwrap().unwrap(), "0");
    }
}
