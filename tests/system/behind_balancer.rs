//! What clients of the store see behind a balancer, and while that is replaced.

use kv_client::{Client, Config};
use kv_process::child::Signal;
use kv_proto::etcdserverpb::WatchCreateRequest;
use kv_tls::testing::{CertificateOptions, TestCa};
use quorate_harness::{
    BalancerPorts, Cluster, DEADLINE, Launcher, Process, eventually, put, put_eventually,
    reserve_ports, start_balancer,
};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

/// Starts a balancer whose three ports begin at `port`.
fn start(cluster: &Cluster, name: &str, port: u16, flags: &str) -> Process {
    let flags = format!("--web-routes --check-timeout=60s {flags}");
    start_balancer(
        name,
        cluster.dir(),
        BalancerPorts::starting_at(port),
        flags.split(' '),
    )
}

fn client_at(port: u16) -> Client {
    Client::new(Config::new([format!("127.0.0.1:{port}")])).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_does_not_notice_that_its_calls_reach_different_nodes() {
    let cluster = Launcher::new(3).start().await;
    let port = reserve_ports(3);
    let _balancer = start(
        &cluster,
        "balancer",
        port,
        &format!("--seed={}", cluster.addresses()),
    );
    let client = client_at(port);
    put_eventually(&client, "key", "first").await;

    assert_watches_begin_after_own_writes(&client).await;
    wait_until_statuses_come_from_the_leader(port).await;
}

async fn wait_until_statuses_come_from_the_leader(port: u16) {
    let url = format!("http://127.0.0.1:{port}/v3/maintenance/status");
    let http = reqwest::Client::new();
    eventually("only statuses of the leader", || async {
        // Enough for a rotation to reach every node.
        for _ in 0..6 {
            let response = http.post(&url).body("{}").send().await.unwrap();
            let text = response.text().await.unwrap();
            let status: serde_json::Value = serde_json::from_str(&text).unwrap();
            let leader = &status["leader"];
            if leader.is_null() || *leader != status["header"]["member_id"] {
                return Err(format!("not the status of the leader: {status}"));
            }
        }
        Ok(())
    })
    .await;
}

async fn assert_watches_begin_after_own_writes(client: &Client) {
    for round in 0..200 {
        let written = put(client, "key", "value").await.unwrap();
        let request = WatchCreateRequest {
            key: "key".into(),
            ..WatchCreateRequest::default()
        };
        let watch = client.watch(request).await.unwrap();
        assert_eq!(watch.header().revision, written, "round {round}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_names_a_node_that_goes_down() {
    let mut cluster = Launcher::new(1).start().await;
    let seed = format!("--seed={}", cluster.addresses());
    let balancer = start(&cluster, "balancer", reserve_ports(3), &seed);

    let node = format!(r#"backend={} name="n1""#, cluster.members[0].address());
    let identified = format!("node identified {node}");
    balancer.wait_until_logged(&identified).await;

    cluster.nodes[0].kill();
    let down = format!(r#"state changed {node} kind="node" state="down""#);
    balancer.wait_until_logged(&down).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_balancer_is_replaced_only_on_request_and_by_one_that_works() {
    let cluster = Launcher::new(1).start().await;
    let port = reserve_ports(3);
    let seed = format!("--seed={}", cluster.addresses());
    let mut running = start(&cluster, "running", port, &seed);
    running.wait_until_logged("listening for stats").await;

    let wrong_seed = format!("--take-over --seed=127.0.0.1:{}", reserve_ports(1));
    for (name, flags, error) in [
        ("unasked", &seed, "replace that balancer with --take-over"),
        ("broken", &wrong_seed, "found no healthy storage node"),
    ] {
        let mut second = start(&cluster, name, port, flags);
        assert!(!second.wait_for_exit(DEADLINE).await.success());
        assert!(second.log().contains(error), "{}", second.log());
        put_eventually(&client_at(port), "key", name).await;
        assert!(running.is_alive());
    }

    // Without `--web-routes`, the site's port would close.
    let ports = BalancerPorts::starting_at(port);
    let mut partial = start_balancer("partial", cluster.dir(), ports, ["--take-over", &seed]);
    assert!(!partial.wait_for_exit(DEADLINE).await.success());
    assert!(partial.log().contains("flags lack"), "{}", partial.log());

    let mut stopped = start(&cluster, "stopped", port, &wrong_seed);
    stopped.wait_until_logged("backend found").await;
    assert!(stopped.terminate(DEADLINE).await.success());
    put_eventually(&client_at(port), "key", "stopped").await;
    assert!(running.is_alive());

    let take_over = format!("--take-over {seed}");
    let successor = start(&cluster, "successor", port, &take_over);
    assert!(running.wait_for_exit(DEADLINE).await.success());
    put_eventually(&client_at(port), "key", "successor").await;

    assert_protection_can_only_be_added(&cluster, successor, port, &take_over).await;
}

/// `running` has no TLS, and `plain` are the flags of a successor without it.
async fn assert_protection_can_only_be_added(
    cluster: &Cluster,
    mut running: Process,
    port: u16,
    plain: &str,
) {
    let ca = TestCa::new(cluster.dir(), "ca");
    let pair = ca.issue("balancer", CertificateOptions::default());
    let (cert, key) = (pair.cert.display(), pair.key.display());
    let tls = format!("{plain} --cert-file={cert} --key-file={key}");
    let mutual_tls = format!("{tls} --trusted-ca-file={}", ca.cert().display());

    let mut protected = start(cluster, "protected", port, &mutual_tls);
    assert!(running.wait_for_exit(DEADLINE).await.success());

    for (name, flags, error) in [
        ("plain", plain, "with TLS (--cert-file or --site-cert-file)"),
        ("tls", tls.as_str(), "with client certificates"),
    ] {
        let mut weaker = start(cluster, name, port, flags);
        assert!(!weaker.wait_for_exit(DEADLINE).await.success());
        assert!(weaker.log().contains(error), "{}", weaker.log());
        assert!(protected.is_alive());
    }

    let _equal = start(cluster, "equal", port, &mutual_tls);
    assert!(protected.wait_for_exit(DEADLINE).await.success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_balancer_starts_while_the_previous_one_drains() {
    let cluster = Launcher::new(1).start().await;
    let port = reserve_ports(3);
    let flags = format!("--drain-timeout=10m --seed={}", cluster.addresses());
    let mut old = start(&cluster, "old", port, &flags);
    old.wait_until_logged("listening for stats").await;

    // The balancer waits for an HTTP/2 client to acknowledge its GOAWAY, which this one never does.
    let web_port = BalancerPorts::starting_at(port).http.unwrap();
    let mut stalled = TcpStream::connect(("127.0.0.1", web_port)).await.unwrap();
    let preface_and_settings = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    stalled.write_all(preface_and_settings).await.unwrap();
    stalled.readable().await.unwrap();
    old.signal(Signal::TERM);
    old.wait_until_logged("draining").await;

    let new = start(&cluster, "new", port, &flags);
    new.wait_until_logged("listening for stats").await;
    assert!(old.is_alive());

    drop(stalled);
    assert!(old.wait_for_exit(DEADLINE).await.success());
    put_eventually(&client_at(port), "key", "value").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_successor_serves_at_once_if_the_running_balancer_dies() {
    let cluster = Launcher::new(1).start().await;
    let port = reserve_ports(3);
    let seed = format!("--seed={}", cluster.addresses());
    let mut running = start(&cluster, "running", port, &seed);
    running.wait_until_logged("listening for stats").await;

    let flags = format!("--take-over --web-service=absent {seed}");
    let successor = start(&cluster, "successor", port, &flags);
    successor.wait_until_logged("backend found").await;
    running.kill();

    put_eventually(&client_at(port), "key", "value").await;
}
