//! Clients that have all members as endpoints see no errors while one of them is still starting.
//!
//! `oracle` locates the real etcd and etcdctl. `Launcher::prepare` creates a cluster without
//! running it, so `start_or_restart` is also a node's first start.

use std::process::Command;

use quorate_harness::{Cluster, Execute, Launcher, eventually, put, reserve_ports};
use quorate_oracle as oracle;

/// Three members. The first one never catches up, because the leader cannot reach it.
async fn start_cluster_with_unready_member() -> Cluster {
    let mut cluster = Launcher::new(3).prepare();
    let metrics_url = format!("{}/metrics", cluster.urls()[0]);
    cluster.nodes[1].start_or_restart();
    cluster.nodes[2].start_or_restart();
    cluster.ready().await;

    // The first node listens on a different peer port than the one it advertises.
    let unready_node = &mut cluster.nodes[0];
    let args = &mut unready_node.program().arguments;
    let flag_index = args
        .iter()
        .position(|arg| arg == "--listen-peer-urls")
        .unwrap();
    args[flag_index + 1] = format!("http://127.0.0.1:{}", reserve_ports(1));

    unready_node.start_or_restart();
    unready_node.wait_until_url_succeeds(&metrics_url).await;
    cluster
}

/// A client that never retries a failed call, like any that uses gRPC's library for Python. The
/// header `client-api-version` makes a node treat it as etcd's Go client. `key` is a protobuf
/// request whose only field is the key `k`.
const NO_RETRY_CLIENT_SCRIPT: &str = r#"
import grpc, time
addresses = [url.removeprefix("http://") for url in sys.argv[1:]]
channel = grpc.insecure_channel("ipv4:" + ",".join(addresses), [("grpc.lb_policy_name", "round_robin")])
key = b"\x0a\x01k"
stream = channel.unary_stream("/etcdserverpb.KV/RangeStream")
for call in [
    lambda: list(stream(key, timeout=60, metadata=[("client-api-version", "3.7")])),
    lambda: channel.unary_unary("/etcdserverpb.KV/Put")(key, timeout=60),
]:
    # Long enough for several visits to the member that is starting.
    end = time.monotonic() + 3
    while time.monotonic() < end:
        assert call()
alone = grpc.insecure_channel(addresses[0])
assert alone.unary_unary("/etcdserverpb.Maintenance/Status")(b"", timeout=60)
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_without_retries_sees_no_errors_while_a_member_starts() {
    let Some(library_dir) = crate::clients::install_python_client() else {
        return;
    };

    let cluster = start_cluster_with_unready_member().await;
    let code = format!("import sys; sys.path.insert(0, {library_dir:?})\n{NO_RETRY_CLIENT_SCRIPT}");
    Command::new("python3")
        .args(["-c", &code])
        .args(cluster.urls())
        .run_async()
        .await
        .assert_success();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_use_the_other_members_while_one_is_starting() {
    if !oracle::is_installed() {
        return;
    }

    let cluster = start_cluster_with_unready_member().await;
    let endpoints = cluster.urls();
    let etcdctl = async |endpoints: &[String], line: &str| {
        Command::new(oracle::dir().join("etcdctl"))
            .args(["--endpoints", &endpoints.join(","), "--command-timeout=60s"])
            .args(line.split(' '))
            .run_async()
            .await
            .assert_success();
    };

    for line in ["put a 1", "get a", "lease grant 60", "lock door sleep 1"] {
        etcdctl(&endpoints, line).await;
    }

    // Only the member itself can answer these.
    etcdctl(&endpoints[..1], "endpoint status").await;
    etcdctl(&endpoints[..1], "endpoint hashkv").await;

    let client = cluster.client();
    // This project's client must not fail either, whichever endpoint it tries.
    for _ in &endpoints {
        put(&client, "a", "").await.unwrap();
    }
}

#[tokio::test]
async fn wildcard_address_accepts_ipv6_only_on_request_and_etcds_ready_line_is_logged() {
    let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
    for (flags, accepts_ipv6) in [(&[][..], false), (&["--ipv4-only=false"], has_ipv6)] {
        let mut cluster = Launcher::new(1).flags(flags.iter().copied()).prepare();
        let port = cluster.members[0]
            .address()
            .rsplit(':')
            .next()
            .unwrap()
            .to_owned();
        let node = &mut cluster.nodes[0];
        let args = &mut node.program().arguments;
        let flag_index = args
            .iter()
            .position(|arg| arg == "--listen-client-urls")
            .unwrap();
        args[flag_index + 1] = format!("http://0.0.0.0:{port}");

        node.start_or_restart();
        node.wait_until_url_succeeds(&format!("http://127.0.0.1:{port}/readyz"))
            .await;
        assert_eq!(
            std::net::TcpStream::connect(format!("[::1]:{port}")).is_ok(),
            accepts_ipv6,
            "{flags:?}"
        );

        eventually("etcd's line", || async {
            if node.log().contains("ready to serve client requests") {
                Ok(())
            } else {
                Err(node.log())
            }
        })
        .await;
    }
}
