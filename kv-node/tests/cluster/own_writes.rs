//! A client can immediately read its own writes on the node that acknowledged them.
//!
//! The simulation has the tests about the order of events: `tests/sim/src/scenarios/own_writes.rs`.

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
            let key = format!("{i}/{round}");
            let store = up.node.store();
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
            assert_eq!(
                store.with_state(|state| state.compacted()),
                revision,
                "on n{i}"
            );
        }
    }
    stop_all(nodes).await;
}
