//! Health checks of web servers that know nothing about the balancer.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use http::{Request, Response};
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

/// A server that answers with the head of a 200, and then sends `chunk` again and again, or else
/// nothing.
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

fn post() -> Request<Body> {
    Request::post("/")
        .header("host", "a")
        .body(full("a"))
        .unwrap()
}

#[tokio::test]
async fn if_all_are_down_one_that_responds_is_preferred_to_one_that_is_silent() {
    let busy = TestBackend::echo("busy").await;
    busy.ready.store(503, SeqCst);
    // The system accepts connections for it, as it does for a stopped process.
    let frozen = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = impatient();
    // A single check each: on a busy machine, a later one could time out on both.
    config.check.interval = Duration::from_secs(3600);
    config.check.timeout = Duration::from_secs(3);
    let rig = Rig::start(config).await;
    rig.names
        .set("apps", [busy.addr, frozen.local_addr().unwrap()]);
    rig.until(Kind::Web, "both down", |pool| {
        pool.backends
            .iter()
            .filter(|it| it.state == State::Down)
            .count()
            == 2
    })
    .await;
    for _ in 0..10 {
        assert_eq!(rig.http1(Kind::Web, post()).await.1, "busy:a");
    }
}

#[tokio::test]
async fn if_all_are_down_failing_requests_steer_others_away_until_it_has_recovered() {
    for pause in [Duration::from_secs(3600), Duration::from_millis(10)] {
        let is_broken = Arc::new(AtomicBool::new(true));
        let switch = Arc::clone(&is_broken);
        let broken = TestBackend::start(move |_| {
            let status = if switch.load(SeqCst) { 500 } else { 200 };
            async move {
                Response::builder()
                    .status(status)
                    .body(full("recovered"))
                    .unwrap()
            }
        })
        .await;
        let working = TestBackend::echo("working").await;
        let mut config = config();
        config.thresholds.eject_base = pause;
        config.thresholds.eject_max = pause;
        let rig = Rig::start(config).await;
        broken.ready.store(503, SeqCst);
        working.ready.store(503, SeqCst);
        rig.names.set("apps", [broken.addr, working.addr]);
        rig.until(Kind::Web, "both down", |pool| {
            pool.backends
                .iter()
                .filter(|it| it.state == State::Down)
                .count()
                == 2
        })
        .await;
        for _ in 0..30 {
            rig.http1(Kind::Web, post()).await;
        }
        if pause > TIMEOUT {
            assert_eq!((broken.count(), working.count()), (5, 25));
        } else {
            is_broken.store(false, SeqCst);
            let recovery = async { while rig.http1(Kind::Web, post()).await.1 != "recovered" {} };
            tokio::time::timeout(TIMEOUT, recovery).await.unwrap();
        }
    }
}
