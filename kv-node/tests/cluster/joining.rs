//! Nodes that must not join, and the reasons that they get.

use std::sync::Arc;

use axum::{Json, Router, routing::get};
use kv_node::internals::{ControlClient, MemberRequest, MemberResponse, ProtocolRange, dial};

use super::{formats::former_release, *};

fn join(hosts: &[&Machine]) -> Bootstrap {
    Bootstrap::Dynamic {
        join: hosts.iter().map(|machine| machine.peer.clone()).collect(),
        expect: None,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_or_an_address_that_is_taken_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 3);
    let up = static_cluster(&machines[..1]).await.remove(0);
    up.put("a", "1").await;
    let name_taken = refusal(machines[1].config("n0", join(&[&machines[0]]))).await;
    assert!(
        name_taken.contains("member \"n0\"") && name_taken.contains("is alive at"),
        "{name_taken}"
    );
    let address_taken = Config {
        peer_urls: vec![format!("http://{}", machines[0].peer)],
        ..machines[2].config("n2", join(&[&machines[0]]))
    };
    let address_taken = refusal(address_taken).await;
    assert!(
        address_taken.contains("do not start a node twice"),
        "{address_taken}"
    );
    assert_eq!(up.node.members().len(), 1);
    up.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_same_data_twice_are_refused() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 2);
    let up = static_cluster(&machines[..1]).await.remove(0);
    up.put("a", "1").await;
    // A copy of a log that is being written can be damaged, and would be refused for that.
    up.stop().await;
    std::fs::create_dir_all(&machines[1].dir).unwrap();
    std::fs::copy(
        machines[0].dir.join("identity.json"),
        machines[1].dir.join("identity.json"),
    )
    .unwrap();
    copy_all(&machines[0].dir.join("wal"), &machines[1].dir.join("wal"));
    let up = static_cluster(&machines[..1]).await.remove(0);
    let refused = refusal(machines[1].config("n0", join(&[&machines[0]]))).await;
    assert!(refused.contains("a member must not run twice"), "{refused}");
    up.stop().await;
}

/// Without flags, a node with an empty data directory would create a cluster of its own.
#[tokio::test(flavor = "multi_thread")]
async fn a_founder_without_a_log_does_not_need_its_list_again() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 3);
    // The second founder only responds, so the first one finds a majority but no leader.
    let second = Running::open(machines[1].config("n1", static_list(&machines)));
    let mut second = second.await.unwrap();
    let first = start(machines[0].config("n0", static_list(&machines))).await;
    let ids = first.node.identity();
    first.stop().await;
    // As if it had crashed right after it had stored its cluster.
    let file = machines[0].dir.join("identity.json");
    let identity = std::fs::read_to_string(&file).unwrap();
    std::fs::write(
        file,
        identity.replace("\"log_created\": true", "\"log_created\": false"),
    )
    .unwrap();
    for data in ["wal", "store"] {
        std::fs::remove_dir_all(machines[0].dir.join(data)).unwrap();
    }

    let first = start(machines[0].config("n0", static_list(&machines[..1]))).await;
    assert_eq!(first.node.identity().cluster_id, ids.cluster_id);
    let node = second.start(Env::real()).await.unwrap();
    let second = Up {
        running: Box::new(second),
        node,
    };
    first.put("a", "1").await;
    assert_eq!(second.get("a").await.unwrap(), "1");
    assert_eq!(first.node.members().len(), 3);
    stop_all(vec![first, second]).await;
}

fn copy_all(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_does_not_choose_between_two_clusters() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 3);
    let one = static_cluster(&machines[..1]).await.remove(0);
    let other = static_cluster(&machines[1..2]).await.remove(0);
    let refused = refusal(machines[2].config("n2", join(&[&machines[0], &machines[1]]))).await;
    assert!(refused.contains("there are two clusters"), "{refused}");
    one.stop().await;
    other.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn releases_too_far_apart_refuse_each_other() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 3);
    let up = static_cluster(&machines[..1]).await.remove(0);
    up.put("a", "1").await;
    let far = ProtocolRange {
        protocol: 9,
        protocol_min: 8,
    };

    // The leader rejects a node of a much later release …
    let client = ControlClient::new(Arc::new(dial), None);
    let hello = client
        .hello(&format!("http://{}", machines[0].peer))
        .await
        .unwrap();
    assert!(hello.speaks.is_compatible());
    let request = MemberRequest {
        speaks: far,
        cluster_id: up.node.identity().cluster_id,
        node_id: 77,
        member: hello.seen.member.clone(),
        join: true,
        receives_heartbeats: false,
    };
    let leader = format!("http://{}", machines[0].peer);
    let answer = client.announce_member(&leader, &request).await.unwrap();
    let MemberResponse::Refused(why) = answer else {
        panic!("{answer:?}")
    };
    assert!(
        why.contains("versions 8 to 9") && why.contains("the leader supports 1 to 4"),
        "{why}"
    );

    // … and a node does not join a cluster of such a release, which a fake member represents here.
    let mut from_the_future = hello;
    from_the_future.speaks = far;
    let router = Router::new().route(
        "/quorate/hello",
        get(move || async move { Json(from_the_future) }),
    );
    let server = former_release(&machines[1].peer, router).await;
    let refused = refusal(machines[2].config("n2", join(&[&machines[1]]))).await;
    assert!(
        refused.contains("upgrade all nodes one release at a time"),
        "{refused}"
    );
    server.abort();
    up.stop().await;
}
