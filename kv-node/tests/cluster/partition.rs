//! A snapshot that is interrupted, with the flow control of real connections.
//!
//! The simulation has the tests about the order of events: `tests/sim/src/scenarios/partition.rs`.

use super::{
    network::{TestNetwork, peer_port},
    *,
};

const LARGE_VALUE_BYTES: usize = 1 << 20;
const LARGE_VALUE_COUNT: usize = 70;
/// Number of further writes, after which the log no longer reaches back to the beginning.
const SMALL_VALUE_COUNT: usize = 200;
/// Bytes of the snapshot that are sent before it is cut off.
const CUT_OFF_AFTER_BYTES: usize = 40 << 20;
/// Maximum number of bytes that may be sent twice: flow control allows this much in transit.
const RESENT_BYTES_MAX: usize = 25 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_snapshot_transfer_resumes() {
    let network = TestNetwork::default();
    let initial_members = 3;
    // The nodes find each other with `--join`, and only the first three bootstrap the cluster.
    let launcher = Launcher::new(4)
        .with_discovery(initial_members)
        .with_network(&network);
    let mut nodes = launcher.start_cluster().await;

    let value = incompressible_bytes(LARGE_VALUE_BYTES);
    for i in 0..LARGE_VALUE_COUNT {
        nodes[0].put(&format!("large{i}"), &value).await;
    }
    nodes[0].put_keys(SMALL_VALUE_COUNT, "v").await;
    wait_until("purged logs", || {
        nodes
            .iter()
            .all(|test_node| test_node.node.wal().purged().is_some())
    })
    .await;

    // The logs are purged, so the fourth node needs a snapshot. Its transfer stalls partway, and
    // then loses its connection.
    let newcomer_port = peer_port(&launcher.machines[3]);
    network.stall_after(newcomer_port, CUT_OFF_AFTER_BYTES);
    let newcomer = launcher.start(3).await;
    wait_until("more than half of the snapshot", || {
        network.sent_bytes(newcomer_port) > CUT_OFF_AFTER_BYTES
    })
    .await;
    assert_eq!(
        newcomer.node.store().keys(),
        0,
        "the snapshot has already arrived"
    );

    network.isolate(newcomer_port);
    // Wait for the snapshot's connection to close. No other one has carried a whole large value.
    let sent_bytes_min = value.len();
    network
        .wait_until_closed(newcomer_port, sent_bytes_min)
        .await;
    assert_eq!(
        newcomer.node.store().keys(),
        0,
        "an incomplete snapshot was installed"
    );

    // The transfer must resume even though the store has changed in the meantime.
    nodes[0].put("meanwhile", "1").await;
    network.heal();
    nodes.push(newcomer);
    wait_until("the whole snapshot", || {
        nodes[3].node.store().keys() == LARGE_VALUE_COUNT + SMALL_VALUE_COUNT + 1
    })
    .await;

    let sent_bytes = network.sent_bytes(newcomer_port);
    assert!(
        sent_bytes < LARGE_VALUE_COUNT * LARGE_VALUE_BYTES + RESENT_BYTES_MAX,
        "{sent_bytes} bytes: the transfer started from the beginning"
    );
    wait_for_equal_hashes(&nodes).await;
    stop_all(nodes).await;
}
