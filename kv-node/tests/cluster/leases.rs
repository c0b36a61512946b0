//! Leases in clusters: what happens to them when the leader dies, and which node expires them.

use std::time::Duration;

use kv_core::{Command, LeaseGrant, LeaseTerm, Put};
use tokio::time::Instant;

use crate::common::{
    DEADLINE, HandClock, Launcher, OwnRuntime, POLL, Up, free_address, killable,
    switches::{Passage, Switches},
    until,
};

/// Nodes with separate runtimes, so that one can be killed. They share a clock.
struct Cluster {
    nodes: Vec<(Up, OwnRuntime)>,
    clock: HandClock,
    switches: Switches,
    _launcher: Launcher,
}

impl Cluster {
    async fn start() -> Cluster {
        let clock = HandClock::default();
        let monotonic = clock.monotonic();
        let switches = Switches::default();
        let launcher = Launcher::new(3)
            .behind(&switches)
            .with_env(move |_, env| env.monotonic = monotonic.clone());
        let nodes = futures::future::join_all((0..3).map(|at| killable(launcher.start(at)))).await;
        let cluster = Cluster {
            nodes,
            clock,
            switches,
            _launcher: launcher,
        };
        cluster.leader().await;
        cluster
    }

    fn ups(&self) -> impl Iterator<Item = &Up> {
        self.nodes.iter().map(|(up, _)| up)
    }

    async fn leader(&self) -> usize {
        until("a leader", || self.ups().any(Up::leads)).await;
        self.ups().position(Up::leads).unwrap()
    }

    /// Waits until all members know each other and have the same log. Returns its term and its last index.
    async fn settled(&self) -> (u64, u64) {
        let end = |up: &Up| (up.node.term(), up.node.status().last_log_index);
        until("the cluster has settled", || {
            self.ups().all(|up| {
                let is_announced = up
                    .node
                    .members()
                    .iter()
                    .all(|member| !member.client_urls.is_empty());
                is_announced && up.node.members_are_upgraded() && end(up) == end(&self.nodes[0].0)
            })
        })
        .await;
        end(&self.nodes[0].0)
    }

    /// Stops a node as if its process were killed.
    fn kill(&mut self, at: usize) {
        drop(self.nodes.remove(at));
    }
}

impl Up {
    async fn grant(&self, id: i64, ttl_s: i64) {
        let now_ms = 0;
        self.ask(Command::LeaseGrant(LeaseGrant { id, ttl_s, now_ms }))
            .await;
    }

    async fn put_with_lease(&self, key: &'static str, lease: i64) {
        self.ask(Command::Put(Put {
            key: key.into(),
            lease,
            ..Put::default()
        }))
        .await;
    }

    /// Renews a lease, also if there is an election, and returns its TTL in seconds.
    async fn renew(&self, id: i64) -> i64 {
        through_elections(async || self.node.renew_lease(id).await).await
    }

    /// The remaining time of a lease, as this node reports it to clients.
    async fn left(&self, id: i64) -> Option<Duration> {
        let left_ms = through_elections(async || self.node.leases_left_ms(&[id]).await).await;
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

/// Repeats a request that finds no leader, which can happen at any time on a busy machine.
async fn through_elections<T, E: std::fmt::Debug>(request: impl AsyncFn() -> Result<T, E>) -> T {
    let give_up = Instant::now() + DEADLINE;
    loop {
        match request().await {
            Ok(answer) => return answer,
            Err(error) => assert!(Instant::now() < give_up, "{error:?}"),
        }
        tokio::time::sleep(POLL).await;
    }
}

const TTL: Duration = Duration::from_secs(60);

/// As in etcd, because no client could renew its lease while there was no leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_gives_leases_their_full_time_again_and_ends_them_after_it() {
    let mut cluster = Cluster::start().await;
    let up = &cluster.nodes[0].0;
    up.grant(7, 60).await;
    up.grant(8, 61).await;
    up.put_with_lease("a", 7).await;
    let has_key = |up: &Up| up.node.store().keys() == 1;
    until("all nodes have the key", || cluster.ups().all(has_key)).await;
    cluster.clock.advance(TTL / 2);
    let leader = cluster.leader().await;
    cluster.kill(leader);
    let is_full = |up: &Up| up.lease(7).is_some_and(|(_, left)| left == TTL);
    until("the lease has its full TTL again", || cluster.ups().all(is_full)).await;

    until("the lease has ended, and its key is deleted", || {
        // Not only once: on a busy machine, another election can restart the TTL at any time.
        if cluster.ups().all(is_full) {
            cluster.clock.advance(TTL);
        }
        cluster
            .ups()
            .all(|up| up.lease(7).is_none() && up.node.store().keys() == 0)
    })
    .await;
    assert!(
        cluster.ups().all(|up| up.lease(8).is_some()),
        "the other lease ended a second early"
    );
}

/// The time without a quorum does not count, because no client could renew its lease.
#[tokio::test(flavor = "multi_thread")]
async fn a_lease_survives_a_time_without_a_quorum() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let up = &cluster.nodes[leader].0;
    up.grant(7, 2).await;
    cluster.switches.set(|_, _| Passage::Still);
    until("its TTL has elapsed", || {
        // No faster than real time, in which the leader notices that it has no quorum.
        cluster.clock.advance(POLL);
        up.lease(7).is_some_and(|(_, left)| left.is_zero())
    })
    .await;
    cluster.switches.heal();
    until("it has its full TTL again", || {
        let (term, left) = up.lease(7).expect("the lease is still there");
        left == Duration::from_secs(term.ttl_s.unsigned_abs())
    })
    .await;
}

/// Also shows that nothing is written now and then while leases are kept alive.
#[tokio::test(flavor = "multi_thread")]
async fn renewals_through_any_node_write_nothing() {
    let cluster = Cluster::start().await;
    let first = &cluster.nodes[0].0;
    for id in 1..=20 {
        first.grant(id, 60).await;
    }
    // On a busy machine, a leader can lose its quorum at any time, and then all leases are restarted through the log.
    let give_up = Instant::now() + DEADLINE;
    loop {
        let before = cluster.settled().await;
        let mut left = Vec::new();
        for up in cluster.ups() {
            cluster.clock.advance(TTL / 4);
            let renewals = (0..100).map(|n| up.renew(n % 22));
            for (n, ttl_s) in futures::future::join_all(renewals).await.into_iter().enumerate() {
                assert_eq!(ttl_s, if (1..=20).contains(&(n % 22)) { 60 } else { 0 });
            }
            cluster.clock.advance(TTL / 4);
            for up in cluster.ups() {
                left.push(up.left(1).await);
            }
        }
        // The passing of time is the subject: the leader looks for expired leases twice a second.
        tokio::time::sleep(Duration::from_millis(600)).await;
        let after = cluster.settled().await;
        if after == before {
            assert_eq!(left, [Some(TTL * 3 / 4); 9]);
            return;
        }
        assert!(
            Instant::now() < give_up,
            "the log's end has moved from {before:?} to {after:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renewal_outlives_the_leader_that_kept_it() {
    let mut cluster = Cluster::start().await;
    cluster.nodes[0].0.grant(7, 60).await;
    cluster.settled().await;
    for _ in 0..3 {
        cluster.clock.advance(TTL / 2);
        assert_eq!(cluster.nodes[0].0.renew(7).await, 60);
    }
    let leader = cluster.leader().await;
    cluster.kill(leader);
    cluster.leader().await;
    for up in cluster.ups() {
        assert_eq!(up.left(7).await, Some(TTL));
        assert!(up.node.members_are_upgraded(), "a dead member keeps its release");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_a_quorum_renews_nothing() {
    let cluster = Cluster::start().await;
    cluster.nodes[0].0.grant(7, 60).await;
    cluster.settled().await;
    let leader = &cluster.nodes[cluster.leader().await].0;
    cluster.switches.set(|_, _| Passage::Still);
    leader.node.renew_lease(7).await.unwrap_err();
}

/// Such a member may run the previous release, which only knows what is in the log.
#[tokio::test(flavor = "multi_thread")]
async fn renewals_go_through_the_log_while_a_member_is_unknown() {
    let cluster = Cluster::start().await;
    let up = &cluster.nodes[0].0;
    up.grant(7, 60).await;
    up.add_learner(&free_address()).await;
    for up in cluster.ups() {
        cluster.clock.advance(TTL / 4);
        assert_eq!(up.renew(7).await, 60);
        assert_eq!(up.lease(7).unwrap().1, TTL);
    }
}

/// etcd has the same minimum TTL with these timeouts.
#[tokio::test(flavor = "multi_thread")]
async fn a_lease_lasts_longer_than_an_election() {
    let launcher = Launcher::new(1).with_settings(|_, settings| {
        settings.heartbeat_interval_ms = 500;
        settings.election_timeout_ms = 5000;
    });
    let up = launcher.start(0).await;
    let granted = reqwest::Client::new()
        .post(format!("http://{}/v3/lease/grant", launcher.machines[0].client))
        .body(r#"{"TTL": 1}"#)
        .send()
        .await
        .unwrap();
    let granted: serde_json::Value = serde_json::from_slice(&granted.bytes().await.unwrap()).unwrap();
    assert_eq!(granted["TTL"], "8", "{granted}");
    up.stop().await;
}
