//! Clients that list all members do not notice one that cannot serve them yet.

use std::process::Command;

use quorate_harness::{Cluster, Execute, Launcher, eventually, free_ports, put};
use quorate_oracle as oracle;

/// Three members. The first one never catches up, because the leader cannot reach it.
async fn with_a_starting_member() -> Cluster {
    let mut cluster = Launcher::new(3).prepare();
    let metrics = format!("{}/metrics", cluster.urls()[0]);
    cluster.nodes[1].start_again();
    cluster.nodes[2].start_again();
    cluster.ready().await;
    let starting = &mut cluster.nodes[0];
    let args = &mut starting.program().arguments;
    let at = args
        .iter()
        .position(|arg| arg == "--listen-peer-urls")
        .unwrap();
    args[at + 1] = format!("http://127.0.0.1:{}", free_ports(1));
    starting.start_again();
    starting.until_ok(&metrics).await;
    cluster
}

/// gRPC's library for Python repeats no call that has failed. With the header of etcd's Go client,
/// a node treats it as that.
const NEVER_REPEATS: &str = r#"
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
async fn no_call_of_a_client_that_never_repeats_one_fails() {
    let Some(library) = crate::clients::install_python_client() else {
        return;
    };
    let cluster = with_a_starting_member().await;
    let code = format!("import sys; sys.path.insert(0, {library:?})\n{NEVER_REPEATS}");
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
    let cluster = with_a_starting_member().await;
    let endpoints = cluster.urls();
    let etcdctl = async |endpoints: &[String], words: &str| {
        Command::new(oracle::dir().join("etcdctl"))
            .args(["--endpoints", &endpoints.join(","), "--command-timeout=60s"])
            .args(words.split(' '))
            .run_async()
            .await
            .assert_success();
    };
    for words in ["put a 1", "get a", "lease grant 60", "lock door sleep 1"] {
        etcdctl(&endpoints, words).await;
    }
    // Only the member itself can answer these.
    etcdctl(&endpoints[..1], "endpoint status").await;
    etcdctl(&endpoints[..1], "endpoint hashkv").await;

    let client = cluster.client();
    for _ in &endpoints {
        put(&client, "a", "").await.unwrap();
    }
}

#[tokio::test]
async fn all_addresses_include_ipv6_unless_told_otherwise_and_the_log_has_etcds_line() {
    let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
    for (flags, accepts_ipv6) in [(&[][..], has_ipv6), (&["--ipv4-only"], false)] {
        let mut cluster = Launcher::new(1).flags(flags.iter().copied()).prepare();
        let port = cluster.members[0]
            .address()
            .rsplit(':')
            .next()
            .unwrap()
            .to_owned();
        let node = &mut cluster.nodes[0];
        let args = &mut node.program().arguments;
        let at = args
            .iter()
            .position(|arg| arg == "--listen-client-urls")
            .unwrap();
        args[at + 1] = format!("http://0.0.0.0:{port}");
        node.start_again();
        node.until_ok(&format!("http://127.0.0.1:{port}/readyz"))
            .await;
        assert_eq!(
            std::net::TcpStream::connect(format!("[::1]:{port}")).is_ok(),
            accepts_ipv6,
            "{flags:?}"
        );
        let logs_it = || async {
            node.log()
                .contains("ready to serve client requests")
                .then_some(())
                .ok_or(node.log())
        };
        eventually("etcd's line", logs_it).await;
    }
}
