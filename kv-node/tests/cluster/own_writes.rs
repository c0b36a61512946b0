//! A client can immediately read its own writes on the node that acknowledged them.
//!
//! The simulation has the tests about the order of events: `tests/sim/src/scenarios/own_writes.rs`.

use kv_core::{Compact, LeaseGrant};

use super::*;

/// Large enough that followers receive it late.
const VALUE_BYTES: usize = 200_000;
const ROUNDS: usize = 50;

#[tokio::test(flavor = "multi_thread")]
async fn node_applies_a_write_before_acknowledging_it() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let nodes = start_static_cluster(&machines).await;
    let value = "v".repeat(VALUE_BYTES);

    for round in 0..ROUNDS {
        for (i, test_node) in nodes.iter().enumerate() {
            let key = format!("{i}/{round}");
            let store = test_node.node.store();
            // The checks read the store directly, because a read barrier would hide a late apply.
            test_node.put(&key, &value).await;
            let range = Range {
                key: key.clone().into(),
                ..Range::default()
            };
            let kvs = store.range(&range).unwrap().result.kvs;
            assert_eq!(
                kvs.len(),
                1,
                "{key} is missing on n{i}, which has acknowledged it"
            );

            // A lease must also be visible at once. Each one gets a unique, positive ID.
            let id = (round * nodes.len() + i + 1) as i64;
            let grant = LeaseGrant {
                id,
                ttl_s: 600,
                // The leader sets the time.
                now_ms: 0,
            };
            test_node.execute(Command::LeaseGrant(grant)).await;
            assert!(
                store.with_state(|state| state.lease(id)).is_some(),
                "lease {id} on n{i}"
            );

            // A compaction must also be visible at once.
            let revision = store.revision() - 1;
            test_node
                .execute(Command::Compact(Compact { revision }))
                .await;
            assert_eq!(
                store.with_state(|state| state.compacted()),
                revision,
                "on n{i}"
            );
        }
    }
    stop_all(nodes).await;
}
