//! Leases in clusters: what happens to them when the leader dies, and which node expires them.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use kv_core::{Command, LeaseGrant, LeaseTerm, Put};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{
    POLL_INTERVAL, RunningNode, TestCluster, World, simulate, wait_for_leader, wait_until,
};

const TTL_S: i64 = 60;
const TTL: Duration = Duration::from_secs(TTL_S.unsigned_abs());
pub(super) const LEASE_ID: i64 = 7;

/// Three nodes. Their leases expire by a clock that only the script advances, so that remaining
/// times are exact.
pub(super) struct Fixture {
    pub cluster: TestCluster,
    pub nodes: Vec<RunningNode>,
    clock: Arc<Mutex<Duration>>,
}

impl Fixture {
    pub(super) async fn start(world: &World) -> Fixture {
        Fixture::start_with_flags(world, "").await
    }

    pub(super) async fn start_with_flags(world: &World, flags: &str) -> Fixture {
        let clock = Arc::new(Mutex::new(Duration::ZERO));
        let clock_for_nodes = clock.clone();
        let now = Arc::new(move || *clock_for_nodes.lock());
        let (machines, founders) = (3, 3);
        let cluster = TestCluster::new(world, machines, founders)
            .with_flags(flags)
            .with_env(move |env| env.monotonic = now.clone());
        let nodes = cluster.bootstrap().await;
        Fixture {
            cluster,
            nodes,
            clock,
        }
    }

    pub(super) fn advance_clock(&self, by: Duration) {
        *self.clock.lock() += by;
    }

    pub(super) fn cut_all_peer_links(&self) {
        self.cluster.cut(|_from, _to| true);
    }

    pub(super) fn holds_on_all_nodes(&self, condition: impl Fn(&RunningNode) -> bool) -> bool {
        self.nodes.iter().all(condition)
    }

    pub(super) async fn leader(&self) -> &RunningNode {
        &self.nodes[wait_for_leader(&self.nodes).await]
    }

    /// Waits until all members know which release of Quorate the others run, and have the same log.
    /// Returns the Raft term and the last index.
    pub(super) async fn wait_until_settled(&self) -> (u64, u64) {
        let log_end =
            |server: &RunningNode| (server.node.term(), server.node.status().last_log_index);
        wait_until("the cluster has settled", || {
            self.holds_on_all_nodes(|server| {
                server.node.members_are_upgraded() && log_end(server) == log_end(&self.nodes[0])
            })
        })
        .await;
        log_end(&self.nodes[0])
    }

    /// Kills the leader, and waits until the other nodes follow a new one.
    pub(super) async fn kill_leader(&mut self) {
        let leader = wait_for_leader(&self.nodes).await;
        self.nodes.remove(leader).kill().await;
        let leader = self.leader().await.id();
        wait_until("all nodes know the new leader", || {
            self.holds_on_all_nodes(|server| server.node.status().leader == Some(leader))
        })
        .await;
    }
}

impl RunningNode {
    pub(super) async fn grant_lease(&self, id: i64, ttl_s: i64) {
        // The leader fills in the time.
        let now_ms = 0;
        self.execute(Command::LeaseGrant(LeaseGrant { id, ttl_s, now_ms }))
            .await;
    }

    /// Renews a lease, and returns its TTL in seconds.
    pub(super) async fn renew_lease(&self, id: i64) -> i64 {
        self.node.renew_lease(id).await.unwrap()
    }

    /// The remaining time of a lease, as this node reports it to clients.
    pub(super) async fn remaining_ttl(&self, id: i64) -> Option<Duration> {
        let remaining_ms = self.node.leases_left_ms(&[id]).await.unwrap();
        remaining_ms[0].map(Duration::from_millis)
    }

    /// The TTL and expiry of a lease, and its remaining time, according to the replicated state.
    pub(super) fn stored_lease(&self, id: i64) -> Option<(LeaseTerm, Duration)> {
        let now_ms = self.node.clock_ms();
        let lease = self.node.store().with_state(|state| state.lease(id))?;
        let remaining_ms = lease.expires_at_ms.saturating_sub(now_ms);
        Some((lease, Duration::from_millis(remaining_ms)))
    }
}

/// etcd behaves the same way, because no client could renew its lease while there was no leader.
#[test]
fn new_leader_resets_lease_ttls_and_expires_leases_afterwards() {
    simulate(async |world| {
        let mut fixture = Fixture::start(world).await;
        let server = &fixture.nodes[0];
        // A second lease lasts one second longer, to show that no lease expires early.
        let longer_lease_id = LEASE_ID + 1;
        server.grant_lease(LEASE_ID, TTL_S).await;
        server.grant_lease(longer_lease_id, TTL_S + 1).await;
        server
            .execute(Command::Put(Put {
                key: "a".into(),
                lease: LEASE_ID,
                ..Put::default()
            }))
            .await;
        wait_until("all nodes have the key", || {
            fixture.holds_on_all_nodes(|server| server.node.store().keys() == 1)
        })
        .await;

        fixture.advance_clock(TTL / 2);
        fixture.kill_leader().await;
        wait_until("the lease has its full TTL again", || {
            fixture.holds_on_all_nodes(|server| {
                server
                    .stored_lease(LEASE_ID)
                    .is_some_and(|(_, remaining)| remaining == TTL)
            })
        })
        .await;

        fixture.advance_clock(TTL);
        wait_until("the lease has ended, and its key is deleted", || {
            fixture.holds_on_all_nodes(|server| {
                server.stored_lease(LEASE_ID).is_none() && server.node.store().keys() == 0
            })
        })
        .await;
        assert!(
            fixture.holds_on_all_nodes(|server| server.stored_lease(longer_lease_id).is_some()),
            "the other lease ended a second early"
        );
    });
}

/// The time without a quorum does not count, because no client could renew its lease.
#[test]
fn a_lease_survives_a_time_without_a_quorum() {
    simulate(async |world| {
        let fixture = Fixture::start(world).await;
        let server = fixture.leader().await;
        let short_ttl_s = 2;
        server.grant_lease(LEASE_ID, short_ttl_s).await;

        fixture.cut_all_peer_links();
        wait_until("its TTL has elapsed", || {
            // Advance the clock no faster than simulated time, so that the leader notices the loss
            // of its quorum before the lease expires.
            fixture.advance_clock(POLL_INTERVAL);
            server
                .stored_lease(LEASE_ID)
                .is_some_and(|(_, remaining)| remaining.is_zero())
        })
        .await;

        fixture.cluster.heal();
        wait_until("it has its full TTL again", || {
            let (lease, remaining) = server
                .stored_lease(LEASE_ID)
                .expect("the lease is still there");
            remaining == Duration::from_secs(lease.ttl_s.unsigned_abs())
        })
        .await;
    });
}

/// Also shows that nothing is written periodically while leases are kept alive.
#[test]
fn renewals_through_any_node_write_nothing() {
    simulate(async |world| {
        let fixture = Fixture::start(world).await;
        for id in 1..=20 {
            fixture.nodes[0].grant_lease(id, TTL_S).await;
        }
        let before = fixture.wait_until_settled().await;

        for server in &fixture.nodes {
            fixture.advance_clock(TTL / 4);
            // The leases 0 and 21 do not exist, so their renewals return a TTL of 0.
            let renewals = (0..100).map(|n| server.renew_lease(n % 22));
            for (n, ttl_s) in join_all(renewals).await.into_iter().enumerate() {
                assert_eq!(
                    ttl_s,
                    if (1..=20).contains(&(n % 22)) {
                        TTL_S
                    } else {
                        0
                    }
                );
            }
            fixture.advance_clock(TTL / 4);
            for server in &fixture.nodes {
                let lease_id = 1;
                assert_eq!(server.remaining_ttl(lease_id).await, Some(TTL * 3 / 4));
            }
        }

        // The leader looks for expired leases twice a second.
        sleep(Duration::from_millis(600)).await;
        assert_eq!(
            fixture.wait_until_settled().await,
            before,
            "the end of the log has moved"
        );
    });
}

#[test]
fn renewed_lease_survives_leader_failure() {
    simulate(async |world| {
        let mut fixture = Fixture::start(world).await;
        fixture.nodes[0].grant_lease(LEASE_ID, TTL_S).await;
        fixture.wait_until_settled().await;

        for _ in 0..3 {
            fixture.advance_clock(TTL / 2);
            assert_eq!(fixture.nodes[0].renew_lease(LEASE_ID).await, TTL_S);
        }

        fixture.kill_leader().await;
        for server in &fixture.nodes {
            assert_eq!(server.remaining_ttl(LEASE_ID).await, Some(TTL));
            assert!(
                server.node.members_are_upgraded(),
                "a dead member keeps its release"
            );
        }
    });
}

#[test]
fn a_leader_without_a_quorum_renews_nothing() {
    simulate(async |world| {
        let fixture = Fixture::start(world).await;
        fixture.nodes[0].grant_lease(LEASE_ID, TTL_S).await;
        fixture.wait_until_settled().await;
        let leader = fixture.leader().await;

        fixture.cut_all_peer_links();
        leader.node.renew_lease(LEASE_ID).await.unwrap_err();
    });
}

#[test]
fn renewals_stay_out_of_the_log_beside_a_member_that_has_not_started() {
    simulate(async |world| {
        let fixture = Fixture::start(world).await;
        fixture.nodes[0].grant_lease(LEASE_ID, TTL_S).await;
        let absent_host = 3;
        let is_learner = true;
        fixture.nodes[0]
            .add_member(absent_host, is_learner)
            .await
            .unwrap();

        let before = fixture.wait_until_settled().await;
        for server in &fixture.nodes {
            fixture.advance_clock(TTL / 4);
            assert_eq!(server.renew_lease(LEASE_ID).await, TTL_S);
        }
        assert_eq!(fixture.wait_until_settled().await, before);
    });
}

/// Release 0.1.1 learns of renewals only from the log.
#[test]
fn renewals_go_through_the_log_while_a_member_runs_0_1_1() {
    simulate(async |world| {
        let fixture = Fixture::start_with_flags(world, "--compatible-with=0.1.1").await;
        fixture.nodes[0].grant_lease(LEASE_ID, TTL_S).await;

        for server in &fixture.nodes {
            fixture.advance_clock(TTL / 4);
            assert_eq!(server.renew_lease(LEASE_ID).await, TTL_S);
            let (_, stored_remaining) = fixture.leader().await.stored_lease(LEASE_ID).unwrap();
            assert_eq!(stored_remaining, TTL);
        }
    });
}
