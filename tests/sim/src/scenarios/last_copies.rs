//! Autopilot and a member that has the only copy of some writes.
//!
//! Members fork here because disks were rolled back.

use std::time::Duration;

use tokio::time::sleep;

use super::{TestCluster, simulate, stop_all, wait_until, wait_until_converged};

const REAP_AFTER: Duration = Duration::from_secs(5);

#[test]
fn a_forked_member_stays_while_it_is_down_and_the_others_restart() {
    simulate(async |world| {
        let flags = format!("--reap-after={}s", REAP_AFTER.as_secs());
        let (machine_count, initial_voters) = (4, 3);
        let cluster =
            TestCluster::with_discovery(world, machine_count, initial_voters).with_flags(&flags);

        // Copy the disks of nodes 0 and 1, and then make a write that the copies lack.
        stop_all(cluster.bootstrap().await).await;
        let copies = [0, 1].map(|host| cluster.machine(host).copy_disks());
        let mut nodes = cluster.start_all(0..3).await;
        nodes[2].put("lost", "1").await;
        wait_until_converged(&nodes).await;
        stop_all(nodes).await;

        // Roll both back. They form a quorum, and commit a different write.
        for (host, copy) in copies.into_iter().enumerate() {
            cluster.machine(host).restore_disks(copy);
        }
        nodes = cluster.start_all(0..2).await;
        nodes[0].put("new", "1").await;

        // Node 2 now has the only copy of the first write, which autopilot must notice.
        let forked = cluster.start(2).await;
        let forked_id = forked.id();
        cluster
            .wait_for_body(0, "/v1/cluster/autopilot", |report| {
                report.contains("the only copy")
            })
            .await;
        nodes[0].put("new", "2").await;
        forked.stop().await;
        stop_all(nodes).await;

        // Node 3 joins as a learner. Autopilot would let it replace any member that is down, except
        // a forked one.
        nodes = cluster.start_all([0, 1, 3]).await;
        cluster.wait_until_ready(3).await;
        sleep(REAP_AFTER * 2).await;
        let is_forked_member_listed = || {
            nodes[0]
                .node
                .members()
                .iter()
                .any(|member| member.id == forked_id)
        };
        assert!(is_forked_member_listed());
        cluster
            .wait_for_body(0, "/v1/cluster", |status| status.contains("history-forked"))
            .await;

        // Once the operator has moved its data directory aside, the member may be replaced.
        cluster.machine(2).wipe();
        let successor = cluster.start(2).await;
        wait_until("the forked member is replaced", || {
            !is_forked_member_listed()
        })
        .await;
        successor.stop().await;
        stop_all(nodes).await;
    });
}
