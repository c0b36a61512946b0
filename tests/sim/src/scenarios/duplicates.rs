//! A second process on a copy of a member's disks, at another address.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{Cluster, DEADLINE, Up, simulate, stop_all, until_equal, until_leader};
use crate::net::{Host, Net};

const SPARE: Host = 3;
const REFUSAL: &str = "a member must not run twice";

/// Puts a copy of a member on the spare machine, whose flags name no other node.
fn copy_to_spare(cluster: &mut Cluster, original: Host) {
    let disks = cluster.machine(original).copy_disks();
    cluster.machine(SPARE).restore_disks(disks);
    let address = Net::peer_url(SPARE).replace("http://", "");
    cluster.add_flags(SPARE, &format!("--name=n{original} --join={address}"));
}

async fn found(cluster: &Cluster) -> Vec<Up> {
    let nodes = cluster.found().await;
    nodes[0].put("a", "1").await;
    until_equal(&nodes).await;
    nodes
}

#[test]
fn a_copy_that_reaches_the_member_does_not_start() {
    simulate(async |world| {
        let mut cluster = Cluster::new(world, 4, 3);
        let nodes = found(&cluster).await;
        let members = nodes[0].node.members();

        for original in 0..3 {
            copy_to_spare(&mut cluster, original);
            let refusal = cluster.refusal(SPARE).await;
            assert!(refusal.contains(REFUSAL), "{refusal}");
            assert_eq!(nodes[0].node.members(), members);
        }
        stop_all(nodes).await;
    });
}

#[test]
fn a_copy_that_reaches_only_the_other_members_causes_no_election() {
    simulate(async |world| {
        let mut cluster = Cluster::new(world, 4, 3);
        let nodes = found(&cluster).await;
        let leader = &nodes[until_leader(&nodes).await];
        let state = || (leader.node.members(), leader.node.status().term);
        let before = state();

        for original in 0..3 {
            copy_to_spare(&mut cluster, original);
            cluster.cut(|from, to| from == SPARE || to == SPARE);
            let copy = cluster.start(SPARE).await;
            sleep(Duration::from_secs(4)).await;

            cluster.cut(|from, to| (from, to) == (SPARE, original));
            let refusal = timeout(DEADLINE, copy.node.failed()).await.unwrap();
            assert!(refusal.contains(REFUSAL), "{refusal}");
            copy.stop().await;
            assert_eq!(state(), before);
        }
        stop_all(nodes).await;
    });
}

#[test]
fn a_copy_takes_over_from_a_member_that_has_stopped() {
    simulate(async |world| {
        let mut cluster = Cluster::new(world, 4, 3);
        let mut nodes = found(&cluster).await;
        nodes.remove(2).stop().await;
        copy_to_spare(&mut cluster, 2);

        nodes.push(cluster.start(SPARE).await);
        cluster.until_ready(SPARE).await;
        assert_eq!(nodes[2].get("a").await.unwrap(), "1");
        stop_all(nodes).await;
    });
}

#[test]
fn all_members_swap_their_addresses() {
    simulate(async |world| {
        let cluster = Cluster::joining(world, 3, 3);
        stop_all(found(&cluster).await).await;
        let rotated = [1, 2, 0].map(|host| cluster.machine(host).copy_disks());
        for (host, disks) in rotated.into_iter().enumerate() {
            cluster.machine(host).restore_disks(disks);
        }

        let nodes = cluster.start_all(0..3).await;
        for up in &nodes {
            cluster.until_ready(up.host()).await;
            assert_eq!(up.get("a").await.unwrap(), "1");
        }
        stop_all(nodes).await;
    });
}
