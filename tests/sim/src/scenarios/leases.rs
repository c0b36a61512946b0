//! Leases in clusters: what happens to them when the leader dies, and which node expires them.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use kv_core::{Command, LeaseGrant, LeaseTerm, Put};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{Cluster, POLL, Up, World, simulate, until, until_leader};

const TTL: Duration = Duration::from_secs(60);

/// Three nodes. Their leases expire by a clock that only the script advances, so that remaining
/// times are exact.
struct Three {
    cluster: Cluster,
    nodes: Vec<Up>,
    clock: Arc<Mutex<Duration>>,
}

impl Three {
    async fn start(world: &World) -> Three {
        let clock = Arc::new(Mutex::new(Duration::ZERO));
        let shared = clock.clone();
        let now = Arc::new(move || *shared.lock());
        let cluster = Cluster::new(world, 3, 3).with_env(move |env| env.monotonic = now.clone());
        let nodes = cluster.found().await;
        Three {
            cluster,
            nodes,
            clock,
        }
    }

    fn advance_clock(&self, by: Duration) {
        *self.clock.lock() += by;
    }

    fn all(&self, condition: impl Fn(&Up) -> bool) -> bool {
        self.nodes.iter().all(condition)
    }

    async fn leader(&self) -> &Up {
        &self.nodes[until_leader(&self.nodes).await]
    }

    /// Waits until all members know each other's release and have the same log. Returns its term
    /// and its last index.
    async fn settled(&self) -> (u64, u64) {
        let end = |up: &Up| (up.node.term(), up.node.status().last_log_index);
        until("the cluster has settled", || {
            self.all(|up| up.node.members_are_upgraded() && end(up) == end(&self.nodes[0]))
        })
        .await;
        end(&self.nodes[0])
    }

    /// Kills the leader, and waits until the other nodes follow a new one.
    async fn kill_leader(&mut self) {
        let leader = until_leader(&self.nodes).await;
        self.nodes.remove(leader).kill().await;
        let leader = self.leader().await.id();
        until("all nodes know the new leader", || {
            self.all(|up| up.node.status().leader == Some(leader))
        })
        .await;
    }
}

impl Up {
    async fn grant(&self, id: i64, ttl_s: i64) {
        let now_ms = 0;
        self.ask(Command::LeaseGrant(LeaseGrant { id, ttl_s, now_ms }))
            .await;
    }

    /// Renews a lease, and returns its TTL in seconds.
    async fn renew(&self, id: i64) -> i64 {
        self.node.renew_lease(id).await.unwrap()
    }

    /// The remaining time of a lease, as this node reports it to clients.
    async fn left(&self, id: i64) -> Option<Duration> {
        let left_ms = self.node.leases_left_ms(&[id]).await.unwrap();
        left_ms[0].map(Duration::from_millis)
    }

    /// A lease and its remaining time, according to the replicated state.
    fn lease(&self, id: i64) -> Option<(LeaseTerm, Duration)> {
        let now_ms = self.node.clock_ms();
        let term = self.node.store().with_state(|state| state.lease(id))?;
        let left_ms = term.expires_at_ms.saturating_sub(now_ms);
        Some((term, Duration::from_millis(left_ms)))
    }
}

/// etcd behaves the same way, because no client could renew its lease while there was no leader.
#[test]
fn a_new_leader_gives_leases_their_full_time_again_and_ends_them_after_it() {
    simulate(async |world| {
        let mut three = Three::start(world).await;
        let up = &three.nodes[0];
        up.grant(7, 60).await;
        up.grant(8, 61).await;
        up.ask(Command::Put(Put {
            key: "a".into(),
            lease: 7,
            ..Put::default()
        }))
        .await;
        let has_key = |up: &Up| up.node.store().keys() == 1;
        until("all nodes have the key", || three.all(has_key)).await;
        three.advance_clock(TTL / 2);
        three.kill_leader().await;
        let is_full = |up: &Up| up.lease(7).is_some_and(|(_, left)| left == TTL);
        until("the lease has its full TTL again", || three.all(is_full)).await;

        three.advance_clock(TTL);
        until("the lease has ended, and its key is deleted", || {
            three.all(|up| up.lease(7).is_none() && up.node.store().keys() == 0)
        })
        .await;
        assert!(
            three.all(|up| up.lease(8).is_some()),
            "the other lease ended a second early"
        );
    });
}

/// The time without a quorum does not count, because no client could renew its lease.
#[test]
fn a_lease_survives_a_time_without_a_quorum() {
    simulate(async |world| {
        let three = Three::start(world).await;
        let up = three.leader().await;
        up.grant(7, 2).await;
        three.cluster.cut(|_, _| true);
        until("its TTL has elapsed", || {
            // No faster than simulated time, in which the leader notices that it has no quorum.
            three.advance_clock(POLL);
            up.lease(7).is_some_and(|(_, left)| left.is_zero())
        })
        .await;
        three.cluster.heal();
        until("it has its full TTL again", || {
            let (term, left) = up.lease(7).expect("the lease is still there");
            left == Duration::from_secs(term.ttl_s.unsigned_abs())
        })
        .await;
    });
}

/// Also shows that nothing is written periodically while leases are kept alive.
#[test]
fn renewals_through_any_node_write_nothing() {
    simulate(async |world| {
        let three = Three::start(world).await;
        for id in 1..=20 {
            three.nodes[0].grant(id, 60).await;
        }
        let before = three.settled().await;
        for up in &three.nodes {
            three.advance_clock(TTL / 4);
            let renewals = (0..100).map(|n| up.renew(n % 22));
            for (n, ttl_s) in join_all(renewals).await.into_iter().enumerate() {
                assert_eq!(ttl_s, if (1..=20).contains(&(n % 22)) { 60 } else { 0 });
            }
            three.advance_clock(TTL / 4);
            for up in &three.nodes {
                assert_eq!(up.left(1).await, Some(TTL * 3 / 4));
            }
        }
        // The leader looks for expired leases twice a second.
        sleep(Duration::from_millis(600)).await;
        assert_eq!(
            three.settled().await,
            before,
            "the end of the log has moved"
        );
    });
}

#[test]
fn a_renewal_outlives_the_leader_that_kept_it() {
    simulate(async |world| {
        let mut three = Three::start(world).await;
        three.nodes[0].grant(7, 60).await;
        three.settled().await;
        for _ in 0..3 {
            three.advance_clock(TTL / 2);
            assert_eq!(three.nodes[0].renew(7).await, 60);
        }
        three.kill_leader().await;
        for up in &three.nodes {
            assert_eq!(up.left(7).await, Some(TTL));
            assert!(
                up.node.members_are_upgraded(),
                "a dead member keeps its release"
            );
        }
    });
}

#[test]
fn a_leader_without_a_quorum_renews_nothing() {
    simulate(async |world| {
        let three = Three::start(world).await;
        three.nodes[0].grant(7, 60).await;
        three.settled().await;
        let leader = three.leader().await;
        three.cluster.cut(|_, _| true);
        leader.node.renew_lease(7).await.unwrap_err();
    });
}

/// An unknown member may run the previous release, which only knows what is in the log.
#[test]
fn renewals_go_through_the_log_while_a_member_is_unknown() {
    simulate(async |world| {
        let three = Three::start(world).await;
        three.nodes[0].grant(7, 60).await;
        three.nodes[0].add(3, true).await.unwrap();
        for up in &three.nodes {
            three.advance_clock(TTL / 4);
            assert_eq!(up.renew(7).await, 60);
            assert_eq!(up.lease(7).unwrap().1, TTL);
        }
    });
}
