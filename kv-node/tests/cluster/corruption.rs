//! A member with different data is detected: by the member itself when it starts, and by the leader
//! at regular intervals.

use std::sync::Arc;

use kv_core::AlarmKind;
use kv_node::open_store;

use super::*;

fn put(key: &'static str, value: &str) -> Command {
    Command::Put(Put {
        key: key.into(),
        value: value.to_owned().into(),
        ..Put::default()
    })
}

/// The values of the key `a`: `history_mib` values of 1 MiB, and then a small one.
fn values_of_a(history_mib: usize) -> Vec<String> {
    let mut values = vec!["v".repeat(1 << 20); history_mib];
    values.push("1".to_owned());
    values
}

/// An environment that, when the node opens its store, replaces it with one that has applied the
/// same number of entries, but has a different value for the key `b`.
fn env_with_forged_store(history_mib: usize) -> Env {
    let open = move |dir: &Path, cluster_id: u64| {
        let original = open_store(dir, cluster_id)?;
        let applied = original.applied().unwrap();
        drop(original);
        std::fs::remove_dir_all(dir).unwrap();

        let forged = open_store(dir, cluster_id)?;
        // An entry is a log index with an optional command.
        let mut entries: Vec<kv_store::Entry> =
            (0..=applied.index).map(|index| (index, None)).collect();
        let puts = values_of_a(history_mib)
            .into_iter()
            .map(|value| put("a", &value));
        // The puts go into the last entries: the large values, the small one, and the key `b`.
        let put_count = history_mib + 2;
        let first_put = entries.len() - put_count;
        for ((_, command), put) in entries[first_put..]
            .iter_mut()
            .zip(puts.chain([put("b", "forged")]))
        {
            *command = Some(put);
        }

        // `applied.raft` is the Raft metadata that the store keeps with its applied index.
        forged.apply(&entries, applied.raft).unwrap();
        forged.sync().unwrap();
        Ok(forged)
    };

    Env {
        store: Arc::new(open),
        ..Env::real()
    }
}

/// Starts three nodes with two keys, and forges the data of the last one. `forged_checks` are the
/// checks of that node, `healthy_checks` those of the other two. `history_mib` MiB of history come
/// before the difference.
async fn start_with_forged_member(
    root: &Path,
    history_mib: usize,
    healthy_checks: CorruptionChecks,
    forged_checks: CorruptionChecks,
) -> Vec<TestNode> {
    let machines = create_machines(root, 3);
    let settings = |i: usize, checks| Settings {
        corruption_checks: checks,
        ..machines[i].settings(&format!("n{i}"), static_bootstrap(&machines))
    };
    let started = (0..3).map(|i| start(settings(i, healthy_checks)));
    let mut nodes = futures::future::join_all(started).await;

    for value in values_of_a(history_mib) {
        nodes[0].put("a", &value).await;
    }
    nodes[0].put("b", "1").await;
    wait_for_equal_hashes(&nodes).await;

    nodes.pop().unwrap().stop().await;
    let test_node = start_with_env(
        env_with_forged_store(history_mib),
        settings(2, forged_checks),
    )
    .await;
    // An empty store has revision 1, and each put has added one.
    assert_eq!(test_node.node.store().revision(), 3 + history_mib as i64);
    nodes.push(test_node);
    nodes
}

async fn assert_corruption_detected(nodes: Vec<TestNode>) {
    let corrupt_id = nodes[2].node.identity().member_id;
    for test_node in &nodes {
        wait_until("the alarm is raised", || {
            !test_node.node.alarms().is_empty()
        })
        .await;
        let alarms = test_node.node.alarms();
        let actual: Vec<_> = alarms
            .iter()
            .map(|alarm| (alarm.member_id, alarm.kind))
            .collect();
        assert_eq!(actual, [(corrupt_id, AlarmKind::Corrupt)]);
    }

    let rejected = nodes[0]
        .node
        .propose(put("c", "1"), Instant::now() + TEST_TIMEOUT)
        .await;
    assert_eq!(rejected.unwrap().result, Err(kv_core::Error::Corrupt));
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn diverged_member_raises_alarm_at_startup() {
    let root = tempfile::tempdir().unwrap();
    let check_at_start = CorruptionChecks {
        at_start: true,
        interval: None,
    };
    let history_mib = 0;
    assert_corruption_detected(
        start_with_forged_member(
            root.path(),
            history_mib,
            CorruptionChecks::OFF,
            check_at_start,
        )
        .await,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_difference_is_found_beyond_the_first_slice_of_a_store() {
    let root = tempfile::tempdir().unwrap();
    let check_at_start = CorruptionChecks {
        at_start: true,
        interval: None,
    };
    // Members compare the hashes of their histories in slices of 16 MiB.
    let history_mib = 17;
    assert_corruption_detected(
        start_with_forged_member(
            root.path(),
            history_mib,
            CorruptionChecks::OFF,
            check_at_start,
        )
        .await,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_detects_a_diverged_member() {
    let root = tempfile::tempdir().unwrap();
    // Equal members raise no alarm: they are compared many times before one of them differs.
    let frequent_checks = CorruptionChecks {
        at_start: true,
        interval: Some(Duration::from_millis(50)),
    };
    let history_mib = 0;
    assert_corruption_detected(
        start_with_forged_member(
            root.path(),
            history_mib,
            frequent_checks,
            CorruptionChecks::OFF,
        )
        .await,
    )
    .await;
}
