//! Backups: created while the cluster is in use, and restored to a new cluster.

use kv_backup::{
    Changes, RESTORE_FILE,
    etcd::{Database, Summary},
};
use kv_core::LeaseGrant;
use kv_proto::{
    etcdserverpb::{SnapshotRequest, maintenance_client::MaintenanceClient},
    peer::{ControlRequest, control_client::ControlClient},
};

use super::*;
use crate::common::{POLL_INTERVAL, wait_until_ready};

/// How the timeline, a node's list of recent cluster events, mentions a backup.
const BACKUP_EVENT: &str = "A backup of revision";

/// Fetches a backup like a client. Only the last part may say that no bytes remain.
async fn fetch_backup(machine: &Machine) -> Vec<u8> {
    let client = MaintenanceClient::connect(format!("http://{}", machine.client_address))
        .await
        .unwrap();
    let mut client = client.max_decoding_message_size(usize::MAX);
    let mut parts = client
        .snapshot(SnapshotRequest {})
        .await
        .unwrap()
        .into_inner();

    let mut file = Vec::new();
    let mut remaining = Vec::new();
    while let Some(part) = parts.message().await.unwrap() {
        assert_eq!(part.version, "3.7.0");
        file.extend_from_slice(&part.blob);
        remaining.push(part.remaining_bytes);
    }

    assert_eq!(remaining.pop(), Some(0));
    assert!(!remaining.contains(&0));
    file
}

/// Puts a backup into a data directory, from where the node restores it at its first start.
fn place_restore_file(file: &[u8], machine: &Machine) {
    std::fs::create_dir_all(&machine.dir).unwrap();
    std::fs::write(machine.dir.join(RESTORE_FILE), file).unwrap();
}

/// Verifies a backup, and returns its summary, such as its revision and hash.
fn verify_backup(file: &[u8]) -> Summary {
    Database::open(file).unwrap().check().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_taken_during_writes_restores_a_cluster() {
    let root = tempfile::tempdir().unwrap();
    let old_machines = create_machines(&root.path().join("old"), 1);
    let test_node = start_static_cluster(&old_machines).await.remove(0);
    let grant = Command::LeaseGrant(LeaseGrant {
        id: 7,
        ttl_s: 600,
        now_ms: 0,
    });
    test_node.execute(grant).await;
    test_node.put_keys(200, &"v".repeat(2000)).await;

    // Keep writing new keys while the backup is taken.
    let (stop, mut stopped) = tokio::sync::watch::channel(false);
    let node = test_node.node.clone();
    let writer = tokio::spawn(async move {
        let mut written = 0;
        while !*stopped.borrow_and_update() {
            let put = Put {
                key: format!("w{written:05}").into(),
                value: "x".into(),
                ..Put::default()
            };
            node.propose(Command::Put(put), Instant::now() + TEST_TIMEOUT)
                .await
                .unwrap()
                .result
                .unwrap();
            written += 1;
        }
        written
    });

    let file = fetch_backup(&old_machines[0]).await;
    stop.send_replace(true);
    let written: i64 = writer.await.unwrap();

    let backup_summary = verify_backup(&file);
    let never_compacted = -1;
    assert_eq!(backup_summary.compacted, never_compacted);
    // An empty store has revision 1, and every further revision adds one key here. The backup must
    // therefore be from a single revision, after the 200 keys and among the concurrent writes.
    let keys = Database::open(&file[..]).unwrap().records().count();
    assert_eq!(keys as i64, backup_summary.revision - 1);
    assert!((201..=201 + written).contains(&backup_summary.revision));
    let expected_hash = test_node
        .node
        .store()
        .hash_kv(backup_summary.revision)
        .unwrap()
        .hash;
    let old_cluster_id = test_node.node.identity().cluster_id;
    test_node.stop().await;

    // Three new nodes restore the backup, and have the same keys and lease in a new cluster.
    let new_machines = create_machines(&root.path().join("new"), 4);
    for machine in &new_machines[..3] {
        place_restore_file(&file, machine);
    }
    let mut nodes = start_static_cluster(&new_machines[..3]).await;
    assert_ne!(nodes[0].node.identity().cluster_id, old_cluster_id);
    for test_node in &nodes {
        assert_eq!(test_node.get("k199").await.unwrap().len(), 2000);
        let current_revision = 0;
        let hashed = test_node.node.store().hash_kv(current_revision).unwrap();
        assert_eq!(
            (hashed.hash, hashed.revision),
            (expected_hash, backup_summary.revision)
        );
        assert!(
            test_node
                .node
                .store()
                .with_state(|state| state.lease(7).is_some())
        );
    }
    nodes[0].put("new", "1").await;

    // Nodes that join later, and nodes that restart, have all data.
    // `dynamic_bootstrap` stands for `--join` with these machines and `--bootstrap-expect 3`.
    nodes.push(start(new_machines[3].settings("n3", dynamic_bootstrap(&new_machines, 3))).await);
    assert_eq!(nodes[3].get("k0").await.unwrap().len(), 2000);
    wait_for_equal_hashes(&nodes).await;
    nodes.remove(2).stop().await;
    nodes.push(start(new_machines[2].settings("n2", static_bootstrap(&new_machines[..3]))).await);
    assert_eq!(nodes[3].get("new").await.unwrap(), "1");
    wait_for_equal_hashes(&nodes).await;
    assert!(!new_machines[0].dir.join(RESTORE_FILE).exists());
    stop_all(nodes).await;
}

/// Returns the backup of a new cluster whose only write, at revision 2, sets the key `a` to
/// `value`.
async fn small_backup(root: &Path, value: &str) -> Vec<u8> {
    let machines = create_machines(root, 1);
    let test_node = start_static_cluster(&machines).await.remove(0);
    test_node.put("a", value).await;
    let file = fetch_backup(&machines[0]).await;
    test_node.stop().await;
    file
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_do_not_have_the_same_backup_refuse_each_other() {
    let root = tempfile::tempdir().unwrap();
    let file = small_backup(&root.path().join("a"), "1").await;
    let other_file = small_backup(&root.path().join("b"), "2").await;

    let new_machines = create_machines(&root.path().join("new"), 3);
    place_restore_file(&file, &new_machines[0]);
    place_restore_file(&file, &new_machines[1]);
    let nodes = futures::future::join_all((0..2).map(|i| {
        start(new_machines[i].settings(&format!("n{i}"), static_bootstrap(&new_machines)))
    }))
    .await;
    assert_eq!(nodes[0].get("a").await.unwrap(), "1");

    // The third node starts without a backup, and then with a different one.
    let hash = verify_backup(&file).hash;
    let error =
        run_until_error(new_machines[2].settings("n2", static_bootstrap(&new_machines))).await;
    assert!(
        error.contains("this node starts without a backup"),
        "{error}"
    );
    assert!(
        error.contains(&format!("starts with the backup {hash}")),
        "{error}"
    );

    std::fs::remove_dir_all(&new_machines[2].dir).unwrap();
    place_restore_file(&other_file, &new_machines[2]);
    let error =
        run_until_error(new_machines[2].settings("n2", static_bootstrap(&new_machines))).await;
    assert!(
        error.contains("restore the same backup on every member"),
        "{error}"
    );

    // The node gets the right backup, and later loses its disk.
    std::fs::remove_dir_all(&new_machines[2].dir).unwrap();
    place_restore_file(&file, &new_machines[2]);
    let third = start(new_machines[2].settings("n2", static_bootstrap(&new_machines))).await;
    // Until a member has published its client URLs, the others cannot know that it had any data.
    wait_until_ready(&new_machines[2].client_address).await;
    assert_eq!(third.get("a").await.unwrap(), "1");
    third.stop().await;

    std::fs::remove_dir_all(&new_machines[2].dir).unwrap();
    let error =
        run_until_error(new_machines[2].settings("n2", static_bootstrap(&new_machines))).await;
    assert!(error.contains("its data directory is lost"), "{error}");
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn initial_member_without_the_backup_does_not_block_the_majority() {
    let root = tempfile::tempdir().unwrap();
    let file = small_backup(&root.path().join("a"), "1").await;
    let other_file = small_backup(&root.path().join("b"), "2").await;
    for (case, third_backup) in [("none", None), ("other", Some(&other_file))] {
        let new_machines = create_machines(&root.path().join(case), 3);
        let settings =
            |i: usize| new_machines[i].settings(&format!("n{i}"), static_bootstrap(&new_machines));
        place_restore_file(&file, &new_machines[0]);
        place_restore_file(&file, &new_machines[1]);
        if let Some(file) = third_backup {
            place_restore_file(file, &new_machines[2]);
        }

        // The third member is opened but not started: it answers the others' requests, but does not
        // contact them, so it does not notice the mismatch and exit.
        let _third = Running::open(settings(2)).await.unwrap();
        // The second member starts only once the first has noticed the mismatch.
        let start_second = async {
            wait_for_readyz_message(
                "has another backup or none",
                &new_machines[0].client_address,
            )
            .await;
            start(settings(1)).await
        };
        let (first, second) = tokio::join!(start(settings(0)), start_second);
        assert_eq!(first.get("a").await.unwrap(), "1", "{case}");
        stop_all(vec![first, second]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn misplaced_or_corrupt_backup_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    let file = small_backup(&root.path().join("a"), "1").await;
    let new_machines = create_machines(&root.path().join("new"), 2);

    // A backup is rejected on a node that does not create a cluster from a static list.
    place_restore_file(&file, &new_machines[0]);
    let error =
        run_until_error(new_machines[0].settings("n0", dynamic_bootstrap(&new_machines, 2))).await;
    assert!(
        error.contains("start them with --initial-cluster"),
        "{error}"
    );

    // It is also rejected in a data directory that has been used before.
    start(
        new_machines[1].settings(
            "n1",
            Bootstrap::Static {
                members: [(
                    "n1".to_owned(),
                    vec![format!("http://{}", new_machines[1].peer_address)],
                )]
                .into(),
                token: "test".to_owned(),
                existing: false,
            },
        ),
    )
    .await
    .stop()
    .await;
    place_restore_file(&file, &new_machines[1]);
    let error =
        run_until_error(new_machines[1].settings("n1", static_bootstrap(&new_machines))).await;
    assert!(error.contains("has been used before"), "{error}");

    // A backup with one flipped bit is rejected.
    let mut damaged = file.clone();
    damaged[300] ^= 1;
    place_restore_file(&damaged, &new_machines[0]);
    let error =
        run_until_error(new_machines[0].settings("n0", static_bootstrap(&new_machines))).await;
    assert!(error.contains("cannot be restored"), "{error}");
}

/// A member that starts with a wrong cluster token waits for the others. It must not keep the
/// member ID that it has derived from that token.
#[tokio::test(flavor = "multi_thread")]
async fn wrong_flag_can_be_corrected_while_waiting_to_bootstrap() {
    let root = tempfile::tempdir().unwrap();
    let file = small_backup(&root.path().join("a"), "1").await;
    let new_machines = create_machines(&root.path().join("new"), 3);
    new_machines
        .iter()
        .for_each(|machine| place_restore_file(&file, machine));
    let settings = |i: usize, bootstrap| new_machines[i].settings(&format!("n{i}"), bootstrap);
    let mut nodes = futures::future::join_all(
        (0..2).map(|i| start(settings(i, static_bootstrap(&new_machines)))),
    )
    .await;

    let Bootstrap::Static { members, .. } = static_bootstrap(&new_machines) else {
        unreachable!("the list is static")
    };
    let wrong_token = Bootstrap::Static {
        members,
        token: "wrong".to_owned(),
        existing: false,
    };
    run_until_foreign_cluster_is_detected(&new_machines[2], settings(2, wrong_token)).await;

    nodes.push(start(settings(2, static_bootstrap(&new_machines))).await);
    assert_eq!(nodes[2].get("a").await.unwrap(), "1");
    nodes[2].put("a", "2").await;
    wait_for_equal_hashes(&nodes).await;
    stop_all(nodes).await;
}

/// Clients may have seen revisions that the backup does not contain. A restore can skip past them
/// and mark them as compacted, so that such clients read everything again instead of waiting.
#[tokio::test(flavor = "multi_thread")]
async fn skipped_revisions_count_as_compacted() {
    let root = tempfile::tempdir().unwrap();
    let file = small_backup(&root.path().join("a"), "1").await;
    let new_machines = create_machines(&root.path().join("new"), 1);
    place_restore_file(&file, &new_machines[0]);
    // A file beside the backup tells the node to add 1000 to its revision, which is 2.
    let restore_options = Changes {
        revisions_skipped: 1000,
    };
    restore_options.save(&new_machines[0].dir).unwrap();

    let test_node = start_static_cluster(&new_machines).await.remove(0);
    assert_eq!(test_node.get("a").await.unwrap(), "1");
    let store = test_node.node.store();
    assert_eq!((store.revision(), store.compacted()), (1002, 1002));

    test_node.put("a", "2").await;
    assert_eq!(test_node.node.store().revision(), 1003);
    assert!(!Changes::file(&new_machines[0].dir).exists());
    test_node.stop().await;
}

/// Waits until a node has a backup in its own timeline. This uses the peer port, because the
/// response to `/v1/cluster` also contains what the other nodes know.
async fn wait_for_backup_event(machine: &Machine) {
    let peer = format!("http://{}", machine.peer_address);
    let mut peer = ControlClient::connect(peer).await.unwrap();

    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        let request = ControlRequest {
            name: "state".to_owned(),
            json: "null".into(),
        };
        let state = peer.call(request).await.unwrap().into_inner().json;
        let state = String::from_utf8_lossy(&state);
        if state.contains(BACKUP_EVENT) {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "it does not know the backup: {state}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_timeline_keeps_the_backups_of_a_node_that_is_gone() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let mut nodes = start_static_cluster(&machines).await;
    nodes[0].put("a", "1").await;
    fetch_backup(&machines[0]).await;
    wait_for_backup_event(&machines[1]).await;

    // A restarted node has lost its timeline, and learns of the backup again from its peers.
    nodes.remove(1).stop().await;
    nodes.push(start(machines[1].settings("n1", static_bootstrap(&machines))).await);
    wait_for_backup_event(&machines[1]).await;

    // The backup is still reported after the node that made it has stopped.
    nodes.remove(0).stop().await;
    let url = format!("http://{}/v1/cluster", machines[1].client_address);
    let poll_report = async {
        loop {
            let report = reqwest::get(&url).await.unwrap().text().await.unwrap();
            if report.contains(BACKUP_EVENT) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, poll_report)
        .await
        .expect("the timeline shows the backup");
    stop_all(nodes).await;
}
