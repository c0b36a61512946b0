//! Health checks of web servers that know nothing about the balancer.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use http::{Request, Response};
use loadbalancer::{Kind, Settings, State};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use crate::support::*;

#[tokio::test]
async fn a_web_server_is_healthy_while_it_responds_below_500_but_a_node_needs_2xx() {
    for (status, web_state, node_state) in [
        (204, State::Up, State::Up),
        (302, State::Up, State::Down),
        (400, State::Up, State::Down),
        (401, State::Up, State::Down),
        (500, State::Down, State::Down),
        (503, State::Down, State::Down),
    ] {
        let backend = TestBackend::echo("a").await;
        backend.readyz_status.store(status, SeqCst);
        let fixture = Fixture::start(test_settings()).await;

        // The balancer finds its web servers by resolving `apps`, and its nodes by resolving
        // `nodes`.
        for (kind, name, state) in [
            (Kind::Web, "apps", web_state),
            (Kind::Node, "nodes", node_state),
        ] {
            fixture.resolver.set(name, [backend.addr]);
            let description = format!("{state:?} after {status}");
            fixture
                .wait_until(kind, &description, |pool| {
                    pool.backends.iter().any(|snapshot| snapshot.state == state)
                })
                .await;
        }
    }
}

/// A server that answers with the head of a 200, and then sends `repeated_chunk` endlessly. With
/// `None`, it keeps the connection open and sends nothing more.
async fn start_endless_server(repeated_chunk: Option<&'static [u8]>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();

    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut stream = BufReader::new(stream);
                stream.read_line(&mut String::new()).await?;
                stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
                while let Some(chunk) = repeated_chunk {
                    stream.write_all(chunk).await?;
                }
                std::future::pending::<std::io::Result<Infallible>>().await
            });
        }
    });
    addr
}

fn short_check_timeout_settings() -> Settings {
    let mut settings = test_settings();
    settings.check.timeout = Duration::from_secs(1);
    settings
}

#[tokio::test]
async fn endless_body_does_not_fail_the_health_check() {
    let fixture = Fixture::start(short_check_timeout_settings()).await;
    fixture.resolver.set(
        "apps",
        [
            start_endless_server(None).await,
            start_endless_server(Some(&[b'x'; 4096])).await,
        ],
    );
    fixture.wait_until_usable(Kind::Web, 2).await;
}

fn post_request() -> Request<Body> {
    Request::post("/")
        .header("host", "a")
        .body(full_body("a"))
        .unwrap()
}

#[tokio::test]
async fn responsive_backend_is_preferred_if_all_are_down() {
    let busy = TestBackend::echo("busy").await;
    busy.readyz_status.store(503, SeqCst);
    // The kernel accepts connections for it, as it does for a stopped process.
    let frozen = TcpListener::bind("127.0.0.1:0").await.unwrap();

    let mut settings = short_check_timeout_settings();
    // A single check each: on a busy machine, a later one could time out on both.
    settings.check.interval = Duration::from_secs(3600);
    settings.check.timeout = Duration::from_secs(3);
    let fixture = Fixture::start(settings).await;
    fixture
        .resolver
        .set("apps", [busy.addr, frozen.local_addr().unwrap()]);
    fixture
        .wait_until(Kind::Web, "both down", |pool| {
            pool.backends
                .iter()
                .filter(|snapshot| snapshot.state == State::Down)
                .count()
                == 2
        })
        .await;

    for _ in 0..10 {
        assert_eq!(
            fixture.http1_body(Kind::Web, post_request()).await,
            "busy:a"
        );
    }
}

#[tokio::test]
async fn failing_backend_is_avoided_until_it_recovers_even_if_all_are_down() {
    for ejection_time in [Duration::from_secs(3600), Duration::from_millis(10)] {
        let is_broken = Arc::new(AtomicBool::new(true));
        let should_fail = Arc::clone(&is_broken);
        let broken = TestBackend::start(move |_| {
            let status = if should_fail.load(SeqCst) { 500 } else { 200 };
            async move {
                Response::builder()
                    .status(status)
                    .body(full_body("recovered"))
                    .unwrap()
            }
        })
        .await;
        let working = TestBackend::echo("working").await;

        let mut settings = test_settings();
        settings.thresholds.eject_base = ejection_time;
        settings.thresholds.eject_max = ejection_time;
        let fixture = Fixture::start(settings).await;

        broken.readyz_status.store(503, SeqCst);
        working.readyz_status.store(503, SeqCst);
        fixture.resolver.set("apps", [broken.addr, working.addr]);
        fixture
            .wait_until(Kind::Web, "both down", |pool| {
                pool.backends
                    .iter()
                    .filter(|snapshot| snapshot.state == State::Down)
                    .count()
                    == 2
            })
            .await;

        for _ in 0..30 {
            fixture.send_http1(Kind::Web, post_request()).await;
        }

        // A long ejection begins after five failures and outlasts the test. A short one ends, so
        // the recovery is noticed.
        if ejection_time > TIMEOUT {
            assert_eq!((broken.request_count(), working.request_count()), (5, 25));
        } else {
            is_broken.store(false, SeqCst);
            let recovery = async {
                while fixture.http1_body(Kind::Web, post_request()).await != "recovered" {}
            };
            tokio::time::timeout(TIMEOUT, recovery).await.unwrap();
        }
    }
}
