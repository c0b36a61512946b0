//! Clusters of nodes in this process, with real logs, stores and sockets: how nodes create and join
//! a cluster, and return to it. The root package's tests cover killed processes.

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
mod membership;
mod moves;
mod own_writes;
mod partition;
mod progress;
mod recover;
mod releases;
mod rolled_back;
mod term_acks;
mod tokens;
mod upkeep;

use std::{collections::BTreeMap, path::Path, time::Duration};

use bytes::Bytes;
use kv_core::{Command, Put, Range};
use kv_node::{AuthOptions, Bootstrap, Config, CorruptionChecks, Env, Policy, Running};
use kv_process::words::with_causes;
use tokio::time::Instant;

use crate::common::{
    self, DEADLINE, Launcher, Machine, SHORT_ELECTION_TIMEOUT_MS, Up, dynamic, free_address,
    leader_of, machines, refusal, start, start_in, static_cluster, static_list, stop_all, switches,
    until, until_equal, until_leader, until_waiting_for,
};

/// Runs a node that must not create a cluster, until it waits because it has found another one.
async fn finds_another_cluster(machine: &Machine, config: Config) {
    let found = until_waiting_for("belongs to another cluster", &machine.client);
    kv_node::run_node(config, Env::real(), found).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_anywhere_reads_everywhere_and_survives_a_restart_of_all() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 3);
    let nodes = static_cluster(&machines).await;
    for (i, up) in nodes.iter().enumerate() {
        up.put(&format!("key{i}"), &format!("value{i}")).await;
    }
    for up in &nodes {
        for i in 0..3 {
            assert_eq!(
                up.get(&format!("key{i}")).await.unwrap(),
                format!("value{i}")
            );
        }
    }
    until("all members announced", || {
        nodes.iter().all(|up| {
            up.node
                .members()
                .iter()
                .all(|member| !member.client_urls.is_empty())
        })
    })
    .await;
    stop_all(nodes).await;
    let nodes = static_cluster(&machines).await;
    assert_eq!(nodes[1].get("key2").await.unwrap(), "value2");
    until_equal(&nodes).await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_find_each_other_found_one_cluster_and_let_others_in() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 5);
    let config = |i: usize| machines[i].config(&format!("n{i}"), dynamic(&machines, 3));
    let mut nodes = futures::future::join_all((0..3).map(|i| start(config(i)))).await;
    nodes[0].put("a", "1").await;
    for i in 3..5 {
        nodes.push(start(config(i)).await);
    }
    nodes[4].put_keys(200, "v").await;
    assert_eq!(nodes[3].get("a").await.unwrap(), "1");
    let clusters: std::collections::BTreeSet<u64> = nodes
        .iter()
        .map(|up| up.node.identity().cluster_id)
        .collect();
    assert_eq!(clusters.len(), 1);
    until("five voters", || {
        let members = nodes[0].node.members();
        members.len() == 5 && members.iter().all(|member| !member.is_learner)
    })
    .await;
    until_equal(&nodes).await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_away_too_long_gets_a_snapshot() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 3);
    let mut nodes = static_cluster(&machines).await;
    nodes[0].put("a", "1").await;
    let away = nodes.pop().unwrap();
    let was = away.node.status().applied_index;
    away.stop().await;
    nodes[0].put_keys(400, "v").await;
    until("the log is purged past where the node was", || {
        nodes.iter().all(|up| {
            up.node
                .wal()
                .purged()
                .is_some_and(|purged| purged.index > was)
        })
    })
    .await;
    nodes.push(start(machines[2].config("n2", static_list(&machines))).await);
    assert_eq!(nodes[2].get("k399").await.unwrap(), "v");
    until_equal(&nodes).await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_or_damaged_store_is_rebuilt_from_log_and_peers() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 3);
    let mut nodes = static_cluster(&machines).await;
    nodes[0].put_keys(20, "v").await;
    // The log reaches back to the beginning, so it is enough to rebuild the store.
    nodes.pop().unwrap().stop().await;
    std::fs::remove_dir_all(machines[2].dir.join("store")).unwrap();
    nodes.push(start(machines[2].config("n2", static_list(&machines))).await);
    until_equal(&nodes).await;
    // Once the log is purged, the store is rebuilt from a peer's snapshot.
    nodes[0].put_keys(400, "w").await;
    until("the log is purged", || {
        nodes[2].node.wal().purged().is_some()
    })
    .await;
    nodes.pop().unwrap().stop().await;
    damage(&machines[2].dir.join("store"));
    nodes.push(start(machines[2].config("n2", static_list(&machines))).await);
    assert_eq!(nodes[2].get("k399").await.unwrap(), "w");
    until_equal(&nodes).await;
    let aside = std::fs::read_dir(&machines[2].dir)
        .unwrap()
        .filter(|entry| {
            entry
                .as_ref()
                .unwrap()
                .file_name()
                .to_string_lossy()
                .contains("damaged")
        });
    assert_eq!(aside.count(), 1, "the damaged store is kept");
    stop_all(nodes).await;
}

/// A single node has no peer to copy a lost store from, so it must not wait for one.
#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_without_its_store_says_so_and_ends() {
    let root = tempfile::tempdir().unwrap();
    let machine = Machine::new(root.path(), "n0");
    let list = || static_list(std::slice::from_ref(&machine));
    let node = start(machine.config("n0", list())).await;
    node.put_keys(400, "v").await;
    until("the log is purged", || node.node.wal().purged().is_some()).await;
    node.stop().await;
    damage(&machine.dir.join("store"));
    for _ in 0..2 {
        let config = machine.config("n0", list());
        let ended = kv_node::run_node(config, Env::real(), std::future::pending()).await;
        let error = with_causes(&ended.unwrap_err());
        assert!(error.contains("quorate snapshot restore"), "{error}");
    }
}

/// Overwrites the first half of both copies of the index below a directory.
fn damage(dir: &Path) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            damage(&path);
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
    let mut nodes = launcher.found().await;
    nodes[0].put("a", "1").await;
    stop_all(nodes.split_off(1)).await;
    let leader_is_lost = || {
        nodes[0]
            .node
            .checks()
            .iter()
            .any(|check| check.name == "leader" && check.failure.is_some())
    };
    until("the loss of the majority is noticed", leader_is_lost).await;
    let put = Command::Put(Put {
        key: "a".into(),
        value: "2".into(),
        ..Put::default()
    });
    let refused = nodes[0]
        .node
        .propose(put, Instant::now() + DEADLINE)
        .await
        .unwrap_err();
    assert_eq!(refused, kv_node::ProposeError::NoLeader);
    let refused = nodes[0]
        .node
        .read_barrier(Instant::now() + DEADLINE)
        .await
        .unwrap_err();
    assert_eq!(refused, kv_node::ReadBarrierError::NoLeader);
    let failing: Vec<_> = nodes[0]
        .node
        .checks()
        .into_iter()
        .filter(|check| check.failure.is_some())
        .collect();
    assert_eq!(failing.len(), 1, "{failing:?}");
    assert_eq!(failing[0].name, "leader");
    nodes.push(launcher.start(1).await);
    assert_eq!(nodes[0].get("a").await.unwrap(), "1");
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lost_its_data_is_not_let_in_under_its_old_id() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 3);
    let mut nodes = static_cluster(&machines).await;
    nodes[0].put("a", "1").await;
    until("all members announced and remembered", || {
        machines[..2].iter().all(|machine| {
            let identity = std::fs::read_to_string(machine.dir.join("identity.json")).unwrap();
            let identity: serde_json::Value = serde_json::from_str(&identity).unwrap();
            let members = identity["members"].as_object().unwrap();
            members.len() == 3
                && members
                    .values()
                    .all(|m| !m["client_urls"].as_array().unwrap().is_empty())
        })
    })
    .await;
    let lost = nodes.pop().unwrap();
    let lost_id = lost.node.identity().member_id;
    lost.stop().await;
    std::fs::remove_dir_all(&machines[2].dir).unwrap();
    let refused = refusal(machines[2].config("n2", static_list(&machines))).await;
    assert!(
        refused.contains("has already been bootstrapped"),
        "{refused}"
    );
    // The node reuses its data directory.
    nodes.push(start(machines[2].config("n2", dynamic(&machines, 3))).await);
    assert_ne!(nodes[2].node.identity().member_id, lost_id);
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_longer_list_does_not_create_a_second_cluster() {
    // The first node has the same ID in the longer list, or another one.
    Box::pin(extend_with_a_new_list(static_list)).await;
    Box::pin(extend_with_a_new_list(|machines| dynamic(machines, 1))).await;
}

/// A cluster of one node is to be extended, but the new nodes are started as if all three created a
/// new cluster.
async fn extend_with_a_new_list(alone: impl Fn(&[Machine]) -> Bootstrap) {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 3);
    let first = start(machines[0].config("n0", alone(&machines[..1]))).await;
    first.put("a", "1").await;
    let run = |i: usize| {
        let config = machines[i].config(&format!("n{i}"), static_list(&machines));
        finds_another_cluster(&machines[i], config)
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
    let machines = machines(root.path(), 3);
    let config = |i: usize| machines[i].config(&format!("n{i}"), dynamic(&machines, 3));
    let (shutdown, stopped) = tokio::sync::oneshot::channel();
    let alone = tokio::spawn(kv_node::run_node(config(0), Env::real(), async {
        drop(stopped.await)
    }));
    until("its identity is created", || {
        machines[0].dir.join("identity.json").exists()
    })
    .await;
    shutdown.send(()).unwrap();
    alone.await.unwrap().unwrap();
    // A thread may still be opening the log. A real node's process would have ended.
    let lock = std::fs::File::open(machines[0].dir.join("LOCK")).unwrap();
    until("its directory is free", || lock.try_lock().is_ok()).await;
    drop(lock);
    let nodes = futures::future::join_all((0..3).map(|i| start(config(i)))).await;
    nodes[0].put("a", "1").await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_comes_back_at_another_address_is_found_there() {
    let root = tempfile::tempdir().unwrap();
    let mut machines: Vec<Machine> = (0..3)
        .map(|i| Machine::new(root.path(), &format!("n{i}")))
        .collect();
    let config =
        |machines: &[Machine], i: usize| machines[i].config(&format!("n{i}"), dynamic(machines, 3));
    let mut nodes = futures::future::join_all((0..3).map(|i| start(config(&machines, i)))).await;
    nodes[0].put("a", "1").await;
    let follower = nodes.iter().position(|up| !up.leads()).unwrap();
    nodes.remove(follower).stop().await;
    machines[follower].peer = free_address();
    nodes.push(start(config(&machines, follower)).await);
    nodes[0].put("a", "2").await;
    until_equal(&nodes).await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_is_gone_is_not_replaced_by_an_empty_one() {
    let root = tempfile::tempdir().unwrap();
    let machines: Vec<Machine> = vec![Machine::new(root.path(), "n0")];
    let up = static_cluster(&machines).await.remove(0);
    up.put("a", "1").await;
    up.stop().await;
    std::fs::remove_dir_all(machines[0].dir.join("wal")).unwrap();
    let mut running = Running::open(machines[0].config("n0", static_list(&machines)))
        .await
        .unwrap();
    let Err(refused) = running.start(Env::real()).await else {
        panic!("started")
    };
    assert!(
        with_causes(&refused).contains("the log of this node is missing"),
        "{refused:?}"
    );
    let left = std::fs::read_dir(machines[0].dir.join("wal"))
        .unwrap()
        .count();
    assert_eq!(left, 0, "the next start would accept an empty log");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_node_has_unlocked_its_data_directory() {
    let root = tempfile::tempdir().unwrap();
    let machines: Vec<Machine> = vec![Machine::new(root.path(), "n0")];
    let up = static_cluster(&machines).await.remove(0);
    // Stands for a call of a peer that has not ended yet.
    let _outlives_the_node = up.running.peers();
    up.stop().await;
    kv_node::internals::DataDir::open(&machines[0].dir).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_of_another_cluster_outranks_the_flags_but_another_members_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 3);
    let mut nodes = static_cluster(&machines).await;
    nodes[0].put("a", "1").await;

    // A data directory of another cluster, which is started with the flags of a member of this one.
    nodes.pop().unwrap().stop().await;
    let mut stranger = Machine::new(root.path(), "stranger");
    let alone: BTreeMap<_, _> =
        [("n2".to_owned(), vec![format!("http://{}", stranger.peer)])].into();
    let list = Bootstrap::Static {
        members: alone,
        token: "other".to_owned(),
        existing: false,
    };
    start(stranger.config("n2", list)).await.stop().await;
    stranger.peer = machines[2].peer.clone();
    stranger.client = machines[2].client.clone();
    let other = start(stranger.config("n2", static_list(&machines))).await;
    assert_ne!(
        other.node.identity().cluster_id,
        nodes[0].node.identity().cluster_id
    );
    assert_eq!(other.get("a").await, None);
    assert_eq!(nodes[0].get("a").await.unwrap(), "1");
    other.stop().await;

    // A data directory of another member, which is detected by its name, or because that member is
    // running.
    let refused = refusal(machines[2].config("n1", static_list(&machines))).await;
    assert!(
        refused.contains("belongs to member \"n2\", but --name says \"n1\""),
        "{refused}"
    );
    stop_all(nodes).await;
}

/// Bytes that do not compress.
fn noise(bytes: usize) -> Bytes {
    let next = |number: &u64| {
        Some(
            number
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1),
        )
    };
    let numbers = std::iter::successors(Some(1), next);
    numbers
        .take(bytes)
        .map(|number| (number >> 56) as u8)
        .collect()
}
