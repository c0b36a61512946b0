//! The times of writes follow the leader's clock, whichever node receives them.

use std::sync::Arc;

use kv_core::{LeaseGrant, Position};

use super::*;

const LEADER_TIME_MS: u64 = 1_800_000_000_000;
const DAY_MS: u64 = 24 * 3600 * 1000;

fn env_with_frozen_clock(unix_ms: u64) -> Env {
    Env {
        unix_time: Arc::new(move || Duration::from_millis(unix_ms)),
        ..Env::real()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_corrects_the_time_of_a_follower() {
    let root = tempfile::tempdir().unwrap();
    let machines = ["n0", "n1"].map(|name| Machine::new(root.path(), name));
    let leader_settings = machines[0].settings("n0", static_bootstrap(&machines[..1]));
    let leader = start_with_env(env_with_frozen_clock(LEADER_TIME_MS), leader_settings).await;

    let expected_members = 1;
    // The long election timeout keeps this node a follower.
    let follower_settings = Settings {
        election_timeout_ms: 50_000,
        ..machines[1].settings("n1", dynamic_bootstrap(&machines[..1], expected_members))
    };
    let follower = start_with_env(
        env_with_frozen_clock(LEADER_TIME_MS + DAY_MS),
        follower_settings,
    )
    .await;

    follower.put("first", "").await;
    let store = follower.node.store();
    let start_position = Position {
        revision: store.revision(),
        index: store.applied().unwrap().index,
    };

    // The follower, whose clock is a day ahead, receives a put and a lease grant.
    follower.put("second", "").await;
    let grant = LeaseGrant {
        id: 1,
        ttl_s: 600,
        now_ms: 0,
    };
    follower.execute(Command::LeaseGrant(grant)).await;

    // Read the changes committed since `start_position`. The put must carry the leader's time.
    let bytes_max = 1 << 20;
    let mut changes = store.changes(start_position, bytes_max).unwrap();
    assert_eq!(
        changes.time_of(start_position.revision + 1),
        Some(LEADER_TIME_MS)
    );
    // A lease grant creates no revision, so it is listed in `metadata`. `end_at` drops all changes
    // later than the given time, and would drop the grant if it carried the follower's time.
    let revision_max = i64::MAX;
    changes.end_at(revision_max, LEADER_TIME_MS);
    assert_eq!(
        changes.metadata.len(),
        1,
        "a restore to that time has the lease"
    );
    stop_all(vec![leader, follower]).await;
}
