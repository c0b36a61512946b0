//! Follows the runbook QuorateOutOfSpace on disks that are really full.
//!
//! The reserve is a file with which a node sets disk space aside. The node releases it when the
//! disk is full, because freeing space requires some free space itself.

use quorate_harness::{Cluster, DEADLINE, Launcher, eventually, put_request};

use super::{
    delete_and_compact, is_accepted, run_client, small_disks::SmallDisks, wait_until_writable,
};

/// The 192 MiB below which writes are rejected, two segments of the log, and a few MiB for the
/// store.
const DISK_MIB: u64 = 230;
const VALUE_BYTES: usize = 128 << 10;
/// Every eighth value is written under `kept/`, and the others under `old/`.
const KEPT_INTERVAL: usize = 8;

/// What fills the disks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DiskConsumer {
    Node,
    OtherProgram,
}

/// Writes up to `limit` values, and returns how many of them are under `kept/`. The prefixes are
/// interleaved, so that after `old/` is deleted, no file can be removed without copying from it.
async fn write_until_full(cluster: &Cluster, limit: usize) -> usize {
    let client = cluster.client();
    for number in 0..limit {
        let prefix = if number % KEPT_INTERVAL == 0 {
            "kept"
        } else {
            "old"
        };
        let mut value = vec![0_u8; VALUE_BYTES];
        rand::fill(&mut value[..]);
        let request = put_request(format!("{prefix}/{number}"), value);
        if !is_accepted(client.put(request).await) {
            return number.div_ceil(KEPT_INTERVAL);
        }
    }
    limit.div_ceil(KEPT_INTERVAL)
}

async fn assert_full_disk_is_reported(cluster: &Cluster) {
    // Each command is retried, because the alarm is briefly cleared when the leader changes, and a
    // starting node briefly frees the space of its next log segment.
    for (line, expected) in [
        ("put more 1", "space exceeded"),
        ("status", "is nearly full"),
        ("alarm list", "NOSPACE"),
    ] {
        eventually(line, || async {
            let (Ok(output) | Err(output)) = run_client(cluster, line).await;
            if output.contains(expected) {
                Ok(())
            } else {
                Err(output)
            }
        })
        .await;
    }

    for line in ["endpoint status", "top --once"] {
        run_client(cluster, line).await.unwrap();
    }
}

/// Stops the first node gracefully, kills the others, and starts all of them again.
async fn restart(cluster: &mut Cluster) {
    cluster.nodes[0].terminate(DEADLINE).await;
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    cluster.start_all();
    cluster.ready().await;
    cluster.agreed_leader().await;
}

async fn wait_for_store_sizes_below(cluster: &Cluster, bytes: usize) {
    eventually("smaller stores", || async {
        let report = cluster
            .client()
            .cluster()
            .await
            .map_err(|error| error.to_string())?;
        let sizes: Vec<_> = report
            .members
            .iter()
            .map(|member| Some(member.node.as_ref()?.db_bytes))
            .collect();

        let are_small = sizes
            .iter()
            .all(|size| size.is_some_and(|size| size < bytes as u64));
        if are_small {
            Ok(())
        } else {
            Err(format!("{sizes:?}"))
        }
    })
    .await;
}

async fn follow_the_runbook(node_count: usize, consumer: DiskConsumer) {
    let mut cluster = Launcher::new(node_count).prepare();
    let Some(disks) = SmallDisks::mount(&mut cluster, DISK_MIB) else {
        return;
    };
    cluster.start_all();
    cluster.ready().await;

    // 96 values are 12 MiB, which is more than `DISK_MIB` leaves for the store.
    let kept_count = write_until_full(&cluster, 96).await;
    let run_other_program = || {
        if consumer == DiskConsumer::OtherProgram {
            disks.fill()
        }
    };
    run_other_program();
    assert_full_disk_is_reported(&cluster).await;

    restart(&mut cluster).await;
    run_other_program();
    assert_full_disk_is_reported(&cluster).await;

    // The disks are not filled again from here on: the other program would take the space of the
    // reserve, which these steps release.
    run_client(&cluster, "snapshot save backup.db")
        .await
        .unwrap();
    delete_and_compact(&cluster, "old/").await;
    run_client(&cluster, "defrag --cluster").await.unwrap();
    let overhead_bytes = 2 << 20;
    wait_for_store_sizes_below(&cluster, kept_count * VALUE_BYTES + overhead_bytes).await;
    if consumer == DiskConsumer::OtherProgram {
        // The runbook does not require `alarm disarm`, but scripts written for etcd run it.
        run_client(&cluster, "alarm disarm").await.unwrap();
        disks.free();
    }

    wait_until_writable(&cluster.client()).await;
    let hashes = cluster.hashes().await;
    for node in 0..node_count {
        assert_eq!(hashes[node], hashes[0]);
        assert_eq!(cluster.keys_on(node, "kept/").await.len(), kept_count);
    }
    // Panics if a node has exited unexpectedly.
    cluster.assert_no_unexpected_exit();
}

#[tokio::test]
async fn defrag_on_a_full_disk_reports_the_cause() {
    let mut cluster = Launcher::new(1).prepare();
    let Some(disks) = SmallDisks::mount(&mut cluster, DISK_MIB) else {
        return;
    };
    cluster.start_all();
    cluster.ready().await;
    let (put_count, kept_count) = (16, 2);
    assert_eq!(write_until_full(&cluster, put_count).await, kept_count);

    // Fills the disk, including the space of the reserve, and leaves only enough for the log.
    disks.consume_reserves();
    run_client(&cluster, "del old/ --prefix").await.unwrap();
    // The deletion has revision 18: a store starts at 1, and there were 16 puts.
    run_client(&cluster, "compact 18").await.unwrap();
    let output = run_client(&cluster, "defrag").await.unwrap_err();
    assert!(
        output.contains("quorate: no space left on the disk of this node"),
        "{output}"
    );

    disks.free();
    eventually("a defragmentation", || run_client(&cluster, "defrag")).await;
    assert_eq!(cluster.keys_on(0, "kept/").await.len(), kept_count);
}

#[tokio::test]
async fn runbook_recovers_one_node_that_filled_its_disk() {
    follow_the_runbook(1, DiskConsumer::Node).await;
}

#[tokio::test]
async fn runbook_recovers_three_nodes_that_filled_their_disks() {
    follow_the_runbook(3, DiskConsumer::Node).await;
}

#[tokio::test]
async fn runbook_recovers_one_node_whose_disk_another_program_filled() {
    follow_the_runbook(1, DiskConsumer::OtherProgram).await;
}

#[tokio::test]
async fn runbook_recovers_three_nodes_whose_disks_another_program_filled() {
    follow_the_runbook(3, DiskConsumer::OtherProgram).await;
}
