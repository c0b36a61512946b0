//! A member that returns with an older copy of its disks.

use kv_node::RunError;

use super::{RunningNode, TestCluster, simulate, stop_all, wait_for_leader};

/// Stops the second and the third node, and resets the disks of the third to before its latest
/// writes. Returns the member ID of the third.
async fn roll_back_third_node(cluster: &TestCluster, nodes: &mut Vec<RunningNode>) -> u64 {
    nodes[2].put("before", "the copy").await;
    nodes.pop().unwrap().stop().await;
    let copy = cluster.machine(2).copy_disks();
    nodes.push(cluster.start(2).await);

    // With the second node down, a write needs the confirmation of the third.
    nodes.remove(1).stop().await;
    wait_for_leader(nodes).await;
    let third = nodes.pop().unwrap();
    third.transfer_leadership(&nodes[0]).await;
    nodes[0].put("after", "the copy").await;

    let id = third.id();
    third.stop().await;
    cluster.machine(2).restore_disks(copy);
    id
}

#[test]
fn rolled_back_static_member_exits_with_advice_even_without_peers() {
    simulate(async |world| {
        let machine_count = 3;
        let initial_members = 3;
        let cluster = TestCluster::new(world, machine_count, initial_members);
        let mut nodes = cluster.bootstrap().await;
        let id = roll_back_third_node(&cluster, &mut nodes).await;
        nodes.push(cluster.start(1).await);

        // The third node learns of its rollback from the others, and exits.
        let error = cluster.run_until_error(2).await;
        assert!(
            error.contains("older copy") && error.contains(&format!("member remove {id:x}")),
            "{error}"
        );
        assert_eq!(nodes[1].get("after").await.unwrap(), "the copy");

        // It remembers the rollback, so it refuses to start even if no other node runs.
        stop_all(nodes).await;
        let error = cluster
            .try_start(2)
            .await
            .err()
            .expect("the node refuses to start");
        assert!(
            matches!(error.downcast(), Ok(RunError::RolledBack(reported_id)) if reported_id == id)
        );
    });
}
