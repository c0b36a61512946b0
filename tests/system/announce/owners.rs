//! A request reaches only the service that it is meant for, when ports and paths change hands.

use quorate_harness::{Browser, DEADLINE, Process, eventually, reserve_ports};

use super::fixture::{AnnounceFixture, get, is_listening, url, wait_for_all_instances};

const SERVER: &str = "python -m server $port";
/// What a balancer logs when a port that was closed is open again.
const PORT_IN_DOUBT: &str = "another program may have taken over this port";

/// Starts a server that nothing announces, and waits until it listens.
async fn start_bare_server(fixture: &AnnounceFixture, name: &str, port: u16) -> Process {
    let server = fixture.spawn_script(name, &format!("port={port}; exec {SERVER}"));
    eventually("the server", || async { get(port, "/").await }).await;
    server
}

async fn status(balancer_port: u16, path: &str) -> u16 {
    Browser::new(url(balancer_port)).page(path).await.unwrap().0
}

/// Kills a server, and waits until the balancer has found its port closed.
async fn kill_and_notice(server: &mut Process, balancer_port: u16, path: &str) {
    server.kill();
    eventually("a refused connection", || async {
        let status = status(balancer_port, path).await;
        (status == 503).then_some(()).ok_or(status.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_is_not_announced_while_another_server_has_its_port() {
    let Some(fixture) = AnnounceFixture::start(1).await else {
        return;
    };
    let port = reserve_ports(1);
    let mut other = start_bare_server(&fixture, "other", port).await;

    // Like gunicorn, the command keeps trying to bind.
    let args = format!(
        r#"-- sh -c "until {SERVER} 2>/dev/null; do echo cannot bind \$((n += 1)); sleep 0.1; done""#
    );
    let app = fixture.announce_at("app", port, &args);
    app.wait_until_logged("another server already answers")
        .await;
    app.wait_until_logged("cannot bind 5").await;
    fixture.wait_for_announcements(0).await;

    other.kill();
    fixture.wait_for_announcements(1).await;
    assert!(is_listening(port).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_port_that_is_taken_over_without_a_quorum_gets_no_requests() {
    let Some(mut fixture) = AnnounceFixture::start(3).await else {
        return;
    };
    let (balancer, web_port) = fixture.start_balancer();
    let port = reserve_ports(1);
    let mut server = start_bare_server(&fixture, "admin", port).await;
    let mut announcer = fixture.announce_at("admin", port, "--path /admin");
    wait_for_all_instances(web_port, "/admin", &[port]).await;

    // Without a quorum, the announcement can neither be withdrawn nor expire.
    fixture.cluster.nodes[0].kill();
    fixture.cluster.nodes[1].kill();
    announcer.kill();
    kill_and_notice(&mut server, web_port, "/admin").await;

    let _other_service = start_bare_server(&fixture, "shop", port).await;
    balancer.wait_until_logged(PORT_IN_DOUBT).await;
    assert_eq!(status(web_port, "/admin").await, 503);

    // The new leader extends the lease, which must not count as a sign of life.
    fixture.cluster.nodes[0].start_or_restart();
    let requests = async {
        loop {
            assert_eq!(status(web_port, "/admin").await, 503);
        }
    };
    tokio::select! {
        _ = fixture.wait_for_announcements(0) => {}
        () = requests => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_restarts_is_used_again_while_its_announcer_lives() {
    let Some(fixture) = AnnounceFixture::start(1).await else {
        return;
    };
    let (balancer, web_port) = fixture.start_balancer();
    let port = reserve_ports(1);
    let mut server = start_bare_server(&fixture, "server", port).await;
    let _announcer = fixture.announce_at("app", port, "--path /app");
    wait_for_all_instances(web_port, "/app", &[port]).await;

    kill_and_notice(&mut server, web_port, "/app").await;
    server.start_or_restart();

    balancer.wait_until_logged(PORT_IN_DOUBT).await;
    wait_for_all_instances(web_port, "/app", &[port]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_names_another_service_gets_no_requests_although_the_announcer_lives() {
    let Some(fixture) = AnnounceFixture::start(1).await else {
        return;
    };
    let (_balancer, web_port) = fixture.start_balancer();
    let port = reserve_ports(1);
    let start_server = |service| {
        fixture.spawn_script(
            service,
            &format!("port={port}; SERVICE={service} exec {SERVER}"),
        )
    };
    let mut server = start_server("app");
    let _announcer = fixture.announce_at("app", port, "--path /app");
    wait_for_all_instances(web_port, "/app", &[port]).await;

    kill_and_notice(&mut server, web_port, "/app").await;
    let mut other = start_server("other");

    // Twelve checks take as long as three renewals of the lease.
    let stats_port = web_port + 2;
    let check_count = async || {
        let stats: serde_json::Value =
            serde_json::from_str(&get(stats_port, "/stats.json").await.unwrap()).unwrap();
        let pools = stats["pools"].as_array().unwrap();
        let pool = pools.iter().find(|pool| pool["route"].is_string()).unwrap();
        let count = |field: &str| pool["backends"][0][field].as_u64().unwrap();
        count("checks") - count("checks_failed")
    };
    let enough = check_count().await + 12;
    eventually("checks of the other server", || async {
        assert_eq!(status(web_port, "/app").await, 503);
        (check_count().await >= enough)
            .then_some(())
            .ok_or(String::new())
    })
    .await;

    other.kill();
    server.start_or_restart();
    wait_for_all_instances(web_port, "/app", &[port]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_path_stays_with_its_service_through_a_deploy_for_a_balancer_that_starts_later() {
    let Some(fixture) = AnnounceFixture::start(1).await else {
        return;
    };
    let args = format!("--path /shop -- {SERVER}");
    let (mut old, _) = fixture.announce_as("shop", &args);
    fixture.wait_for_announcements(1).await;
    let _staging = fixture.announce_as("staging", &args);
    fixture.wait_for_announcements(2).await;

    let (_new, new_port) = fixture.announce_as("shop", &args);
    fixture.wait_for_announcements(3).await;
    old.terminate(DEADLINE).await;
    fixture.wait_for_announcements(2).await;

    let (_balancer, web_port) = fixture.start_balancer();
    wait_for_all_instances(web_port, "/shop", &[new_port]).await;
    let listing = fixture.list_services().await;
    assert_eq!(
        listing["warnings"][0]["reason"],
        "the path /shop belongs to the service shop"
    );
}
