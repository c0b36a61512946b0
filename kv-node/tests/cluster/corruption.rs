//! A member with different data is detected: by the member itself when it starts, and by the leader
//! at regular intervals.

use std::sync::Arc;

use kv_core::AlarmKind;
use kv_node::internals::open_store;

use super::*;

fn put(key: &'static str, value: &str) -> Command {
    Command::Put(Put {
        key: key.into(),
        value: value.to_owned().into(),
        ..Put::default()
    })
}

/// The values of the key `a`: a small one, after `mib` large ones.
fn values(mib: usize) -> Vec<String> {
    let mut values = vec!["v".repeat(1 << 20); mib];
    values.push("1".to_owned());
    values
}

/// Replaces the store with one that has applied the same number of entries, but whose last value
/// differs.
fn forged(mib: usize) -> Env {
    let open = move |dir: &Path, cluster_id: u64| {
        let honest = open_store(dir, cluster_id)?;
        let point = honest.applied().unwrap();
        drop(honest);
        std::fs::remove_dir_all(dir).unwrap();
        let forged = open_store(dir, cluster_id)?;
        let mut entries: Vec<kv_store::Entry> =
            (0..=point.index).map(|index| (index, None)).collect();
        let puts = values(mib).into_iter().map(|value| put("a", &value));
        let at = entries.len() - mib - 2;
        for (entry, put) in entries[at..]
            .iter_mut()
            .zip(puts.chain([put("b", "forged")]))
        {
            entry.1 = Some(put);
        }
        forged.apply(&entries, point.raft).unwrap();
        forged.sync().unwrap();
        Ok(forged)
    };
    Env {
        store: Arc::new(open),
        ..Env::real()
    }
}

/// Starts three nodes with two keys, and forges the data of the last one. `own` are the checks of
/// that node, `others` those of the other two. `mib` MiB of history come before the difference.
async fn with_forged(
    root: &Path,
    mib: usize,
    others: CorruptionChecks,
    own: CorruptionChecks,
) -> Vec<Up> {
    let machines = machines(root, 3);
    let config = |i: usize, checks| Config {
        corruption_checks: checks,
        ..machines[i].config(&format!("n{i}"), static_list(&machines))
    };
    let started = (0..3).map(|i| start(config(i, others)));
    let mut nodes = futures::future::join_all(started).await;
    for value in values(mib) {
        nodes[0].put("a", &value).await;
    }
    nodes[0].put("b", "1").await;
    until_equal(&nodes).await;
    nodes.pop().unwrap().stop().await;
    let up = start_in(forged(mib), config(2, own)).await;
    assert_eq!(up.node.store().revision(), 3 + mib as i64);
    nodes.push(up);
    nodes
}

async fn is_found(nodes: Vec<Up>) {
    let culprit = nodes[2].node.identity().member_id;
    for up in &nodes {
        until("the alarm is raised", || !up.node.alarms().is_empty()).await;
        let alarms = up.node.alarms();
        let named: Vec<_> = alarms
            .iter()
            .map(|alarm| (alarm.member_id, alarm.kind))
            .collect();
        assert_eq!(named, [(culprit, AlarmKind::Corrupt)]);
    }
    let refused = nodes[0]
        .node
        .propose(put("c", "1"), Instant::now() + DEADLINE)
        .await;
    assert_eq!(refused.unwrap().result, Err(kv_core::Error::Corrupt));
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_differs_finds_out_when_it_starts() {
    let root = tempfile::tempdir().unwrap();
    let at_start = CorruptionChecks {
        at_start: true,
        interval: None,
    };
    is_found(with_forged(root.path(), 0, CorruptionChecks::OFF, at_start).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_difference_is_found_beyond_the_first_slice_of_a_store() {
    let root = tempfile::tempdir().unwrap();
    let at_start = CorruptionChecks {
        at_start: true,
        interval: None,
    };
    is_found(with_forged(root.path(), 17, CorruptionChecks::OFF, at_start).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_finds_a_member_that_differs() {
    let root = tempfile::tempdir().unwrap();
    // Equal members raise no alarm: they are compared many times before one of them differs.
    let often = CorruptionChecks {
        at_start: true,
        interval: Some(Duration::from_millis(50)),
    };
    is_found(with_forged(root.path(), 0, often, CorruptionChecks::OFF).await).await;
}
