//! A debug build warns that it is not optimized, in the commands by which users judge its speed.

use std::net::TcpListener;

use quorate_harness::{Execute, quorate, reserve_ports, start_single_node};

const DEBUG_BUILD_WARNING: &str = "this build is not optimized";

#[test]
fn demo_node_and_bench_warn_once_about_a_debug_build() {
    let dir = tempfile::tempdir().unwrap();
    // Each command ends soon, because this port is taken and does not respond.
    let port = reserve_ports(crate::demo::PORT_COUNT);
    let _listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let url = |port| format!("http://127.0.0.1:{port}");
    let client_flags = format!("--endpoints {} --dial-timeout 10ms", url(port));

    for (line, should_warn) in [
        (format!("demo --base-port {port}"), true),
        (
            format!(
                "node --listen-client-urls {} --listen-peer-urls {}",
                url(port),
                url(port + 1)
            ),
            true,
        ),
        (format!("bench put {client_flags}"), true),
        (format!("bench kube create {client_flags}"), true),
        (format!("put a b {client_flags}"), false),
    ] {
        let output = quorate().args(line.split(' ')).current_dir(&dir).run();
        let stderr = String::from_utf8_lossy(&output.stderr);
        let expected_count = if should_warn && cfg!(debug_assertions) {
            1
        } else {
            0
        };
        assert_eq!(
            stderr.matches(DEBUG_BUILD_WARNING).count(),
            expected_count,
            "{line}: {stderr}"
        );
    }
}

/// A node is supervised if another program, such as the demo or this test harness, has started it.
#[tokio::test]
async fn supervised_node_does_not_warn_about_a_debug_build() {
    let dir = tempfile::tempdir().unwrap();
    let (node, _) = start_single_node(dir.path()).await;
    assert!(!node.log().contains(DEBUG_BUILD_WARNING), "{}", node.log());
}
