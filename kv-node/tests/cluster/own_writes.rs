//! A client can immediately read its own writes on the node that acknowledged them.

use kv_core::{Compact, LeaseGrant};

use super::*;

/// Large enough that followers receive it late.
const VALUE_BYTES: usize = 200_000;
const ROUNDS: usize = 50;

#[tokio::test(flavor = "multi_thread")]
async fn what_a_node_acknowledged_it_has_applied() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 3);
    let nodes = static_cluster(&machines).await;
    let value = "v".repeat(VALUE_BYTES);
    for round in 0..ROUNDS {
        for (i, up) in nodes.iter().enumerate() {
            let (key, store) = (format!("{i}/{round}"), up.node.store());
            up.put(&key, &value).await;
            let range = Range {
                key: key.clone().into(),
                ..Range::default()
            };
            let found = store.range(&range).unwrap().result.kvs;
            assert_eq!(
                found.len(),
                1,
                "{key} is missing on n{i}, which has acknowledged it"
            );

            let id = (round * nodes.len() + i + 1) as i64;
            let grant = LeaseGrant {
                id,
                ttl_s: 600,
                now_ms: 0,
            };
            up.ask(Command::LeaseGrant(grant)).await;
            assert!(
                store.with_state(|state| state.lease(id)).is_some(),
                "lease {id} on n{i}"
            );

            let revision = store.revision() - 1;
            up.ask(Command::Compact(Compact { revision })).await;
            assert_eq!(store.with_state(|state| state.compacted()), revision, "on n{i}");
        }
    }
    stop_all(nodes).await;
}

/// The leader answers a former member with indexes that it never sends there. Its clients must not wait for those.
async fn assert_gives_up(former: &Up, member: &Up) {
    use kv_node::{ProposeError, ReadBarrierError};

    member.put("later", "1").await;
    let deadline = Instant::now() + DEADLINE;
    let put = Command::Put(Put {
        key: "late".into(),
        ..Put::default()
    });
    let (read, write) = tokio::join!(
        former.node.read_barrier(deadline),
        former.node.propose(put, deadline)
    );
    // On a busy machine, it may have forgotten the leader by now.
    assert!(
        matches!(read, Err(ReadBarrierError::Stopped | ReadBarrierError::NoLeader)),
        "{read:?}"
    );
    assert!(
        matches!(write, Err(ProposeError::ConnectionLost | ProposeError::NoLeader)),
        "{write:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_removed_or_has_left_does_not_wait_for_entries() {
    // Both changes need a leader that hears from its voters, also on a busy machine.
    let launcher = Launcher::new(5).with_settings(|_, settings| {
        settings.heartbeat_interval_ms = 200;
        settings.election_timeout_ms = 2000;
    });
    let mut nodes = launcher.found().await;
    until("all have announced themselves", || {
        let members = nodes[0].node.members();
        members.iter().all(|member| !member.client_urls.is_empty())
    })
    .await;

    let removed = nodes.pop().unwrap();
    let removal = kv_node::Change::Remove {
        id: removed.node.identity().member_id,
    };
    let give_up = Instant::now() + DEADLINE;
    while let Err(error) = nodes[0].node.change_members(removal.clone(), give_up).await {
        // The leader has not heard from enough of the others yet.
        assert_eq!(error, kv_node::Refusal::Unhealthy.into());
        assert!(Instant::now() < give_up, "the cluster never became healthy");
        tokio::time::sleep(common::POLL).await;
    }
    let why = tokio::time::timeout(DEADLINE, removed.node.failed())
        .await
        .unwrap();
    assert!(why.contains("was removed"), "{why}");
    assert_gives_up(&removed, &nodes[0]).await;
    removed.stop().await;

    let leaver = nodes.pop().unwrap();
    assert!(leaver.running.leave(&leaver.node).await);
    assert_gives_up(&leaver, &nodes[0]).await;
    leaver.stop().await;
    stop_all(nodes).await;
}
