//! A build that is not optimized says so where people might judge its speed.

use std::net::TcpListener;

use quorate_harness::{Execute, free_ports, quorate, single_node};

const NOTE: &str = "this build is not optimized";

#[test]
fn demo_node_and_bench_say_it_once() {
    let dir = tempfile::tempdir().unwrap();
    // Each command ends soon, because this port is taken and does not respond.
    let port = free_ports(crate::demo::PORT_COUNT);
    let _taken = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let url = |port| format!("http://127.0.0.1:{port}");
    let client = format!("--endpoints {} --dial-timeout 10ms", url(port));
    for (words, says_it) in [
        (format!("demo --base-port {port}"), true),
        (
            format!(
                "node --listen-client-urls {} --listen-peer-urls {}",
                url(port),
                url(port + 1)
            ),
            true,
        ),
        (format!("bench put {client}"), true),
        (format!("bench kube create {client}"), true),
        (format!("put a b {client}"), false),
    ] {
        let output = quorate().args(words.split(' ')).current_dir(&dir).run();
        let said = String::from_utf8_lossy(&output.stderr);
        let expected = usize::from(says_it && cfg!(debug_assertions));
        assert_eq!(said.matches(NOTE).count(), expected, "{words}: {said}");
    }
}

#[tokio::test]
async fn a_child_leaves_it_to_its_parent() {
    let dir = tempfile::tempdir().unwrap();
    let (node, _) = single_node(dir.path()).await;
    assert!(!node.log().contains(NOTE), "{}", node.log());
}
