//! Clusters of nodes in this process, with real logs, stores and sockets: how nodes create and join
//! a cluster, and return to it. The root package's tests cover killed processes.
//!
//! A `Machine` is the data directory and the addresses of one node. `static_bootstrap` corresponds
//! to `--initial-cluster`, and `dynamic_bootstrap(machines, n)` to `--join` with
//! `--bootstrap-expect=n`. `Node::checks` returns the conditions for readiness. A member has
//! announced itself once the member list contains its client URLs.

mod auth;
mod autopilot;
mod backup;
mod clocks;
mod corruption;
mod damage;
mod damaged_log;
mod errors;
mod formats;
mod full_disk;
mod joining;
mod leader_transfer;
mod leases;
mod maintenance;
mod membership;
mod own_writes;
mod partition;
mod peer_urls;
mod progress;
mod recover;
mod releases;
mod rolled_back;
mod term_acks;
mod tokens;

use std::{collections::BTreeMap, path::Path, time::Duration};

use bytes::Bytes;
use kv_core::{Command, Put, Range};
use kv_node::{AuthOptions, Bootstrap, CorruptionChecks, Env, Policy, Running, Settings};
use kv_process::words::format_with_causes;
use tokio::time::Instant;

use crate::common::{
    self, Launcher, Machine, SHORT_ELECTION_TIMEOUT_MS, TEST_TIMEOUT, TestNode, create_machines,
    dynamic_bootstrap, find_leader, free_address, network, run_until_error, start,
    start_static_cluster, start_with_env, static_bootstrap, stop_all, wait_for_equal_hashes,
    wait_for_leader, wait_for_readyz_message, wait_until,
};

/// Enough writes for the nodes of these tests to take snapshots and purge the start of their logs.
/// With this count, `put_keys` writes the keys `k0` to `k399`.
const WRITES_TO_PURGE_LOG: usize = 400;

/// Runs a node that must not create a cluster. Stops it once `/readyz` reports that one of its
/// peers belongs to another cluster.
async fn run_until_foreign_cluster_is_detected(machine: &Machine, settings: Settings) {
    let detected = wait_for_readyz_message("belongs to another cluster", &machine.client_address);
    kv_node::run_node(settings, Env::real(), detected)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_readable_on_all_nodes_and_survive_a_full_restart() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let nodes = start_static_cluster(&machines).await;

    for (i, test_node) in nodes.iter().enumerate() {
        test_node
            .put(&format!("key{i}"), &format!("value{i}"))
            .await;
    }
    for test_node in &nodes {
        for i in 0..3 {
            assert_eq!(
                test_node.get(&format!("key{i}")).await.unwrap(),
                format!("value{i}")
            );
        }
    }

    wait_until("all members announced", || {
        nodes.iter().all(|test_node| {
            test_node
                .node
                .members()
                .iter()
                .all(|member| !member.client_urls.is_empty())
        })
    })
    .await;
    stop_all(nodes).await;

    let nodes = start_static_cluster(&machines).await;
    assert_eq!(nodes[1].get("key2").await.unwrap(), "value2");
    wait_for_equal_hashes(&nodes).await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn discovered_nodes_bootstrap_one_cluster_and_admit_more() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 5);
    let settings =
        |i: usize| machines[i].settings(&format!("n{i}"), dynamic_bootstrap(&machines, 3));
    let mut nodes = futures::future::join_all((0..3).map(|i| start(settings(i)))).await;
    nodes[0].put("a", "1").await;

    for i in 3..5 {
        nodes.push(start(settings(i)).await);
    }
    nodes[4].put_keys(200, "v").await;
    assert_eq!(nodes[3].get("a").await.unwrap(), "1");

    let clusters: std::collections::BTreeSet<u64> = nodes
        .iter()
        .map(|test_node| test_node.node.identity().cluster_id)
        .collect();
    assert_eq!(clusters.len(), 1);
    wait_until("five voters", || {
        let members = nodes[0].node.members();
        members.len() == 5 && members.iter().all(|member| !member.is_learner)
    })
    .await;
    wait_for_equal_hashes(&nodes).await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_behind_the_purged_log_gets_a_snapshot() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let mut nodes = start_static_cluster(&machines).await;
    nodes[0].put("a", "1").await;

    let lagging = nodes.pop().unwrap();
    let applied_before_stop = lagging.node.status().applied_index;
    lagging.stop().await;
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

    nodes.push(start(machines[2].settings("n2", static_bootstrap(&machines))).await);
    assert_eq!(nodes[2].get("k399").await.unwrap(), "v");
    wait_for_equal_hashes(&nodes).await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_or_damaged_store_is_rebuilt_from_log_and_peers() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let mut nodes = start_static_cluster(&machines).await;
    nodes[0].put_keys(20, "v").await;

    // The log reaches back to the beginning, so it is enough to rebuild the store.
    nodes.pop().unwrap().stop().await;
    std::fs::remove_dir_all(machines[2].dir.join("store")).unwrap();
    nodes.push(start(machines[2].settings("n2", static_bootstrap(&machines))).await);
    wait_for_equal_hashes(&nodes).await;

    // Once the log is purged, the store is rebuilt from a peer's snapshot.
    nodes[0].put_keys(WRITES_TO_PURGE_LOG, "w").await;
    wait_until("the log is purged", || {
        nodes[2].node.wal().purged().is_some()
    })
    .await;
    nodes.pop().unwrap().stop().await;
    corrupt_sled_and_manifest(&machines[2].dir.join("store"));
    nodes.push(start(machines[2].settings("n2", static_bootstrap(&machines))).await);
    assert_eq!(nodes[2].get("k399").await.unwrap(), "w");
    wait_for_equal_hashes(&nodes).await;

    let damaged_stores = std::fs::read_dir(&machines[2].dir)
        .unwrap()
        .filter(|entry| {
            entry
                .as_ref()
                .unwrap()
                .file_name()
                .to_string_lossy()
                .contains("damaged")
        });
    assert_eq!(damaged_stores.count(), 1, "the damaged store is kept");
    stop_all(nodes).await;
}

/// A single node has no peer to copy a lost store from, so it must not wait for one.
#[tokio::test(flavor = "multi_thread")]
async fn single_node_with_corrupt_store_exits_with_restore_hint() {
    let root = tempfile::tempdir().unwrap();
    let machine = Machine::new(root.path(), "n0");
    let bootstrap = || static_bootstrap(std::slice::from_ref(&machine));
    let node = start(machine.settings("n0", bootstrap())).await;
    node.put_keys(WRITES_TO_PURGE_LOG, "v").await;
    wait_until("the log is purged", || node.node.wal().purged().is_some()).await;
    node.stop().await;

    corrupt_sled_and_manifest(&machine.dir.join("store"));
    // The first failed start must not leave a state that the second one accepts.
    for _ in 0..2 {
        let settings = machine.settings("n0", bootstrap());
        let result = kv_node::run_node(settings, Env::real(), std::future::pending()).await;
        let error = format_with_causes(&result.unwrap_err());
        assert!(error.contains("quorate snapshot restore"), "{error}");
    }
}

/// Overwrites the first half of the two files in which a store records where its values are: sled's
/// `db` and the `MANIFEST`.
fn corrupt_sled_and_manifest(dir: &Path) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            corrupt_sled_and_manifest(&path);
        } else if path
            .file_name()
            .is_some_and(|name| name == "db" || name == "MANIFEST")
        {
            let length = std::fs::metadata(&path).unwrap().len();
            let mut bytes = std::fs::read(&path).unwrap();
            bytes[..length as usize / 2].fill(0xa5);
            std::fs::write(&path, bytes).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_writes_and_reads_are_refused_and_nothing_is_lost() {
    let launcher = Launcher::new(3)
        .with_settings(|_, settings| settings.election_timeout_ms = SHORT_ELECTION_TIMEOUT_MS);
    let mut nodes = launcher.start_cluster().await;
    nodes[0].put("a", "1").await;

    stop_all(nodes.split_off(1)).await;
    wait_until("the loss of the majority is noticed", || {
        nodes[0]
            .node
            .checks()
            .iter()
            .any(|check| check.name == "leader" && check.failure.is_some())
    })
    .await;

    let put = Command::Put(Put {
        key: "a".into(),
        value: "2".into(),
        ..Put::default()
    });
    let error = nodes[0]
        .node
        .propose(put, Instant::now() + TEST_TIMEOUT)
        .await
        .unwrap_err();
    assert_eq!(error, kv_node::ProposeError::NoLeader);
    let error = nodes[0]
        .node
        .read_barrier(Instant::now() + TEST_TIMEOUT)
        .await
        .unwrap_err();
    assert_eq!(error, kv_node::ReadBarrierError::NoLeader);

    let failing: Vec<_> = nodes[0]
        .node
        .checks()
        .into_iter()
        .filter(|check| check.failure.is_some())
        .collect();
    assert_eq!(failing.len(), 1, "{failing:?}");
    assert_eq!(failing[0].name, "leader");

    // With a majority again, the first write is still there, and the refused one had no effect.
    nodes.push(launcher.start(1).await);
    assert_eq!(nodes[0].get("a").await.unwrap(), "1");
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_lost_its_data_cannot_rejoin_with_its_old_id() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let mut nodes = start_static_cluster(&machines).await;
    nodes[0].put("a", "1").await;
    // The other two nodes must have saved in their identity files that all members have started.
    wait_until("all members announced and remembered", || {
        machines[..2].iter().all(|machine| {
            let identity = std::fs::read_to_string(machine.dir.join("identity.json")).unwrap();
            let identity: serde_json::Value = serde_json::from_str(&identity).unwrap();
            let members = identity["members"].as_object().unwrap();
            members.len() == 3
                && members
                    .values()
                    .all(|member| !member["client_urls"].as_array().unwrap().is_empty())
        })
    })
    .await;

    let wiped_node = nodes.pop().unwrap();
    let old_id = wiped_node.node.identity().member_id;
    wiped_node.stop().await;
    std::fs::remove_dir_all(&machines[2].dir).unwrap();

    let error = run_until_error(machines[2].settings("n2", static_bootstrap(&machines))).await;
    assert!(error.contains("has already been bootstrapped"), "{error}");

    // With `--join`, the node can use the same directory to join as a new member.
    nodes.push(start(machines[2].settings("n2", dynamic_bootstrap(&machines, 3))).await);
    assert_ne!(nodes[2].node.identity().member_id, old_id);
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn extended_initial_cluster_does_not_create_a_second_cluster() {
    // After a static bootstrap, the first node has the member ID that the new nodes derive for it
    // from their longer `--initial-cluster`. After a dynamic bootstrap, it has a different ID.
    Box::pin(extend_with_new_initial_cluster(static_bootstrap)).await;
    Box::pin(extend_with_new_initial_cluster(|machines| {
        dynamic_bootstrap(machines, 1)
    }))
    .await;
}

/// A cluster of one node is to be extended, but the new nodes are started as if all three created a
/// new cluster.
async fn extend_with_new_initial_cluster(first_bootstrap: impl Fn(&[Machine]) -> Bootstrap) {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let first = start(machines[0].settings("n0", first_bootstrap(&machines[..1]))).await;
    first.put("a", "1").await;

    let run = |i: usize| {
        let settings = machines[i].settings(&format!("n{i}"), static_bootstrap(&machines));
        run_until_foreign_cluster_is_detected(&machines[i], settings)
    };
    tokio::join!(run(1), run(2));

    for machine in &machines[1..] {
        assert!(
            !machine.dir.join("identity.json").exists(),
            "it belongs to a cluster"
        );
    }
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_stopped_before_it_found_a_cluster_starts_again() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let settings =
        |i: usize| machines[i].settings(&format!("n{i}"), dynamic_bootstrap(&machines, 3));

    let (shutdown_tx, shutdown_rx) = tokio::sync::oneshot::channel();
    let node_task = tokio::spawn(kv_node::run_node(settings(0), Env::real(), async {
        drop(shutdown_rx.await)
    }));
    wait_until("its identity is created", || {
        machines[0].dir.join("identity.json").exists()
    })
    .await;
    shutdown_tx.send(()).unwrap();
    node_task.await.unwrap().unwrap();

    // A thread may still be opening the log. A real node's process would have ended.
    let lock = std::fs::File::open(machines[0].dir.join("LOCK")).unwrap();
    wait_until("its directory is free", || lock.try_lock().is_ok()).await;
    drop(lock);

    let nodes = futures::future::join_all((0..3).map(|i| start(settings(i)))).await;
    nodes[0].put("a", "1").await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_restarted_at_a_new_address_rejoins() {
    let root = tempfile::tempdir().unwrap();
    let mut machines: Vec<Machine> = (0..3)
        .map(|i| Machine::new(root.path(), &format!("n{i}")))
        .collect();
    let settings = |machines: &[Machine], i: usize| {
        machines[i].settings(&format!("n{i}"), dynamic_bootstrap(machines, 3))
    };
    let mut nodes = futures::future::join_all((0..3).map(|i| start(settings(&machines, i)))).await;
    nodes[0].put("a", "1").await;

    let follower = nodes
        .iter()
        .position(|test_node| !test_node.is_leader())
        .unwrap();
    nodes.remove(follower).stop().await;
    machines[follower].peer_address = free_address();
    nodes.push(start(settings(&machines, follower)).await);

    nodes[0].put("a", "2").await;
    wait_for_equal_hashes(&nodes).await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_log_is_not_replaced_by_an_empty_one() {
    let root = tempfile::tempdir().unwrap();
    let machines: Vec<Machine> = vec![Machine::new(root.path(), "n0")];
    let test_node = start_static_cluster(&machines).await.remove(0);
    test_node.put("a", "1").await;
    test_node.stop().await;

    std::fs::remove_dir_all(machines[0].dir.join("wal")).unwrap();
    let mut running = Running::open(machines[0].settings("n0", static_bootstrap(&machines)))
        .await
        .unwrap();
    let Err(error) = running.start(Env::real()).await else {
        panic!("started")
    };

    assert!(
        format_with_causes(&error).contains("the log of this node is missing"),
        "{error:?}"
    );
    let file_count = std::fs::read_dir(machines[0].dir.join("wal"))
        .unwrap()
        .count();
    assert_eq!(file_count, 0, "the next start would accept an empty log");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_node_has_unlocked_its_data_directory() {
    let root = tempfile::tempdir().unwrap();
    let machines: Vec<Machine> = vec![Machine::new(root.path(), "n0")];
    let test_node = start_static_cluster(&machines).await.remove(0);
    // A request from a peer that is still in progress would hold this service after the node stops.
    let _peer_service = test_node.running.peers();
    test_node.stop().await;
    kv_node::DataDir::open(&machines[0].dir).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn data_dir_overrides_cluster_flags_but_must_match_member_name() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let mut nodes = start_static_cluster(&machines).await;
    nodes[0].put("a", "1").await;

    // Create a data directory of another cluster, and start it with the flags of member `n2`.
    nodes.pop().unwrap().stop().await;
    let mut foreign_machine = Machine::new(root.path(), "stranger");
    let members: BTreeMap<_, _> = [(
        "n2".to_owned(),
        vec![format!("http://{}", foreign_machine.peer_address)],
    )]
    .into();
    let bootstrap = Bootstrap::Static {
        members,
        token: "other".to_owned(),
        existing: false,
    };
    start(foreign_machine.settings("n2", bootstrap))
        .await
        .stop()
        .await;

    foreign_machine.peer_address = machines[2].peer_address.clone();
    foreign_machine.client_address = machines[2].client_address.clone();
    // The node stays in the cluster that its data directory records.
    let foreign_node = start(foreign_machine.settings("n2", static_bootstrap(&machines))).await;
    assert_ne!(
        foreign_node.node.identity().cluster_id,
        nodes[0].node.identity().cluster_id
    );
    assert_eq!(foreign_node.get("a").await, None);
    assert_eq!(nodes[0].get("a").await.unwrap(), "1");
    foreign_node.stop().await;

    // The data directory of another member is recognized by the name that it stores.
    let error = run_until_error(machines[2].settings("n1", static_bootstrap(&machines))).await;
    assert!(
        error.contains("belongs to member \"n2\", but --name says \"n1\""),
        "{error}"
    );
    stop_all(nodes).await;
}

/// Pseudo-random bytes that do not compress. Every call starts the same sequence.
fn incompressible_bytes(length: usize) -> Bytes {
    // A linear congruential generator, of which the highest byte is used.
    let mut state: u64 = 1;
    let mut output = Vec::with_capacity(length);
    for _ in 0..length {
        output.push((state >> 56) as u8);
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
    }
    output.into()
}
