//! Nodes whose log or identity is damaged.
//!
//! The identity is the file with the member and cluster IDs. `quorate salvage` makes a backup from
//! what is still readable. `with_discovery(n)` starts nodes with `--join`, of which `n` bootstrap
//! the cluster.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::PathBuf,
    sync::Arc,
};

use super::*;

const KEY_COUNT: usize = 30;
const VALUE_BYTES: usize = 2500;

// A log segment begins with a header of 4096 bytes, which is followed by records.
const OFFSET_IN_HEADER: usize = 20;
const OFFSET_IN_RECORDS: usize = 5000;
const ALIGNED_OFFSET_IN_RECORDS: u64 = 8192;

/// A launcher for nodes whose logs are not purged, and have three segments of 32 KiB after
/// [`write_keys`].
fn small_segment_launcher(count: usize) -> Launcher {
    let launcher =
        Launcher::new(count).with_settings(|_, settings| settings.snapshot_count = 100_000);
    launcher.with_env(|_, env| {
        env.log = Arc::new(|dir, options| {
            let options = kv_wal::Options {
                segment_bytes: 32 << 10,
                ..options
            };
            (Env::real().log)(dir, options)
        });
    })
}

async fn write_keys(test_node: &TestNode) {
    for key in 0..KEY_COUNT {
        test_node
            .put(&format!("k{key}"), &incompressible_bytes(VALUE_BYTES))
            .await;
    }
}

async fn assert_writable_and_intact(test_node: &TestNode) {
    test_node.put("later", "v").await;
    for key in 0..KEY_COUNT {
        assert_eq!(
            test_node.get(&format!("k{key}")).await.unwrap(),
            incompressible_bytes(VALUE_BYTES)
        );
    }
}

/// The path of a log segment, counted from 1.
fn segment_path(machine: &Machine, number: u32) -> PathBuf {
    machine.dir.join(format!("wal/{number:010}.wal"))
}

fn overwrite(path: &Path, offset: u64, bytes: &[u8]) {
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(bytes, offset).unwrap();
}

fn flip_bit(path: &Path, offset: usize) {
    overwrite(path, offset as u64, &[fs::read(path).unwrap()[offset] ^ 1]);
}

fn read_log_files(machine: &Machine) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(machine.dir.join("wal"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    paths
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect()
}

/// Runs a node that must exit, and returns why.
async fn run_until_failure(launcher: &Launcher, index: usize) -> String {
    let mut settings = launcher.settings(index);
    // Before it exits, the node waits ten election timeouts for a quorum of the others.
    settings.election_timeout_ms = SHORT_ELECTION_TIMEOUT_MS;
    let run = kv_node::run_node(settings, launcher.env(index), std::future::pending());
    let result = tokio::time::timeout(TEST_TIMEOUT, Box::pin(run)).await;
    format_with_causes(&result.expect("the node stops").unwrap_err())
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_recovers_from_log_damage_covered_by_its_store() {
    let faults: [fn(&Machine); 6] = [
        |machine| flip_bit(&segment_path(machine, 3), OFFSET_IN_HEADER),
        |machine| flip_bit(&segment_path(machine, 3), OFFSET_IN_RECORDS),
        |machine| {
            overwrite(
                &segment_path(machine, 3),
                ALIGNED_OFFSET_IN_RECORDS,
                &[0; 4096],
            )
        },
        |machine| fs::remove_file(segment_path(machine, 1)).unwrap(),
        |machine| fs::write(segment_path(machine, 2), "").unwrap(),
        |machine| fs::remove_file(machine.dir.join("identity.json")).unwrap(),
    ];

    let runs = faults.map(|fault| async move {
        let launcher = small_segment_launcher(1);
        let test_node = launcher.start(0).await;
        write_keys(&test_node).await;
        test_node.stop().await;

        fault(&launcher.machines[0]);
        // The first start repairs the damage, and the second one must accept the result.
        for _ in 0..2 {
            let test_node = launcher.start(0).await;
            assert_writable_and_intact(&test_node).await;
            test_node.stop().await;
        }
        assert!(launcher.machines[0].dir.join("identity.json").exists());
    });
    futures::future::join_all(runs.map(Box::pin)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_with_an_older_log_continues_from_its_store() {
    let launcher = small_segment_launcher(1);
    // Run the node three times, and keep a copy of its log after the first run.
    let mut older_log = None;
    for _ in 0..3 {
        let test_node = launcher.start(0).await;
        write_keys(&test_node).await;
        test_node.stop().await;
        older_log.get_or_insert_with(|| read_log_files(&launcher.machines[0]));
    }

    // Replace the log with that copy, so that the store is ahead of it.
    for path in read_log_files(&launcher.machines[0]).keys() {
        fs::remove_file(path).unwrap();
    }
    for (path, bytes) in older_log.unwrap() {
        fs::write(path, bytes).unwrap();
    }

    let test_node = launcher.start(0).await;
    assert_writable_and_intact(&test_node).await;
    test_node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unrecoverable_single_node_leaves_its_log_for_salvage() {
    let faults: [fn(&Machine); 4] = [
        // The end of the log is missing, or zeroed.
        |machine| fs::remove_file(segment_path(machine, 3)).unwrap(),
        |machine| {
            overwrite(
                &segment_path(machine, 3),
                ALIGNED_OFFSET_IN_RECORDS,
                &[0; 24 << 10],
            )
        },
        // The log is damaged, and the store is lost.
        |machine| {
            flip_bit(&segment_path(machine, 2), OFFSET_IN_RECORDS);
            fs::remove_dir_all(machine.dir.join("store")).unwrap();
        },
        // Both copies of the identity are lost.
        |machine| {
            fs::remove_file(machine.dir.join("identity.json")).unwrap();
            fs::remove_file(machine.dir.join("identity.copy")).unwrap();
        },
    ];

    for fault in faults {
        let launcher = small_segment_launcher(1).with_discovery(1);
        let test_node = launcher.start(0).await;
        write_keys(&test_node).await;
        test_node.stop().await;

        fault(&launcher.machines[0]);
        let before = read_log_files(&launcher.machines[0]);
        let error = run_until_failure(&launcher, 0).await;
        assert!(error.contains("quorate salvage"), "{error}");
        assert!(read_log_files(&launcher.machines[0]) == before);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_may_have_lost_its_vote_is_replaced_once_the_others_have_a_quorum() {
    let launcher = small_segment_launcher(3).with_discovery(3);
    let mut nodes = launcher.start_cluster().await;
    write_keys(&nodes[2]).await;
    let old_id = nodes[2].node.identity().member_id;
    // Node 1 stops too, so that node 0 has no quorum with which to replace node 2.
    nodes.pop().unwrap().stop().await;
    nodes.pop().unwrap().stop().await;

    // The emptied last segment may have held a vote. Node 2 refuses to start, and leaves its log as
    // it is.
    fs::write(segment_path(&launcher.machines[2], 3), "").unwrap();
    let before = read_log_files(&launcher.machines[2]);
    let error = run_until_failure(&launcher, 2).await;
    assert!(error.contains("remove the member"), "{error}");
    assert!(read_log_files(&launcher.machines[2]) == before);

    // With a quorum, node 2 sets its old data aside and joins as a new member.
    nodes.push(launcher.start(1).await);
    nodes[0].put("with", "a quorum").await;
    let stop_when_replaced = wait_until("a new member has replaced the old one", || {
        let members = nodes[0].node.members();
        members.len() == 3
            && members
                .iter()
                .all(|member| member.id != old_id && !member.is_learner)
    });
    let run = kv_node::run_node(launcher.settings(2), launcher.env(2), stop_when_replaced);
    Box::pin(run).await.unwrap();

    assert!(
        launcher.machines[2]
            .dir
            .join("store.damaged-1/CURRENT")
            .exists()
    );
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_sends_a_snapshot_instead_of_a_damaged_entry() {
    let launcher = small_segment_launcher(3);
    let mut nodes = launcher.start_cluster().await;
    nodes[2].put("first", "v").await;
    nodes.pop().unwrap().stop().await;
    write_keys(&nodes[0]).await;
    wait_for_equal_hashes(&nodes).await;

    // After a restart, entries are no longer cached in memory, so the leader must read the damaged
    // one from disk to send it to node 2.
    stop_all(nodes).await;
    let mut nodes = vec![launcher.start(0).await, launcher.start(1).await];
    for machine in &launcher.machines[..2] {
        flip_bit(&segment_path(machine, 2), OFFSET_IN_RECORDS);
    }

    nodes.push(launcher.start(2).await);
    wait_for_equal_hashes(&nodes).await;
    wait_until("a snapshot has replaced its log", || {
        nodes[2].node.wal().purged().is_some()
    })
    .await;
    for test_node in &nodes {
        test_node.put("still", "running").await;
    }

    // The follower has not read its damaged entry, and finds it at the next start.
    stop_all(nodes).await;
    let nodes = launcher.start_cluster().await;
    for test_node in &nodes {
        assert_writable_and_intact(test_node).await;
    }
    stop_all(nodes).await;
}
