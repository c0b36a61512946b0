//! Value files are damaged, while their nodes run or are stopped.
//!
//! The saved index is a copy of the key index that lets a store open without reading all values.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::PathBuf,
};

use futures::{StreamExt as _, stream};
use kv_core::{Compact, DeleteRange};
use kv_proto::etcdserverpb::{self as pb, watch_client::WatchClient, watch_request::RequestUnion};

use super::*;

const LARGE_VALUE_BYTES: usize = 20_000;

/// A value that has a block of its own, and does not compress. Each number selects a different part
/// of one pseudo-random sequence.
fn large_value(number: usize) -> Bytes {
    let start = number * LARGE_VALUE_BYTES;
    incompressible_bytes(start + LARGE_VALUE_BYTES).slice(start..)
}

fn large_key(number: usize) -> String {
    format!("large{number}")
}

fn value_files(path: &Path) -> Vec<PathBuf> {
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        return entries
            .flat_map(|entry| value_files(&entry.unwrap().path()))
            .collect();
    }

    let has_values = path
        .extension()
        .is_some_and(|extension| extension == "values");
    if has_values {
        vec![path.to_owned()]
    } else {
        Vec::new()
    }
}

/// Changes a byte of a large value wherever it is stored. The value is found by searching the files
/// for 16 bytes from inside it, which are stored as they are because they do not compress.
fn corrupt_value(machine: &Machine, number: usize) {
    let pattern = large_value(number).slice(5000..5016);
    let mut copies = 0;
    for path in value_files(&machine.dir) {
        let bytes = fs::read(&path).unwrap();
        let file = File::options().write(true).open(path).unwrap();
        for (offset, window) in bytes.windows(pattern.len()).enumerate() {
            if window == pattern {
                file.write_all_at(&[!pattern[0]], offset as u64).unwrap();
                copies += 1;
            }
        }
    }
    assert!(copies > 0, "the value is in no file");
}

/// Removes the saved index from the store of a stopped node, as can happen in a crash.
fn discard_saved_index(machine: &Machine) {
    let open = || kv_store::Store::open(&machine.dir.join("store"), Default::default()).unwrap();
    // After `distrust`, the next open verifies the whole store, and discards the saved index.
    open().distrust();
    open();
}

/// Whether the node has given up its store, and moved it aside to build a new one.
fn has_quarantined_store(machine: &Machine) -> bool {
    machine.dir.join("store.damaged-1").exists()
}

/// Starts the cluster, and writes three large values, and enough others for the logs to be purged.
async fn start_filled_cluster(launcher: &Launcher) -> Vec<TestNode> {
    let nodes = launcher.start_cluster().await;
    for number in 0..3 {
        nodes[0].put(&large_key(number), &large_value(number)).await;
    }
    while nodes
        .iter()
        .any(|test_node| test_node.node.wal().purged().is_none())
    {
        nodes[0].put_keys(25, "v").await;
    }
    nodes[0].put("intact", "v").await;
    wait_for_equal_hashes(&nodes).await;
    nodes
}

async fn wait_until_repaired(nodes: &[TestNode]) {
    wait_until("all stores are whole", || {
        nodes.iter().all(|test_node| {
            let store = test_node.node.store();
            // Hashing reads every value, so it fails while one is damaged.
            let current_revision = 0;
            store.hash_kv(current_revision).is_ok() && store.damage().is_none()
        })
    })
    .await;
    wait_for_equal_hashes(nodes).await;
}

/// Runs a node, including the restarts with which it replaces a damaged store, until it returns
/// `expected` for `key`. Then stops it.
async fn run_until_it_serves(launcher: &Launcher, index: usize, key: &str, expected: Bytes) {
    let url = format!(
        "http://{}/v1/kv/{key}",
        launcher.machines[index].client_address
    );
    let http = reqwest::Client::new();
    let get = || async {
        http.get(&url)
            .send()
            .await?
            .error_for_status()?
            .bytes()
            .await
    };
    let wait_for_value = async {
        let deadline = Instant::now() + TEST_TIMEOUT;
        loop {
            if let Ok(value) = get().await {
                assert_eq!(value, expected);
                break;
            }
            assert!(Instant::now() < deadline, "{key} is not served");
            tokio::time::sleep(common::POLL_INTERVAL).await;
        }
    };

    let mut settings = launcher.settings(index);
    // The node waits ten election timeouts for the missing value before it replaces its store.
    settings.election_timeout_ms = SHORT_ELECTION_TIMEOUT_MS;
    let run = kv_node::run_node(settings, launcher.env(index), wait_for_value);
    Box::pin(run).await.unwrap();
}

/// Overwrites the first large value. Because of `prev_kv`, applying this put reads the old value.
fn put_with_prev_kv() -> Command {
    Command::Put(Put {
        key: large_key(0).into(),
        value: "new".into(),
        prev_kv: true,
        ..Put::default()
    })
}

async fn compact(test_node: &TestNode) {
    let revision = test_node.node.store().revision();
    test_node
        .execute(Command::Compact(Compact { revision }))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_are_all_damaged_repair_each_other_while_they_serve() {
    let launcher = Launcher::new(3);
    let nodes = start_filled_cluster(&launcher).await;
    // Each member loses two of the three large values, so each value stays intact on one member.
    for (number, machine) in launcher.machines.iter().enumerate() {
        corrupt_value(machine, number);
        corrupt_value(machine, (number + 1) % 3);
    }

    nodes[0].execute(put_with_prev_kv()).await;
    wait_until_repaired(&nodes).await;
    assert_eq!(nodes[1].get(&large_key(1)).await.unwrap(), large_value(1));
    assert!(!launcher.machines.iter().any(has_quarantined_store));
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_without_saved_index_repair_each_other() {
    let launcher = Launcher::new(3);
    stop_all(start_filled_cluster(&launcher).await).await;
    launcher.machines.iter().for_each(discard_saved_index);

    // The first member loses all values, the second one the end of its first value file, and the
    // third one the first large value.
    for path in value_files(&launcher.machines[0].dir) {
        fs::remove_file(path).unwrap();
    }
    let first_file = value_files(&launcher.machines[1].dir)
        .into_iter()
        .min()
        .unwrap();
    let file = File::options().write(true).open(first_file).unwrap();
    file.set_len(LARGE_VALUE_BYTES as u64 * 3 / 2).unwrap();
    corrupt_value(&launcher.machines[2], 0);

    let nodes = launcher.start_cluster().await;
    wait_until_repaired(&nodes).await;
    assert_eq!(nodes[0].get(&large_key(0)).await.unwrap(), large_value(0));
    assert!(!launcher.machines.iter().any(has_quarantined_store));
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_gets_a_snapshot_if_peers_have_discarded_its_corrupt_value() {
    let launcher = Launcher::new(3);
    let mut nodes = start_filled_cluster(&launcher).await;
    nodes.pop().unwrap().stop().await;
    corrupt_value(&launcher.machines[2], 0);

    // The other two members overwrite the value and remove it, so they cannot supply a copy.
    nodes[0].execute(put_with_prev_kv()).await;
    compact(&nodes[0]).await;
    wait_for_equal_hashes(&nodes).await;
    for test_node in &nodes {
        wait_until("the value is swept", || {
            test_node.node.store().sweep_step().unwrap() == kv_store::SweepStep::Clean
        })
        .await;
    }

    run_until_it_serves(&launcher, 2, &large_key(0), "new".into()).await;
    nodes.push(launcher.start(2).await);
    wait_until_repaired(&nodes).await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_serves_despite_corrupt_value_until_it_is_compacted() {
    let launcher = Launcher::new(1);
    let machine = &launcher.machines[0];
    stop_all(start_filled_cluster(&launcher).await).await;
    corrupt_value(machine, 0);

    let test_node = launcher.start(0).await;
    wait_until("the scrub has found it", || {
        test_node
            .node
            .status()
            .errors
            .iter()
            .any(|error| error.contains("damaged"))
    })
    .await;
    assert_eq!(test_node.get("intact").await.unwrap(), "v");

    // A write that has to read the damaged value fails.
    let url = format!("http://{}/v1/kv/large0?prev=true", machine.client_address);
    let rejected = reqwest::Client::new()
        .put(url)
        .body("new")
        .send()
        .await
        .unwrap();
    let text = rejected.text().await.unwrap();
    assert!(text.contains("store_failed"), "{text}");

    // Deleting the key and compacting its history removes the damage.
    let delete = DeleteRange {
        key: large_key(0).into(),
        ..DeleteRange::default()
    };
    test_node.execute(Command::DeleteRange(delete)).await;
    compact(&test_node).await;
    wait_until_repaired(std::slice::from_ref(&test_node)).await;
    test_node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_with_corrupt_value_and_no_index_exits_without_changes() {
    let launcher = Launcher::new(1);
    let machine = &launcher.machines[0];
    stop_all(start_filled_cluster(&launcher).await).await;
    discard_saved_index(machine);
    corrupt_value(machine, 0);
    let contents = || {
        let files = value_files(&machine.dir).into_iter();
        BTreeMap::from_iter(files.map(|path| (path.clone(), fs::read(path).unwrap())))
    };
    let before = contents();

    let error = run_until_error(launcher.settings(0)).await;
    assert!(
        error.contains("quorate salvage DATA_DIR --to FILE"),
        "{error}"
    );
    assert!(contents() == before && !has_quarantined_store(machine));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_whose_log_has_everything_rebuilds_its_store() {
    let launcher = Launcher::new(1);
    let test_node = launcher.start(0).await;
    test_node.put(&large_key(0), &large_value(0)).await;
    test_node.stop().await;
    corrupt_value(&launcher.machines[0], 0);
    run_until_it_serves(&launcher, 0, &large_key(0), large_value(0)).await;
    assert!(has_quarantined_store(&launcher.machines[0]));
}

/// Without a final progress notification, the idle watch would resume on another member at an old
/// revision, which may be compacted.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_watch_gets_its_progress_when_damage_ends_its_stream() {
    let launcher = Launcher::new(1);
    stop_all(start_filled_cluster(&launcher).await).await;
    let nodes = launcher.start_cluster().await;
    corrupt_value(&launcher.machines[0], 0);

    // Watch 1 is idle. Watch 2 starts in the past, so it reads the damaged value.
    let requests =
        [(1, "idle".to_owned(), 0), (2, large_key(0), 1)].map(|(watch_id, key, start_revision)| {
            let create = pb::WatchCreateRequest {
                watch_id,
                key: key.into(),
                start_revision,
                ..Default::default()
            };
            pb::WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            }
        });

    let endpoint = tonic::transport::Endpoint::from_shared(format!(
        "http://{}",
        launcher.machines[0].client_address
    ));
    let mut client = WatchClient::new(endpoint.unwrap().connect().await.unwrap());
    let responses = client
        .watch(stream::iter(requests).chain(stream::pending()))
        .await;
    let mut responses = responses.unwrap().into_inner();

    let mut progress = Vec::new();
    while let Ok(response) = responses.message().await {
        let response = response.expect("the stream ends with an error");
        assert!(response.events.is_empty(), "the value is damaged");
        if !response.created {
            progress.push((response.watch_id, response.header.unwrap().revision));
        }
    }
    assert_eq!(progress, [(1, nodes[0].node.store().revision())]);
    stop_all(nodes).await;
}
