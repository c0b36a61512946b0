//! HTTP/2 connections to backends: their limits, and when they are given up.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body_util::BodyExt;
use loadbalancer::{Config, Kind};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::retry::answered_check;
use crate::support::*;

const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// A server that passes each HTTP/2 connection to `serve`. It answers health checks until it
/// `is_busy`.
async fn node<F>(is_busy: Arc<AtomicBool>, serve: fn(TcpStream) -> F) -> SocketAddr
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
                } else if !answered_check(&mut stream).await {
                    serve(stream).await;
                }
            });
        }
    });
    addr
}

async fn in_front_of(node: SocketAddr, config: Config) -> Rig {
    let rig = Rig::start(config).await;
    rig.names.set("nodes", [node]);
    rig.until_usable(Kind::Node, 1).await;
    rig
}

#[tokio::test]
async fn streams_beyond_the_limit_of_a_connection_get_another() {
    let node = node(Arc::default(), |stream| async {
        let handshake = h2::server::Builder::new()
            .max_concurrent_streams(3)
            .handshake::<_, Bytes>(stream);
        let mut connection = handshake.await.unwrap();
        let mut held = Vec::new();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            if request.uri().path() == WATCH {
                held.push(respond.send_response(Response::new(()), false).unwrap());
            }
        }
    });
    let rig = in_front_of(node.await, config()).await;
    let client = rig.http2().await;
    let watches = (0..20).map(|_| client.send(grpc(WATCH, full("x"))));
    for response in futures::future::try_join_all(watches).await.unwrap() {
        assert!(
            !response.headers().contains_key("grpc-status"),
            "{response:?}"
        );
    }
}

#[tokio::test]
async fn a_reset_that_the_request_can_cause_ejects_no_backend() {
    let node = node(Arc::default(), |stream| async {
        let mut connection = h2::server::handshake(stream).await.unwrap();
        while let Some(Ok((_, mut respond))) = connection.accept().await {
            respond.send_reset(h2::Reason::CANCEL);
        }
    });
    let rig = in_front_of(node.await, config()).await;
    let client = rig.http2().await;
    for _ in 0..10 {
        assert_eq!(client.call("/etcdserverpb.KV/Put", "x").await.status, "14");
    }
    let pool = rig.pool(Kind::Node);
    assert_eq!((pool.broken, pool.backends[0].ejections), (10, 0));
}

/// Sends a response without end on the first stream, and reads nothing more: not even pings.
async fn only_sends(mut stream: TcpStream) {
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    const STATUS_200: [u8; 10] = [0, 0, 1, 1, 4, 0, 0, 0, 1, 0x88];
    const DATA: [u8; 10] = [0, 0, 1, 0, 0, 0, 0, 0, 1, b'x'];
    let _: std::io::Result<()> = async {
        stream.write_all(&SETTINGS).await?;
        stream.read_exact(&mut [0; 24]).await?;
        let mut head = [0; 9];
        while head[3] != STATUS_200[3] {
            stream.read_exact(&mut head).await?;
            stream
                .read_exact(&mut vec![
                    0;
                    usize::from(u16::from_be_bytes([head[1], head[2]]))
                ])
                .await?;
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
async fn a_node_that_misses_checks_and_pings_keeps_a_connection_on_which_it_sends() {
    let is_busy = Arc::<AtomicBool>::default();
    let mut config = config();
    config.check.timeout = Duration::from_millis(300);
    let rig = in_front_of(node(Arc::clone(&is_busy), only_sends).await, config).await;
    let mut body = rig
        .http2()
        .await
        .send(grpc(WATCH, full("x")))
        .await
        .unwrap()
        .into_body();
    is_busy.store(true, SeqCst);
    // At least twice as long as a check and a ping may take.
    for _ in 0..320 {
        let frame = body.frame().await.unwrap().unwrap();
        assert!(frame.is_data(), "{frame:?}");
    }
}
