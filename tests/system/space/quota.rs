//! The quota counts memory, without rejecting the writes of a store that is older than this rule.

use kv_proto::etcdserverpb::{RequestOp, TxnRequest, request_op::Request};
use quorate_harness::{Cluster, Launcher, eventually, put_request};

use super::{delete_and_compact, has_fit, until_writable};

const QUOTA: usize = 1 << 20;
/// What the quota counts for a revision.
const REVISION_BYTES: usize = 120;
/// Puts in a transaction.
const BATCH: usize = 100;

fn quota_flag() -> [String; 1] {
    [format!("--quota-backend-bytes={QUOTA}")]
}

/// Writes `keys` keys in turn, until the quota or the limit is reached. Returns the number of puts.
async fn write(cluster: &Cluster, keys: usize, value_bytes: usize, limit: usize) -> usize {
    let client = cluster.client_of(cluster.running());
    let op = |number| RequestOp {
        request: Some(Request::RequestPut(put_request(
            format!("/k/{:05}", number % keys),
            vec![b'1'; value_bytes],
        ))),
    };
    for written in (0..limit).step_by(BATCH) {
        let txn = TxnRequest {
            success: (written..written + BATCH).map(op).collect(),
            ..TxnRequest::default()
        };
        if !has_fit(client.txn(txn).await) {
            return written;
        }
    }
    limit
}

/// Waits until the status of each running node shows this part of the quota in use, or up to a
/// tenth more.
async fn until_all_use(cluster: &Cluster, percent: i64) {
    for node in cluster.running() {
        eventually("the use of the quota", || async {
            let status = cluster
                .client()
                .status(&cluster.members[node].client_url)
                .await;
            let status = status.map_err(|error| error.to_string())?;
            let used = status.db_size_in_use * 100 / status.db_size_quota;
            (percent..=percent + 10)
                .contains(&used)
                .then_some(())
                .ok_or(format!("node {node}: {used} %"))
        })
        .await;
    }
}

fn identity(cluster: &Cluster, node: usize) -> serde_json::Map<String, serde_json::Value> {
    let path = cluster.members[node].data_dir.join("identity.json");
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

async fn until_allowance_is_saved(cluster: &Cluster, is_expected: fn(u64) -> bool) {
    for node in cluster.running() {
        eventually("the saved allowance", || async {
            let saved = identity(cluster, node)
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
async fn small_values_count_their_memory_and_others_their_size() {
    for (keys, value_bytes, counted) in [
        (BATCH, 1, REVISION_BYTES),
        (usize::MAX, 1, 202),
        (usize::MAX, 256, 264),
    ] {
        let cluster = Launcher::new(1).flags(quota_flag()).start().await;
        until_allowance_is_saved(&cluster, |bytes| bytes == 0).await;
        let written = write(&cluster, keys, value_bytes, 20_000).await;
        assert!(
            written.abs_diff(QUOTA / counted) <= BATCH,
            "{written} puts of {value_bytes} B"
        );
        until_all_use(&cluster, 100).await;
        delete_and_compact(&cluster, "/k/").await;
        until_writable(&cluster.client()).await;
    }
}

#[tokio::test]
async fn an_older_store_gets_its_allowance_once() {
    let mut cluster = Launcher::new(3)
        .joining(1)
        .flags(["--snapshot-count=10"])
        .prepare();
    cluster.nodes[0].start_again();
    cluster.ready().await;
    assert_eq!(write(&cluster, BATCH, 1, 20_000).await, 20_000);
    cluster.nodes[0].kill();
    // As release 0.1.2 leaves it, for which these puts are a sixth of the quota.
    let mut older = identity(&cluster, 0);
    older.remove("quota_allowance");
    let path = cluster.members[0].data_dir.join("identity.json");
    std::fs::write(path, serde_json::to_vec(&older).unwrap()).unwrap();
    for node in &mut cluster.nodes {
        node.add_flags(quota_flag());
    }

    cluster.nodes[0].start_again();
    until_allowance_is_saved(&cluster, |bytes| bytes > 0).await;
    until_all_use(&cluster, 50).await;
    assert_eq!(write(&cluster, BATCH, 1, 2_000).await, 2_000);

    // Neither new members, nor a restart, nor another leader change what is counted.
    cluster.nodes[1..]
        .iter_mut()
        .for_each(|node| node.start_again());
    cluster.ready().await;
    until_allowance_is_saved(&cluster, |bytes| bytes > 0).await;
    until_all_use(&cluster, 70).await;
    cluster.kill_all();
    cluster.start_all();
    cluster.ready().await;
    let joined = identity(&cluster, 1)["node_id"].as_u64().unwrap();
    eventually("a new member leads", || async {
        cluster
            .client()
            .make_leader(joined)
            .await
            .map_err(|error| error.to_string())
    })
    .await;
    let written = 2_000 + write(&cluster, BATCH, 1, 20_000).await;
    assert!(
        written.abs_diff(QUOTA / 2 / REVISION_BYTES) <= BATCH,
        "{written}"
    );
    until_all_use(&cluster, 100).await;

    delete_and_compact(&cluster, "/k/").await;
    until_allowance_is_saved(&cluster, |bytes| bytes == 0).await;
    until_writable(&cluster.client()).await;
}
