//! The storage quota counts the memory that keys and revisions take. Early releases did not count
//! it, so a store that they wrote gets an *allowance*: a number of bytes that the quota ignores.
//! This keeps the store writable after an upgrade.

use kv_proto::etcdserverpb::{RequestOp, TxnRequest, request_op::Request};
use quorate_harness::{Cluster, Launcher, eventually, put_request};

use super::{delete_and_compact, is_accepted, wait_until_writable};

const QUOTA_BYTES: usize = 1 << 20;
/// The bytes of memory that the quota counts for each revision.
const REVISION_BYTES: usize = 120;
/// Puts in a transaction.
const BATCH_SIZE: usize = 100;
const SMALL_VALUE_BYTES: usize = 1;
/// A number of keys so large that every put creates a new one.
const UNLIMITED_KEYS: usize = usize::MAX;
/// More puts than the quota allows.
const PUTS_MAX: usize = 20_000;

fn quota_flag() -> [String; 1] {
    [format!("--quota-backend-bytes={QUOTA_BYTES}")]
}

/// Writes `key_count` keys in turn, until the quota is full or `puts_max` is reached. Returns the
/// number of accepted puts.
async fn write_until_full(
    cluster: &Cluster,
    key_count: usize,
    value_bytes: usize,
    puts_max: usize,
) -> usize {
    let client = cluster.client_of(cluster.running());
    for written in (0..puts_max).step_by(BATCH_SIZE) {
        let puts = (written..written + BATCH_SIZE).map(|number| RequestOp {
            request: Some(Request::RequestPut(put_request(
                format!("/k/{:05}", number % key_count),
                vec![b'1'; value_bytes],
            ))),
        });
        let txn = TxnRequest {
            success: puts.collect(),
            ..TxnRequest::default()
        };
        if !is_accepted(client.txn(txn).await) {
            return written;
        }
    }
    puts_max
}

/// Waits until the status of each running node shows `percent` of the quota in use, or up to 10
/// percentage points more.
async fn wait_for_quota_usage(cluster: &Cluster, percent: i64) {
    for node in cluster.running() {
        eventually("the use of the quota", || async {
            let status = cluster
                .client()
                .status(&cluster.members[node].client_url)
                .await;
            let status = status.map_err(|error| error.to_string())?;

            let used_percent = status.db_size_in_use * 100 / status.db_size_quota;
            if (percent..=percent + 10).contains(&used_percent) {
                Ok(())
            } else {
                Err(format!("node {node}: {used_percent} %"))
            }
        })
        .await;
    }
}

fn read_identity(cluster: &Cluster, node: usize) -> serde_json::Map<String, serde_json::Value> {
    let path = cluster.members[node].data_dir.join("identity.json");
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

/// Waits until the `quota_allowance` of each running node meets a condition.
async fn wait_for_saved_allowance(cluster: &Cluster, is_expected: fn(u64) -> bool) {
    for node in cluster.running() {
        eventually("the saved allowance", || async {
            let saved = read_identity(cluster, node)
                .get("quota_allowance")
                .and_then(|bytes| bytes.as_u64());
            saved
                .filter(|bytes| is_expected(*bytes))
                .ok_or(format!("node {node}: {saved:?}"))
        })
        .await;
    }
}

#[tokio::test]
async fn quota_counts_memory_for_small_values_and_size_for_large_ones() {
    for (key_count, value_bytes, bytes_per_put) in [
        // Overwriting a few keys costs only the memory of the revisions.
        (BATCH_SIZE, SMALL_VALUE_BYTES, REVISION_BYTES),
        // Each put creates a key, which also costs memory in the index.
        (UNLIMITED_KEYS, SMALL_VALUE_BYTES, 202),
        // The key of 8 bytes and its value come to more than their memory.
        (UNLIMITED_KEYS, 256, 264),
    ] {
        let cluster = Launcher::new(1).flags(quota_flag()).start().await;
        wait_for_saved_allowance(&cluster, |bytes| bytes == 0).await;

        let written = write_until_full(&cluster, key_count, value_bytes, PUTS_MAX).await;
        assert!(
            written.abs_diff(QUOTA_BYTES / bytes_per_put) <= BATCH_SIZE,
            "{written} puts of {value_bytes} B"
        );
        wait_for_quota_usage(&cluster, 100).await;

        delete_and_compact(&cluster, "/k/").await;
        wait_until_writable(&cluster.client()).await;
    }
}

#[tokio::test]
async fn an_older_store_gets_its_allowance_once() {
    // The first node bootstraps the cluster alone, and the other two join it later.
    let initial_size = 1;
    let mut cluster = Launcher::new(3)
        .joining(initial_size)
        .flags(["--snapshot-count=10"])
        .prepare();
    cluster.nodes[0].start_or_restart();
    cluster.ready().await;
    // The node still has the default quota, so it accepts all puts.
    let key_count = BATCH_SIZE;
    assert_eq!(
        write_until_full(&cluster, key_count, SMALL_VALUE_BYTES, PUTS_MAX).await,
        PUTS_MAX
    );
    cluster.nodes[0].kill();

    // Imitate a directory of release 0.1.2, which saves no allowance. That release does not count
    // memory, so by its measure these puts fill only a sixth of the small quota.
    let mut old_identity = read_identity(&cluster, 0);
    old_identity.remove("quota_allowance");
    let path = cluster.members[0].data_dir.join("identity.json");
    std::fs::write(path, serde_json::to_vec(&old_identity).unwrap()).unwrap();
    for node in &mut cluster.nodes {
        node.add_flags(quota_flag());
    }

    cluster.nodes[0].start_or_restart();
    wait_for_saved_allowance(&cluster, |bytes| bytes > 0).await;
    // With the allowance, the existing data counts as half of the quota. New puts count in full.
    wait_for_quota_usage(&cluster, 50).await;
    let early_puts = 2_000;
    assert_eq!(
        write_until_full(&cluster, key_count, SMALL_VALUE_BYTES, early_puts).await,
        early_puts
    );

    // Neither new members, nor a restart, nor another leader change what is counted.
    cluster.nodes[1..]
        .iter_mut()
        .for_each(|node| node.start_or_restart());
    cluster.ready().await;
    wait_for_saved_allowance(&cluster, |bytes| bytes > 0).await;
    wait_for_quota_usage(&cluster, 70).await;

    cluster.kill_all();
    cluster.start_all();
    cluster.ready().await;
    let new_member_id = read_identity(&cluster, 1)["node_id"].as_u64().unwrap();
    eventually("a new member leads", || async {
        cluster
            .client()
            .make_leader(new_member_id)
            .await
            .map_err(|error| error.to_string())
    })
    .await;

    // Under the new leader, too, new puts can fill exactly the other half of the quota.
    let written =
        early_puts + write_until_full(&cluster, key_count, SMALL_VALUE_BYTES, PUTS_MAX).await;
    assert!(
        written.abs_diff(QUOTA_BYTES / 2 / REVISION_BYTES) <= BATCH_SIZE,
        "{written}"
    );
    wait_for_quota_usage(&cluster, 100).await;

    // Once the old data is deleted, the allowance drops to zero.
    delete_and_compact(&cluster, "/k/").await;
    wait_for_saved_allowance(&cluster, |bytes| bytes == 0).await;
    wait_until_writable(&cluster.client()).await;
}
