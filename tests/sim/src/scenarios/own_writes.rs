//! A former member does not make its clients wait for entries that it will never apply.

use kv_core::{Command, Put};
use kv_node::{Change, ProposeError, ReadBarrierError};
use tokio::time::timeout;

use super::{RunningNode, STEP_TIMEOUT, TestCluster, deadline, simulate, stop_all};

/// The leader responds to the reads and writes of a former member with log indexes, but no longer
/// sends it those entries. The requests must fail instead of waiting for them.
async fn assert_requests_fail_without_waiting(former: &RunningNode, member: &RunningNode) {
    member.put("later", "1").await;
    let put = Command::Put(Put {
        key: "late".into(),
        ..Put::default()
    });
    let (read, write) = tokio::join!(
        former.node.read_barrier(deadline()),
        former.node.propose(put, deadline())
    );

    // The error is `NoLeader` if the former member was the leader, because it does not learn of its
    // successor.
    assert!(
        matches!(
            read,
            Err(ReadBarrierError::Stopped | ReadBarrierError::NoLeader)
        ),
        "{read:?}"
    );
    assert!(
        matches!(
            write,
            Err(ProposeError::ConnectionLost | ProposeError::NoLeader)
        ),
        "{write:?}"
    );
}

#[test]
fn a_node_that_was_removed_or_has_left_does_not_wait_for_entries() {
    simulate(async |world| {
        let (machines, initial_members) = (5, 5);
        let cluster = TestCluster::new(world, machines, initial_members)
            .with_flags("--heartbeat-interval=200 --election-timeout=2000");
        let mut nodes = cluster.bootstrap().await;

        let removed = nodes.pop().unwrap();
        nodes[0]
            .change_members(Change::Remove { id: removed.id() })
            .await
            .unwrap();
        let reason = timeout(STEP_TIMEOUT, removed.node.failed()).await.unwrap();
        assert!(reason.contains("was removed"), "{reason}");
        assert_requests_fail_without_waiting(&removed, &nodes[0]).await;
        removed.stop().await;

        let leaving = nodes.pop().unwrap();
        assert!(leaving.running.leave(&leaving.node).await);
        assert_requests_fail_without_waiting(&leaving, &nodes[0]).await;
        leaving.stop().await;
        stop_all(nodes).await;
    });
}
