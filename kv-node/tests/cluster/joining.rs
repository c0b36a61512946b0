//! Nodes that must not join, and the reasons that they get.

use std::sync::Arc;

use axum::{Json, Router, routing::get};
use kv_node::{ControlClient, MemberRequest, MemberResponse, ProtocolRange, dial};

use super::{formats::serve_legacy_peer, *};

/// The equivalent of `--join` with these hosts, without `--bootstrap-expect`.
fn join_bootstrap(hosts: &[&Machine]) -> Bootstrap {
    Bootstrap::Dynamic {
        join: hosts
            .iter()
            .map(|machine| machine.peer_address.clone())
            .collect(),
        expect: None,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_or_an_address_that_is_taken_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let test_node = start_static_cluster(&machines[..1]).await.remove(0);
    test_node.put("a", "1").await;

    let name_error =
        run_until_error(machines[1].settings("n0", join_bootstrap(&[&machines[0]]))).await;
    assert!(
        name_error.contains("member \"n0\"") && name_error.contains("is alive at"),
        "{name_error}"
    );

    let settings_with_taken_address = Settings {
        peer_urls: vec![format!("http://{}", machines[0].peer_address)],
        ..machines[2].settings("n2", join_bootstrap(&[&machines[0]]))
    };
    let address_error = run_until_error(settings_with_taken_address).await;
    assert!(
        address_error.contains("do not start a node twice"),
        "{address_error}"
    );

    assert_eq!(test_node.node.members().len(), 1);
    test_node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_of_a_running_members_data_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 2);
    let test_node = start_static_cluster(&machines[..1]).await.remove(0);
    test_node.put("a", "1").await;

    // A copy of a log that is being written can be damaged, and would be refused for that.
    test_node.stop().await;
    std::fs::create_dir_all(&machines[1].dir).unwrap();
    std::fs::copy(
        machines[0].dir.join("identity.json"),
        machines[1].dir.join("identity.json"),
    )
    .unwrap();
    copy_files(&machines[0].dir.join("wal"), &machines[1].dir.join("wal"));

    let test_node = start_static_cluster(&machines[..1]).await.remove(0);
    let error = run_until_error(machines[1].settings("n0", join_bootstrap(&[&machines[0]]))).await;
    assert!(error.contains("a member must not run twice"), "{error}");
    test_node.stop().await;
}

/// Without flags, a node with an empty data directory would create a cluster of its own.
#[tokio::test(flavor = "multi_thread")]
async fn initial_member_without_log_remembers_its_cluster() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);

    // `Running::open` serves the peer port, but does not start Raft. The second member therefore
    // answers the first one, which finds a majority but no leader.
    let second = Running::open(machines[1].settings("n1", static_bootstrap(&machines)));
    let mut second = second.await.unwrap();
    let first = start(machines[0].settings("n0", static_bootstrap(&machines))).await;
    let original_identity = first.node.identity();
    first.stop().await;

    // Leave the directory as if the node had crashed after it stored the cluster ID, and before it
    // created its log.
    let file = machines[0].dir.join("identity.json");
    let identity = std::fs::read_to_string(&file).unwrap();
    std::fs::write(
        file,
        identity.replace("\"log_created\": true", "\"log_created\": false"),
    )
    .unwrap();
    for subdir in ["wal", "store"] {
        std::fs::remove_dir_all(machines[0].dir.join(subdir)).unwrap();
    }

    // These flags name only the node itself, yet it must return to its original cluster.
    let first = start(machines[0].settings("n0", static_bootstrap(&machines[..1]))).await;
    assert_eq!(
        first.node.identity().cluster_id,
        original_identity.cluster_id
    );
    let node = second.start(Env::real()).await.unwrap();
    let second = TestNode {
        running: Box::new(second),
        node,
    };

    first.put("a", "1").await;
    assert_eq!(second.get("a").await.unwrap(), "1");
    assert_eq!(first.node.members().len(), 3);
    stop_all(vec![first, second]).await;
}

fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_does_not_choose_between_two_clusters() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let first = start_static_cluster(&machines[..1]).await.remove(0);
    let second = start_static_cluster(&machines[1..2]).await.remove(0);

    let error =
        run_until_error(machines[2].settings("n2", join_bootstrap(&[&machines[0], &machines[1]])))
            .await;
    assert!(error.contains("there are two clusters"), "{error}");
    first.stop().await;
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn incompatible_protocol_versions_reject_each_other() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let test_node = start_static_cluster(&machines[..1]).await.remove(0);
    test_node.put("a", "1").await;
    let future_protocols = ProtocolRange {
        protocol: 9,
        protocol_min: 8,
    };

    // The leader rejects a node of a much later release …
    let tls = None;
    let client = ControlClient::new(Arc::new(dial), tls);
    // A node describes itself in a hello: `speaks` has its protocol versions, and `seen` its name,
    // addresses and cluster.
    let hello = client
        .hello(&format!("http://{}", machines[0].peer_address))
        .await
        .unwrap();
    assert!(hello.speaks.is_compatible());
    let arbitrary_node_id = 77;
    let request = MemberRequest {
        speaks: future_protocols,
        cluster_id: test_node.node.identity().cluster_id,
        node_id: arbitrary_node_id,
        member: hello.seen.member.clone(),
        join: true,
        receives_heartbeats: false,
    };

    let leader = format!("http://{}", machines[0].peer_address);
    let response = client.announce_member(&leader, &request).await.unwrap();
    let MemberResponse::Refused(reason) = response else {
        panic!("{response:?}")
    };
    assert!(
        reason.contains("versions 8 to 9") && reason.contains("the leader supports 1 to 6"),
        "{reason}"
    );

    // … and a node does not join a cluster of such a release, which a fake member represents here.
    let mut future_hello = hello;
    future_hello.speaks = future_protocols;
    let router = Router::new().route(
        "/quorate/hello",
        get(move || async move { Json(future_hello) }),
    );
    // The fake member serves JSON over HTTP, as the peer port of release 0.1.0 does.
    let server = serve_legacy_peer(&machines[1].peer_address, router).await;

    let error = run_until_error(machines[2].settings("n2", join_bootstrap(&[&machines[1]]))).await;
    assert!(
        error.contains("upgrade all nodes one release at a time"),
        "{error}"
    );
    server.abort();
    test_node.stop().await;
}
