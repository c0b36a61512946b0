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
use crate::common::{POLL, until_ready};

/// How the timeline mentions a backup.
const TAKEN: &str = "A backup of revision";

/// Fetches a backup like a client. Only the last piece may say that no bytes remain.
async fn backup(machine: &Machine) -> Vec<u8> {
    let client = MaintenanceClient::connect(format!("http://{}", machine.client))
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

fn restore(file: &[u8], machine: &Machine) {
    std::fs::create_dir_all(&machine.dir).unwrap();
    std::fs::write(machine.dir.join(RESTORE_FILE), file).unwrap();
}

fn summary(file: &[u8]) -> Summary {
    Database::open(file).unwrap().check().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_made_of_a_backup_taken_under_writes() {
    let root = tempfile::tempdir().unwrap();
    let old = machines(&root.path().join("old"), 1);
    let up = static_cluster(&old).await.remove(0);
    let grant = Command::LeaseGrant(LeaseGrant {
        id: 7,
        ttl_s: 600,
        now_ms: 0,
    });
    up.ask(grant).await;
    up.put_keys(200, &"v".repeat(2000)).await;
    let (stop, mut stopped) = tokio::sync::watch::channel(false);
    let node = up.node.clone();
    let writing = tokio::spawn(async move {
        let mut written = 0;
        while !*stopped.borrow_and_update() {
            let put = Put {
                key: format!("w{written:05}").into(),
                value: "x".into(),
                ..Put::default()
            };
            node.propose(Command::Put(put), Instant::now() + DEADLINE)
                .await
                .unwrap()
                .result
                .unwrap();
            written += 1;
        }
        written
    });
    let file = backup(&old[0]).await;
    stop.send_replace(true);
    let written: i64 = writing.await.unwrap();
    let made = summary(&file);
    assert_eq!(made.compacted, -1);
    // Every revision adds one key here, so the backup is from a single revision, somewhere among
    // the writes.
    let keys = Database::open(&file[..]).unwrap().records().count();
    assert_eq!(keys as i64, made.revision - 1);
    assert!((201..=201 + written).contains(&made.revision));
    let hash_then = up.node.store().hash_kv(made.revision).unwrap().hash;
    let old_cluster = up.node.identity().cluster_id;
    up.stop().await;

    let new = machines(&root.path().join("new"), 4);
    for machine in &new[..3] {
        restore(&file, machine);
    }
    let mut nodes = static_cluster(&new[..3]).await;
    assert_ne!(nodes[0].node.identity().cluster_id, old_cluster);
    for up in &nodes {
        assert_eq!(up.get("k199").await.unwrap().len(), 2000);
        let hashed = up.node.store().hash_kv(0).unwrap();
        assert_eq!((hashed.hash, hashed.revision), (hash_then, made.revision));
        assert!(up.node.store().with_state(|state| state.lease(7).is_some()));
    }
    nodes[0].put("new", "1").await;
    // Nodes that join later, and nodes that restart, have all data.
    nodes.push(start(new[3].config("n3", dynamic(&new, 3))).await);
    assert_eq!(nodes[3].get("k0").await.unwrap().len(), 2000);
    until_equal(&nodes).await;
    nodes.remove(2).stop().await;
    nodes.push(start(new[2].config("n2", static_list(&new[..3]))).await);
    assert_eq!(nodes[3].get("new").await.unwrap(), "1");
    until_equal(&nodes).await;
    assert!(!new[0].dir.join(RESTORE_FILE).exists());
    stop_all(nodes).await;
}

async fn small_backup(root: &Path, value: &str) -> Vec<u8> {
    let machine = machines(root, 1);
    let up = static_cluster(&machine).await.remove(0);
    up.put("a", value).await;
    let file = backup(&machine[0]).await;
    up.stop().await;
    file
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_do_not_have_the_same_backup_refuse_each_other() {
    let root = tempfile::tempdir().unwrap();
    let file = small_backup(&root.path().join("a"), "1").await;
    let other = small_backup(&root.path().join("b"), "2").await;
    let new = machines(&root.path().join("new"), 3);
    restore(&file, &new[0]);
    restore(&file, &new[1]);
    let nodes = futures::future::join_all(
        (0..2).map(|i| start(new[i].config(&format!("n{i}"), static_list(&new)))),
    )
    .await;
    assert_eq!(nodes[0].get("a").await.unwrap(), "1");
    // The third node starts without a backup, and then with a different one.
    let hash = summary(&file).hash;
    let refused = refusal(new[2].config("n2", static_list(&new))).await;
    assert!(
        refused.contains("this node starts without a backup"),
        "{refused}"
    );
    assert!(
        refused.contains(&format!("starts with the backup {hash}")),
        "{refused}"
    );
    std::fs::remove_dir_all(&new[2].dir).unwrap();
    restore(&other, &new[2]);
    let refused = refusal(new[2].config("n2", static_list(&new))).await;
    assert!(
        refused.contains("restore the same backup on every member"),
        "{refused}"
    );
    // The node gets the right backup, and later loses its disk.
    std::fs::remove_dir_all(&new[2].dir).unwrap();
    restore(&file, &new[2]);
    let third = start(new[2].config("n2", static_list(&new))).await;
    // Until a member has announced itself, the others cannot know that it had any data.
    until_ready(&new[2].client).await;
    assert_eq!(third.get("a").await.unwrap(), "1");
    third.stop().await;
    std::fs::remove_dir_all(&new[2].dir).unwrap();
    let refused = refusal(new[2].config("n2", static_list(&new))).await;
    assert!(refused.contains("its data directory is lost"), "{refused}");
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_without_the_backup_does_not_stop_the_majority() {
    let root = tempfile::tempdir().unwrap();
    let file = small_backup(&root.path().join("a"), "1").await;
    let other = small_backup(&root.path().join("b"), "2").await;
    for (case, third) in [("none", None), ("other", Some(&other))] {
        let new = machines(&root.path().join(case), 3);
        let config = |i: usize| new[i].config(&format!("n{i}"), static_list(&new));
        restore(&file, &new[0]);
        restore(&file, &new[1]);
        if let Some(file) = third {
            restore(file, &new[2]);
        }
        // The third founder only responds, as if it had not asked the others yet.
        let _third = Running::open(config(2)).await.unwrap();
        let second = async {
            until_waiting_for("has another backup or none", &new[0].client).await;
            start(config(1)).await
        };
        let (first, second) = tokio::join!(start(config(0)), second);
        assert_eq!(first.get("a").await.unwrap(), "1", "{case}");
        stop_all(vec![first, second]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_in_the_wrong_place_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let file = small_backup(&root.path().join("a"), "1").await;
    let new = machines(&root.path().join("new"), 2);
    // On a node that does not create a cluster from a static list.
    restore(&file, &new[0]);
    let refused = refusal(new[0].config("n0", dynamic(&new, 2))).await;
    assert!(
        refused.contains("start them with --initial-cluster"),
        "{refused}"
    );
    // In a data directory that is already in use.
    start(new[1].config(
        "n1",
        Bootstrap::Static {
            members: [("n1".to_owned(), vec![format!("http://{}", new[1].peer)])].into(),
            token: "test".to_owned(),
            existing: false,
        },
    ))
    .await
    .stop()
    .await;
    restore(&file, &new[1]);
    let refused = refusal(new[1].config("n1", static_list(&new))).await;
    assert!(refused.contains("has been used before"), "{refused}");
    // A damaged backup.
    let mut damaged = file.clone();
    damaged[300] ^= 1;
    restore(&damaged, &new[0]);
    let refused = refusal(new[0].config("n0", static_list(&new))).await;
    assert!(refused.contains("cannot be restored"), "{refused}");
}

/// A member that starts with a wrong flag waits for the others. It must not keep the ID that it had
/// meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_flag_can_be_corrected_while_a_founder_waits() {
    let root = tempfile::tempdir().unwrap();
    let file = small_backup(&root.path().join("a"), "1").await;
    let new = machines(&root.path().join("new"), 3);
    new.iter().for_each(|machine| restore(&file, machine));
    let config = |i: usize, list| new[i].config(&format!("n{i}"), list);
    let mut nodes =
        futures::future::join_all((0..2).map(|i| start(config(i, static_list(&new))))).await;
    let Bootstrap::Static { members, .. } = static_list(&new) else {
        unreachable!("the list is static")
    };
    let wrong = Bootstrap::Static {
        members,
        token: "wrong".to_owned(),
        existing: false,
    };
    finds_another_cluster(&new[2], config(2, wrong)).await;
    nodes.push(start(config(2, static_list(&new))).await);
    assert_eq!(nodes[2].get("a").await.unwrap(), "1");
    nodes[2].put("a", "2").await;
    until_equal(&nodes).await;
    stop_all(nodes).await;
}

/// Clients may have seen revisions that the backup does not contain. They must not wait until those
/// are reached again.
#[tokio::test(flavor = "multi_thread")]
async fn skipped_revisions_count_as_compacted() {
    let root = tempfile::tempdir().unwrap();
    let file = small_backup(&root.path().join("a"), "1").await;
    let new = machines(&root.path().join("new"), 1);
    restore(&file, &new[0]);
    let changes = Changes {
        revisions_skipped: 1000,
    };
    changes.save(&new[0].dir).unwrap();
    let up = static_cluster(&new).await.remove(0);
    assert_eq!(up.get("a").await.unwrap(), "1");
    let store = up.node.store();
    assert_eq!((store.revision(), store.compacted()), (1002, 1002));
    up.put("a", "2").await;
    assert_eq!(up.node.store().revision(), 1003);
    assert!(!Changes::file(&new[0].dir).exists());
    up.stop().await;
}

/// Waits until a node has a backup in its own timeline. It does not ask the others for this
/// response, unlike for `/v1/cluster`.
async fn until_noted(machine: &Machine) {
    let peer = format!("http://{}", machine.peer);
    let mut peer = ControlClient::connect(peer).await.unwrap();
    let deadline = Instant::now() + DEADLINE;
    loop {
        let request = ControlRequest {
            name: "state".to_owned(),
            json: "null".into(),
        };
        let state = peer.call(request).await.unwrap().into_inner().json;
        let state = String::from_utf8_lossy(&state);
        if state.contains(TAKEN) {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "it does not know the backup: {state}"
        );
        tokio::time::sleep(POLL).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_timeline_keeps_the_backups_of_a_node_that_is_gone() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 3);
    let mut nodes = static_cluster(&machines).await;
    nodes[0].put("a", "1").await;
    backup(&machines[0]).await;
    until_noted(&machines[1]).await;
    // A restarted node has an empty timeline.
    nodes.remove(1).stop().await;
    nodes.push(start(machines[1].config("n1", static_list(&machines))).await);
    until_noted(&machines[1]).await;

    nodes.remove(0).stop().await;
    let url = format!("http://{}/v1/cluster", machines[1].client);
    let shown = async {
        loop {
            let report = reqwest::get(&url).await.unwrap().text().await.unwrap();
            if report.contains(TAKEN) {
                return;
            }
            tokio::time::sleep(POLL).await;
        }
    };
    tokio::time::timeout(DEADLINE, shown)
        .await
        .expect("the timeline shows the backup");
    stop_all(nodes).await;
}
