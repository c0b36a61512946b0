//! Health checks of web servers that know nothing about the balancer.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use loadbalancer::{Config, Kind, State};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use crate::support::*;

#[tokio::test]
async fn a_web_server_is_healthy_while_it_responds_below_500_but_a_node_needs_2xx() {
    for (status, web, node) in [
        (204, State::Up, State::Up),
        (302, State::Up, State::Down),
        (400, State::Up, State::Down),
        (401, State::Up, State::Down),
        (500, State::Down, State::Down),
        (503, State::Down, State::Down),
    ] {
        let backend = TestBackend::echo("a").await;
        backend.ready.store(status, SeqCst);
        let rig = Rig::start(config()).await;
        for (kind, name, state) in [(Kind::Web, "apps", web), (Kind::Node, "nodes", node)] {
            rig.names.set(name, [backend.addr]);
            let what = format!("{state:?} after {status}");
            rig.until(kind, &what, |pool| {
                pool.backends.iter().any(|it| it.state == state)
            })
            .await;
        }
    }
}

/// A server that answers with the head of a 200, and then sends `chunk` again and again, or else nothing.
async fn never_finishes(chunk: Option<&'static [u8]>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut stream = BufReader::new(stream);
                stream.read_line(&mut String::new()).await?;
                stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
                while let Some(chunk) = chunk {
                    stream.write_all(chunk).await?;
                }
                std::future::pending::<std::io::Result<Infallible>>().await
            });
        }
    });
    addr
}

fn impatient() -> Config {
    let mut config = config();
    config.check.timeout = Duration::from_secs(1);
    config
}

#[tokio::test]
async fn a_body_that_never_ends_fails_no_check() {
    let rig = Rig::start(impatient()).await;
    rig.names.set(
        "apps",
        [
            never_finishes(None).await,
            never_finishes(Some(&[b'x'; 4096])).await,
        ],
    );
    rig.until_usable(Kind::Web, 2).await;
}
