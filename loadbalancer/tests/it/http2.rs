//! HTTP/2 connections to backends: their limits, and when the balancer closes them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body_util::BodyExt;
use loadbalancer::{Kind, Settings};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::retry::try_serve_health_check;
use crate::support::*;

const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// A server that passes each HTTP/2 connection to `serve`, and answers health checks. While
/// `is_busy` is set, new connections get no response at all.
async fn start_node<F>(is_busy: Arc<AtomicBool>, serve: fn(TcpStream) -> F) -> SocketAddr
where
    F: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();

    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let is_busy = is_busy.load(SeqCst);
            tokio::spawn(async move {
                if is_busy {
                    std::future::pending::<()>().await;
                } else if !try_serve_health_check(&mut stream).await {
                    serve(stream).await;
                }
            });
        }
    });
    addr
}

async fn start_balancer(node: SocketAddr, settings: Settings) -> Fixture {
    let fixture = Fixture::start(settings).await;
    fixture.resolver.set("nodes", [node]);
    fixture.wait_until_usable(Kind::Node, 1).await;
    fixture
}

#[tokio::test]
async fn stream_limit_opens_another_connection() {
    let node = start_node(Arc::default(), |stream| async {
        let handshake = h2::server::Builder::new()
            .max_concurrent_streams(3)
            .handshake::<_, Bytes>(stream);
        let mut connection = handshake.await.unwrap();
        let mut open_streams = Vec::new();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            if request.uri().path() == WATCH {
                let end_of_stream = false;
                open_streams.push(
                    respond
                        .send_response(Response::new(()), end_of_stream)
                        .unwrap(),
                );
            }
        }
    });
    let fixture = start_balancer(node.await, test_settings()).await;
    let client = fixture.connect_http2().await;

    // More than fit on the usual two connections, with three streams each.
    let watches = (0..20).map(|_| client.send(grpc_request(WATCH, full_body("x"))));
    for response in futures::future::try_join_all(watches).await.unwrap() {
        assert!(
            !response.headers().contains_key("grpc-status"),
            "{response:?}"
        );
    }
}

#[tokio::test]
async fn cancelled_stream_does_not_eject_the_backend() {
    let node = start_node(Arc::default(), |stream| async {
        let mut connection = h2::server::handshake(stream).await.unwrap();
        while let Some(Ok((_, mut respond))) = connection.accept().await {
            respond.send_reset(h2::Reason::CANCEL);
        }
    });
    let fixture = start_balancer(node.await, test_settings()).await;
    let client = fixture.connect_http2().await;

    for _ in 0..10 {
        assert_eq!(
            client.call("/etcdserverpb.KV/Put", "x").await.status,
            GRPC_UNAVAILABLE
        );
    }

    let pool = fixture.pool(Kind::Node);
    let unknown_outcomes = pool.broken;
    assert_eq!((unknown_outcomes, pool.backends[0].ejections), (10, 0));
}

/// Some servers end the data of every response with an empty frame. As a defence against floods, h2
/// closes a connection after 100 empty frames, and must not count these.
#[tokio::test]
async fn empty_frames_after_data_do_not_close_the_connection() {
    let node = start_node(Arc::default(), |stream| async {
        let mut connection = h2::server::handshake(stream).await.unwrap();
        while let Some(Ok((_, mut respond))) = connection.accept().await {
            let end_of_stream = false;
            let response = respond.send_response(Response::new(()), end_of_stream);
            let mut body = response.unwrap();
            body.send_data(grpc_message(b"done"), end_of_stream)
                .unwrap();
            body.send_data(Bytes::new(), end_of_stream).unwrap();

            let mut trailers = http::HeaderMap::new();
            trailers.insert("grpc-status", 0.into());
            body.send_trailers(trailers).unwrap();
        }
    });
    let fixture = start_balancer(node.await, test_settings()).await;
    let client = fixture.connect_http2().await;

    // A write is not repeated on a new connection, so a closed one would fail it.
    for number in 0..300 {
        let response = client.call("/etcdserverpb.KV/Put", "x").await;
        assert_eq!(response.status, GRPC_OK, "call {number}");
    }
}

/// Sends an endless response on the first stream, and then reads nothing more, not even pings.
async fn send_without_reading(mut stream: TcpStream) {
    // HTTP/2 frames: the length (3 bytes), type, flags and stream ID (4 bytes), then the payload.
    // `0x88` is `:status: 200` in HPACK.
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    const STATUS_200: [u8; 10] = [0, 0, 1, 1, 4, 0, 0, 0, 1, 0x88];
    const DATA: [u8; 10] = [0, 0, 1, 0, 0, 0, 0, 0, 1, b'x'];
    const PREFACE_BYTES: usize = 24;
    const HEADERS_TYPE: u8 = 1;

    let _: std::io::Result<()> = async {
        stream.write_all(&SETTINGS).await?;
        stream.read_exact(&mut [0; PREFACE_BYTES]).await?;

        // Skip frames up to and including the head of the request.
        loop {
            let mut frame_header = [0; 9];
            stream.read_exact(&mut frame_header).await?;
            let [_, length_high, length_low, frame_type, ..] = frame_header;
            let length = usize::from(u16::from_be_bytes([length_high, length_low]));
            stream.read_exact(&mut vec![0; length]).await?;
            if frame_type == HEADERS_TYPE {
                break;
            }
        }

        stream.write_all(&STATUS_200).await?;
        stream.set_nodelay(true)?;
        loop {
            stream.write_all(&DATA).await?;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
    .await;
}

#[tokio::test]
async fn connection_that_delivers_data_survives_missed_checks_and_pings() {
    let is_busy = Arc::<AtomicBool>::default();
    let mut settings = test_settings();
    settings.check.timeout = Duration::from_millis(300);
    let fixture = start_balancer(
        start_node(Arc::clone(&is_busy), send_without_reading).await,
        settings,
    )
    .await;

    let mut body = fixture
        .connect_http2()
        .await
        .send(grpc_request(WATCH, full_body("x")))
        .await
        .unwrap()
        .into_body();

    is_busy.store(true, SeqCst);
    // At 5 ms a frame, this lasts at least twice as long as a check (300 ms) and a ping (500 ms)
    // may take together.
    for _ in 0..320 {
        let frame = body.frame().await.unwrap().unwrap();
        assert!(frame.is_data(), "{frame:?}");
    }
}
