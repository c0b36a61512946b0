//! Follows the runbook QuorateOutOfSpace on disks that are really full.

use quorate_harness::{Cluster, DEADLINE, Launcher, eventually, put_request};

use super::{delete_and_compact, has_fit, run_client, small_disks::SmallDisks, until_writable};

/// The 192 MiB below which writes are rejected, two segments of the log, and a few for the store.
const DISK_MIB: u64 = 230;
const VALUE_BYTES: usize = 128 << 10;

/// Who fills the disks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Filler {
    Node,
    OtherProgram,
}

/// Writes up to `limit` values. Every eighth will be kept, so that no file can be deleted without
/// copying. Returns how many those are.
async fn write(cluster: &Cluster, limit: usize) -> usize {
    let client = cluster.client();
    for number in 0..limit {
        let prefix = if number % 8 == 0 { "kept" } else { "old" };
        let mut value = vec![0_u8; VALUE_BYTES];
        rand::fill(&mut value[..]);
        if !has_fit(
            client
                .put(put_request(format!("{prefix}/{number}"), value))
                .await,
        ) {
            return number.div_ceil(8);
        }
    }
    limit.div_ceil(8)
}

async fn diagnose(cluster: &Cluster) {
    // The alarm ends for a moment when the leader changes, and a start frees the next segment of
    // the log for a moment.
    for (line, expected) in [
        ("put more 1", "space exceeded"),
        ("status", "is nearly full"),
        ("alarm list", "NOSPACE"),
    ] {
        eventually(line, || async {
            let (Ok(said) | Err(said)) = run_client(cluster, line).await;
            said.contains(expected).then_some(()).ok_or(said)
        })
        .await;
    }
    for line in ["endpoint status", "top --once"] {
        run_client(cluster, line).await.unwrap();
    }
}

/// Stops the first node in order, and kills the others.
async fn restart(cluster: &mut Cluster) {
    cluster.nodes[0].terminate(DEADLINE).await;
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    cluster.start_all();
    cluster.ready().await;
    cluster.agreed_leader().await;
}

async fn until_stores_are_below(cluster: &Cluster, bytes: usize) {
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
        are_small.then_some(()).ok_or(format!("{sizes:?}"))
    })
    .await;
}

async fn follow_the_runbook(nodes: usize, filler: Filler) {
    let mut cluster = Launcher::new(nodes).prepare();
    let Some(disks) = SmallDisks::mount(&mut cluster, DISK_MIB) else {
        return;
    };
    cluster.start_all();
    cluster.ready().await;
    let kept = write(&cluster, 96).await;
    let fill = || {
        if filler == Filler::OtherProgram {
            disks.fill()
        }
    };
    fill();
    diagnose(&cluster).await;
    restart(&mut cluster).await;
    fill();
    diagnose(&cluster).await;

    // The other program has been stopped: it would take the reserve, which these steps release.
    run_client(&cluster, "snapshot save backup.db")
        .await
        .unwrap();
    delete_and_compact(&cluster, "old/").await;
    run_client(&cluster, "defrag --cluster").await.unwrap();
    until_stores_are_below(&cluster, kept * VALUE_BYTES + (2 << 20)).await;
    if filler == Filler::OtherProgram {
        // The runbook does not need it, but scripts for etcd do this.
        run_client(&cluster, "alarm disarm").await.unwrap();
        disks.free();
    }
    until_writable(&cluster.client()).await;
    let hashes = cluster.hashes().await;
    for node in 0..nodes {
        assert_eq!(hashes[node], hashes[0]);
        assert_eq!(cluster.keys_on(node, "kept/").await.len(), kept);
    }
    cluster.check();
}

#[tokio::test]
async fn a_defragmentation_without_room_names_the_cause() {
    let mut cluster = Launcher::new(1).prepare();
    let Some(disks) = SmallDisks::mount(&mut cluster, DISK_MIB) else {
        return;
    };
    cluster.start_all();
    cluster.ready().await;
    assert_eq!(write(&cluster, 16).await, 2);
    disks.take_reserves();
    run_client(&cluster, "del old/ --prefix").await.unwrap();
    run_client(&cluster, "compact 18").await.unwrap();
    let said = run_client(&cluster, "defrag").await.unwrap_err();
    assert!(
        said.contains("quorate: no space left on the disk of this node"),
        "{said}"
    );

    disks.free();
    eventually("a defragmentation", || run_client(&cluster, "defrag")).await;
    assert_eq!(cluster.keys_on(0, "kept/").await.len(), 2);
}

#[tokio::test]
async fn one_node_has_filled_its_disk() {
    follow_the_runbook(1, Filler::Node).await;
}

#[tokio::test]
async fn three_nodes_have_filled_their_disks() {
    follow_the_runbook(3, Filler::Node).await;
}

#[tokio::test]
async fn another_program_has_taken_the_last_byte_of_one_node() {
    follow_the_runbook(1, Filler::OtherProgram).await;
}

#[tokio::test]
async fn another_program_has_taken_the_last_byte_of_three_nodes() {
    follow_the_runbook(3, Filler::OtherProgram).await;
}
