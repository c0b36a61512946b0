//! A byte of a value file changes while its node runs.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    sync::{Arc, Once},
};

use kv_store::{ReadError, StoreFault};

use super::*;

/// A value that is too large for the engine's index, and does not compress.
fn large_value() -> Bytes {
    noise(10_000)
}

/// Flips a byte of the large value in the value files below a directory, and returns how many copies it has found.
fn flip(path: &Path) -> usize {
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        return entries.map(|entry| flip(&entry.unwrap().path())).sum();
    }
    if path.extension().is_none_or(|extension| extension != "values") {
        return 0;
    }
    let (bytes, part) = (fs::read(path).unwrap(), large_value().slice(5000..5016));
    let file = File::options().write(true).open(path).unwrap();
    let mut copies = 0;
    for (_, at) in bytes
        .windows(part.len())
        .zip(0..)
        .filter(|(found, _)| *found == part)
    {
        file.write_all_at(&[!part[0]], at).unwrap();
        copies += 1;
    }
    copies
}

/// A machine on which the large value is damaged right after the store has been opened for the first time.
fn with_failing_disk() -> Env {
    let once = Once::new();
    Env {
        store: Arc::new(move |dir: &Path, cluster_id| {
            let store = (Env::real().store)(dir, cluster_id)?;
            once.call_once(|| assert!(flip(dir) > 0, "the large value is in no file"));
            Ok(store)
        }),
        ..Env::real()
    }
}

/// Asks for the large value. The request may fail, but must not return another value.
async fn serves_the_large_value(machine: &Machine) -> bool {
    let answer = reqwest::get(format!("http://{}/v1/kv/large", machine.client)).await;
    let Ok(answer) = answer.and_then(reqwest::Response::error_for_status) else {
        return false;
    };
    answer
        .bytes()
        .await
        .inspect(|value| assert_eq!(*value, large_value()))
        .is_ok()
}

/// Writes the large value, and enough others for the logs to be purged.
async fn fill(up: &Up) {
    let large = Put {
        key: "large".into(),
        value: large_value(),
        ..Put::default()
    };
    up.ask(Command::Put(large)).await;
    for i in 0..400 {
        up.put(&format!("k{i}"), "v").await;
    }
    until("the log is purged", || up.node.wal().purged().is_some()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_finds_damage_rebuilds_its_store_from_a_peer() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 3);
    let mut nodes = static_cluster(&machines).await;
    fill(&nodes[2]).await;
    nodes.pop().unwrap().stop().await;
    let victim = &machines[2];
    let config = victim.config("n2", static_list(&machines));
    let is_repaired = async {
        let deadline = Instant::now() + DEADLINE;
        while !(serves_the_large_value(victim).await && victim.dir.join("store.damaged-1").exists()) {
            assert!(Instant::now() < deadline, "the store is not rebuilt");
            tokio::time::sleep(common::POLL).await;
        }
    };
    kv_node::run_node(config, with_failing_disk(), is_repaired)
        .await
        .unwrap();
    let up = start(victim.config("n2", static_list(&machines))).await;
    assert_eq!(up.get("large").await.unwrap(), large_value());
    nodes.push(up);
    until_equal(&nodes).await;
    assert!(!victim.dir.join("store.damaged-2").exists());
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_keeps_serving_what_is_intact_and_reports_the_rest() {
    let root = tempfile::tempdir().unwrap();
    let machines = [Machine::new(root.path(), "n0")];
    let up = static_cluster(&machines).await.remove(0);
    fill(&up).await;
    up.stop().await;
    let up = start_in(
        with_failing_disk(),
        machines[0].config("n0", static_list(&machines)),
    )
    .await;
    let is_reported = || {
        up.node
            .status()
            .errors
            .iter()
            .any(|error| error.contains("damaged"))
    };
    until("the scrub has found it", is_reported).await;
    let large = Range {
        key: "large".into(),
        ..Range::default()
    };
    let read = up.node.store().range(&large);
    assert!(
        matches!(read, Err(ReadError::StoreFault(StoreFault::Damaged(_)))),
        "{read:?}"
    );
    // This looks at the store at once.
    let failed = tokio::time::timeout(Duration::from_millis(100), up.node.failed()).await;
    assert!(failed.is_err(), "{failed:?}");
    up.put("later", "v").await;
    assert_eq!(up.get("k399").await.unwrap(), "v");
    up.stop().await;
}
