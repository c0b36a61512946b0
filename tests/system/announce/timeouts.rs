//! Timeouts that belong to one service.

use kv_process::child::Signal;
use quorate_harness::{
    BalancerPorts, Browser, DEADLINE, Process, eventually, reserve_ports, start_balancer,
};

use super::fixture::{AnnounceFixture, get, url, wait_for_all_instances};

/// Starts a balancer, and returns it with its ports for HTTP and for statistics.
fn start_balancer_with(fixture: &AnnounceFixture, flag: &str) -> (Process, u16, u16) {
    let ports = BalancerPorts::starting_at(reserve_ports(3));
    let (http, stats) = (ports.http.unwrap(), ports.stats);
    let flags = ["--seed", &fixture.cluster.addresses(), "--web-routes", flag];
    (
        start_balancer("balancer", fixture.dir(), ports, flags),
        http,
        stats,
    )
}

async fn wait_for_last_check(stats_port: u16, text: &str) {
    eventually(text, || async {
        let stats = get(stats_port, "/stats.json").await?;
        if stats.contains(text) {
            Ok(())
        } else {
            Err(stats)
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_announcement_sets_the_timeout_of_its_own_checks() {
    let Some(fixture) = AnnounceFixture::start(1).await else {
        return;
    };
    let (_balancer, _, stats_port) = start_balancer_with(&fixture, "--check-timeout=10m");
    std::fs::write(fixture.dir().join("finish"), "").unwrap();
    let _app = fixture
        .announce("--path /app --health /slow --check-timeout 1250ms -- python -m server $port");
    wait_for_last_check(stats_port, "/slow 200").await;

    std::fs::remove_file(fixture.dir().join("finish")).unwrap();

    wait_for_last_check(stats_port, "no response within 1.25s").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_announcement_sets_how_long_its_responses_may_pause() {
    let Some(fixture) = AnnounceFixture::start(1).await else {
        return;
    };
    let (balancer, web_port, _) = start_balancer_with(&fixture, "--response-timeout=10m");
    let (_app, port) = fixture.announce("--path / --idle-timeout 2s -- python -m server $port");
    wait_for_all_instances(web_port, "/", &[port]).await;

    assert!(Browser::new(url(web_port)).page("/stalled").await.is_err());
    balancer
        .wait_until_logged("cut off after a pause of 2s")
        .await;
}

/// The balancer may ping a gRPC server only once in five minutes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_end_at_a_frozen_grpc_service_that_has_paused_before() {
    let Some(fixture) = AnnounceFixture::start(1).await else {
        return;
    };
    let (_balancer, web_port, stats_port) = start_balancer_with(&fixture, "--check-timeout=2s");
    // The health service of a node has a stream that never ends.
    let service = quorate_harness::Launcher::new(1).start().await;
    let announcement = serde_json::json!({
        "address": service.urls()[0],
        "protocol": "grpc",
        "path": "/grpc.health.v1.Health",
    });
    let put = quorate_harness::put(&fixture.client, "services/feed/1", announcement.to_string());
    put.await.unwrap();
    wait_for_last_check(stats_port, "gRPC SERVING").await;

    let client = format!(
        "import grpc\n\
         channel = grpc.insecure_channel('127.0.0.1:{web_port}')\n\
         for _ in channel.unary_stream('/grpc.health.v1.Health/Watch')(b''): print('open')"
    );
    let mut client = fixture.spawn_script("client", &format!("exec python -c \"{client}\""));
    client.wait_until_logged("open").await;

    service.nodes[0].signal(Signal::STOP);
    wait_for_last_check(stats_port, "gRPC: no response").await;
    service.nodes[0].signal(Signal::CONT);
    wait_for_last_check(stats_port, "gRPC SERVING").await;
    assert!(client.is_alive());

    service.nodes[0].signal(Signal::STOP);
    assert!(!client.wait_for_exit(DEADLINE).await.success());
    assert!(client.log().contains("UNAVAILABLE"), "{}", client.log());
}
