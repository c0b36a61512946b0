//! A former member does not make its clients wait for entries that it will never apply.

use kv_core::{Command, Put};
use kv_node::{Change, ProposeError, ReadBarrierError};
use tokio::time::timeout;

use super::{Cluster, DEADLINE, Up, deadline, simulate, stop_all};

/// The leader answers a former member with indexes that it never sends there. Its clients must not
/// wait for those.
async fn assert_gives_up(former: &Up, member: &Up) {
    member.put("later", "1").await;
    let put = Command::Put(Put {
        key: "late".into(),
        ..Put::default()
    });
    let (read, write) = tokio::join!(
        former.node.read_barrier(deadline()),
        former.node.propose(put, deadline())
    );
    // A former leader knows no successor.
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
        let cluster = Cluster::new(world, 5, 5)
            .with_flags("--heartbeat-interval=200 --election-timeout=2000");
        let mut nodes = cluster.found().await;

        let removed = nodes.pop().unwrap();
        nodes[0]
            .change(Change::Remove { id: removed.id() })
            .await
            .unwrap();
        let why = timeout(DEADLINE, removed.node.failed()).await.unwrap();
        assert!(why.contains("was removed"), "{why}");
        assert_gives_up(&removed, &nodes[0]).await;
        removed.stop().await;

        let leaver = nodes.pop().unwrap();
        assert!(leaver.running.leave(&leaver.node).await);
        assert_gives_up(&leaver, &nodes[0]).await;
        leaver.stop().await;
        stop_all(nodes).await;
    });
}
