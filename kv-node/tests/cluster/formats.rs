//! Data and messages of other releases.
//!
//! Control calls are the requests between members that are not part of Raft. One of them is
//! `hello`, in whose response a node describes itself under `seen`.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering},
};

use axum::{Router, body::Body, routing::get};
use kv_node::{
    ApiError, Attempt, Change, ControlClient, Member, Network, ProposeError, decode, dial,
};
use kv_proto::peer::ProposeRequest;
use serde_json::{Value, json};
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Status, service::Routes, transport::Server};

use super::*;

/// Reads the record of a member from the `identity.json` of a machine.
fn stored_member(machine: &Machine, id: &Value) -> Value {
    let identity = std::fs::read(machine.dir.join("identity.json")).unwrap();
    let identity: Value = serde_json::from_slice(&identity).unwrap();
    identity["members"][id.to_string()].clone()
}

/// A node of a later release has a field in its member record that this release does not know. The
/// field must survive in the logs, stores and snapshots of this release.
#[tokio::test(flavor = "multi_thread")]
async fn unknown_member_field_is_preserved() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let mut nodes = start_static_cluster(&machines).await;
    wait_until("all members announced", || {
        let members = nodes[0].node.members();
        members.len() == 3 && members.iter().all(|member| !member.client_urls.is_empty())
    })
    .await;
    let leader = wait_for_leader(&nodes).await;
    let upgraded = (leader + 1) % 3;
    let lagging = (leader + 2) % 3;

    // Send the leader the member record of one follower, with the additional field `rack`.
    let http = reqwest::Client::new();
    let hello = http.get(format!(
        "http://{}/quorate/hello",
        machines[upgraded].peer_address
    ));
    let hello: Value = hello.send().await.unwrap().json().await.unwrap();
    let node_info = &hello["seen"];
    let rack = json!({"row": 3});
    let mut member = node_info["member"].clone();
    member["rack"] = rack.clone();
    let request = json!({
        "protocol": 1,
        "cluster_id": node_info["cluster_id"],
        "node_id": node_info["node_id"],
        "member": member,
        "join": false,
    });

    let post = http.post(format!(
        "http://{}/quorate/members",
        machines[leader].peer_address
    ));
    let response: Value = post
        .json(&request)
        .send()
        .await
        .unwrap()
        .json()
        .await
        .unwrap();
    assert_eq!(response, json!("Done"));

    let is_stored_everywhere = || {
        machines
            .iter()
            .all(|machine| stored_member(machine, &node_info["node_id"])["rack"] == rack)
    };
    wait_until("the field is known", is_stored_everywhere).await;

    // Let a node fall so far behind that it needs a snapshot.
    let applied_before_stop = nodes[lagging].node.status().applied_index;
    let test_node = nodes.remove(lagging);
    test_node.stop().await;
    nodes[0].put_keys(WRITES_TO_PURGE_LOG, "v").await;
    wait_until("the log is purged past where the node was", || {
        nodes.iter().all(|test_node| {
            test_node
                .node
                .wal()
                .purged()
                .is_some_and(|purged| purged.index > applied_before_stop)
        })
    })
    .await;

    // The field survives the installation of the snapshot, and another restart.
    let restart =
        || start(machines[lagging].settings(&format!("n{lagging}"), static_bootstrap(&machines)));
    nodes.push(restart().await);
    wait_for_equal_hashes(&nodes).await;
    nodes.pop().unwrap().stop().await;
    nodes.push(restart().await);
    // `k399` is the last key that `put_keys` has written.
    assert_eq!(nodes[2].get("k399").await.unwrap(), "v");
    assert!(is_stored_everywhere());
    stop_all(nodes).await;
}

/// Serves `router` as a mock of the peer port of a node of release 0.1.0.
pub(crate) async fn serve_legacy_peer(address: &str, router: Router) -> JoinHandle<()> {
    let listener = TcpListener::bind(address).await.unwrap();
    tokio::spawn(async {
        let server = Server::builder().add_routes(Routes::from(router));
        server
            .serve_with_incoming(TcpListenerStream::new(listener))
            .await
            .unwrap();
    })
}

/// Release 0.1.0 only knows control calls that are JSON over HTTP.
#[tokio::test(flavor = "multi_thread")]
async fn control_calls_work_with_release_0_1_0() {
    let root = tempfile::tempdir().unwrap();
    let machines = [
        Machine::new(root.path(), "n0"),
        Machine::new(root.path(), "n1"),
    ];
    let test_node = start(machines[0].settings("n0", static_bootstrap(&machines[..1]))).await;
    let hello = reqwest::get(format!("http://{}/quorate/hello", machines[0].peer_address)).await;
    let hello = hello.unwrap().bytes().await.unwrap();

    // Neither mock has the gRPC call. The first answers it like an unknown path, and the second
    // like a node that is starting.
    let running = Router::new().route("/quorate/hello", get(async move || hello));
    let starting = running
        .clone()
        .fallback(async || Status::failed_precondition("the node is starting").into_http::<Body>());

    let tls = None;
    let client = ControlClient::new(Arc::new(dial), tls);
    for router in [running, starting] {
        let server = serve_legacy_peer(&machines[1].peer_address, router).await;
        let response = client
            .hello(&format!("http://{}", machines[1].peer_address))
            .await
            .unwrap();
        assert_eq!(response.seen.node_id, test_node.node.identity().member_id);
        server.abort();
        let _ = server.await;
    }
    test_node.stop().await;
}

/// A follower of a later release forwards a command that this leader does not know.
#[tokio::test(flavor = "multi_thread")]
async fn leader_rejects_unknown_command() {
    let root = tempfile::tempdir().unwrap();
    let machine = Machine::new(root.path(), "n0");
    let bootstrap = static_bootstrap(std::slice::from_ref(&machine));
    let test_node = start(machine.settings("n0", bootstrap)).await;
    test_node.put("a", "1").await;

    let identity = test_node.node.identity();
    let member = Member {
        peer_urls: vec![format!("http://{}", machine.peer_address)],
        ..Member::default()
    };
    let tls = None;
    let network = Network::new(identity.cluster_id, identity.member_id, Arc::new(dial), tls);
    let mut leader = network
        .forwarding_client(identity.member_id, &member)
        .unwrap();

    // A frame with a valid checksum, whose body is not a known command.
    let body = [99];
    let version = 1;
    let frame = [&[version], &crc32c::crc32c(&body).to_le_bytes()[..], &body].concat();
    let forwarded = ProposeRequest {
        commands: vec![frame.into()],
    };

    let response = leader.propose(forwarded).await.unwrap().into_inner();
    let leader_result = decode(&response.outcomes[0]).unwrap();
    let Attempt::Failed(error @ ProposeError::NotUnderstood) = leader_result else {
        panic!("{leader_result:?}");
    };
    assert_eq!(
        ApiError::from(error).info().message,
        "quorate: the leader runs an older release, which cannot read this request: upgrade all nodes"
    );

    // The command must not get into the log, where it would stop every node.
    test_node.put("a", "2").await;
    test_node.stop().await;
}

impl TestNode {
    /// Adds a learner that has not started. Returns its ID.
    pub(crate) async fn add_learner(&self, address: &str) -> u64 {
        let peer_urls = vec![format!("http://{address}")];
        let deadline = Instant::now() + TEST_TIMEOUT;
        loop {
            if let Some(added) = self
                .node
                .members()
                .iter()
                .find(|member| member.peer_urls == peer_urls)
            {
                return added.id;
            }

            let add = Change::Add {
                peer_urls: peer_urls.clone(),
                is_learner: true,
            };
            // The change is refused until the members have been connected for a while.
            if let Err(error) = self.node.change_members(add, deadline).await {
                assert!(Instant::now() < deadline, "{error}");
                tokio::time::sleep(common::POLL_INTERVAL).await;
            }
        }
    }
}

/// Gives a node the empty store of format 3 that the previous release would have created.
fn env_with_format_3_store() -> Env {
    let real_env = Env::real();
    let open_store = real_env.store.clone();
    let store = move |dir: &Path, cluster_id| {
        // The file `CURRENT` states the format of a store.
        let text = "quorate store 3\ngeneration 1\ndurable 0\n";
        let current = format!("{text}checksum {:08x}\n", crc32c::crc32c(text.as_bytes()));
        std::fs::create_dir_all(dir).unwrap();
        std::fs::write(dir.join("CURRENT"), current).unwrap();
        open_store(dir, cluster_id)
    };
    Env {
        store: Arc::new(store),
        ..real_env
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_keeps_its_format_until_all_members_can_open_the_new_one() {
    let root = tempfile::tempdir().unwrap();
    let machines = ["n0", "n1", "n2"].map(|name| Machine::new(root.path(), name));
    let bootstrap = static_bootstrap(&machines[..2]);
    let first = start(machines[0].settings("n0", bootstrap.clone()));
    let second = start(machines[1].settings("n1", bootstrap.clone()));
    let (first, second) = tokio::join!(first, second);
    let learner = first.add_learner(&machines[2].peer_address).await;

    // A mock stands in for the learner. It speaks protocol 1, which allows neither store format 4
    // nor undo. Protocol 2 allows both.
    let hello = reqwest::get(format!("http://{}/quorate/hello", machines[0].peer_address)).await;
    let mut hello: Value = hello.unwrap().json().await.unwrap();
    hello["seen"]["node_id"] = json!(learner);
    hello["protocol"] = json!(1);
    let hello = Arc::new(Mutex::new(hello));

    let request_count = Arc::new(AtomicUsize::new(0));
    let shared_hello = hello.clone();
    let count = request_count.clone();
    let handler = async move || {
        count.fetch_add(1, Ordering::SeqCst);
        shared_hello.lock().unwrap().to_string()
    };
    let server = serve_legacy_peer(
        &machines[2].peer_address,
        Router::new().route("/quorate/hello", get(handler)),
    )
    .await;

    // Restart the second member with a store of the old format.
    second.stop().await;
    std::fs::remove_dir_all(machines[1].dir.join("store")).unwrap();
    let second = start_with_env(
        env_with_format_3_store(),
        machines[1].settings("n1", bootstrap),
    )
    .await;
    second.put("a", "1").await;

    request_count.store(0, Ordering::SeqCst);
    // Both members ask once a second. After six requests, a premature upgrade would have happened.
    wait_until("the learner was asked repeatedly", || {
        request_count.load(Ordering::SeqCst) >= 6
    })
    .await;
    assert!(!second.node.members_are_upgraded() && !second.node.store().format_is_current());

    let undo_url = format!(
        "http://{}/v1/undo?revision=2&dry_run",
        machines[1].client_address
    );
    let undo = async || reqwest::Client::new().post(&undo_url).send().await.unwrap();
    let rejection: Value = undo().await.json().await.unwrap();
    assert_eq!(
        rejection["message"], "a member runs an older release",
        "{rejection}"
    );

    // Once the learner reports protocol 2, the store is upgraded and undo is allowed.
    hello.lock().unwrap()["protocol"] = json!(2);
    wait_until("the store is upgraded", || {
        second.node.store().format_is_current()
    })
    .await;
    assert_eq!(second.get("a").await.unwrap(), "1");
    assert_eq!(undo().await.status(), 200);
    server.abort();
    stop_all(vec![first, second]).await;
}
