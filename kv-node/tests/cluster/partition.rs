//! A snapshot that is interrupted, with the flow control of real connections.
//!
//! The simulation has the tests about the order of events: `tests/sim/src/scenarios/partition.rs`.

use super::{
    switches::{Switches, port},
    *,
};

/// Number of values of 1 MiB in the snapshot.
const VALUES: usize = 70;
/// Number of further writes, after which the log no longer reaches back to the beginning.
const SMALL_VALUES: usize = 200;
/// Bytes of the snapshot that are sent before it is cut off …
const SENT_BEFORE: usize = 40 << 20;
/// … and maximum number of bytes that may be sent twice: flow control allows this much in transit.
const IN_VAIN: usize = 25 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_is_cut_off_resumes_where_it_was() {
    let switches = Switches::default();
    let launcher = Launcher::new(4).joining(3).behind(&switches);
    let mut nodes = launcher.found().await;
    let value = noise(1 << 20);
    for i in 0..VALUES {
        nodes[0].put(&format!("large{i}"), &value).await;
    }
    nodes[0].put_keys(SMALL_VALUES, "v").await;
    let is_purged = || nodes.iter().all(|up| up.node.wal().purged().is_some());
    until("purged logs", is_purged).await;
    let to = port(&launcher.machines[3]);
    switches.hold_after(to, SENT_BEFORE);
    let newcomer = launcher.start(3).await;
    until("more than half of the snapshot", || {
        switches.sent_bytes(to) > SENT_BEFORE
    })
    .await;
    assert_eq!(
        newcomer.node.store().keys(),
        0,
        "the snapshot has already arrived"
    );
    switches.cut_off(to);
    // Only the snapshot's connection has carried a whole value.
    switches.until_closed(to, value.len()).await;
    assert_eq!(
        newcomer.node.store().keys(),
        0,
        "an incomplete snapshot was installed"
    );
    nodes[0].put("meanwhile", "1").await;
    switches.heal();
    nodes.push(newcomer);
    until("the whole snapshot", || {
        nodes[3].node.store().keys() == VALUES + SMALL_VALUES + 1
    })
    .await;
    let sent_bytes = switches.sent_bytes(to);
    assert!(
        sent_bytes < (VALUES << 20) + IN_VAIN,
        "{sent_bytes} bytes: the transfer started from the beginning"
    );
    until_equal(&nodes).await;
    stop_all(nodes).await;
}
