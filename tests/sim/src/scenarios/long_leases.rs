//! Leases with a TTL of days end neither early nor much too late, however often the leader changes.
//! Their renewals go through the log, and do not hold up those of other leases.

use std::time::Duration;

use futures::{StreamExt, stream};
use kv_core::{Command, LeaseRevoke};
use kv_proto::etcdserverpb::{LeaseKeepAliveRequest, lease_client::LeaseClient};
use tokio::time::{Instant, sleep, timeout};

use super::{
    POLL_INTERVAL, World,
    leases::{Fixture, LEASE_ID},
    simulate, wait_for_leader, wait_until,
};
use crate::{link_faults::LinkFault, net::Host};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const TTL_DAYS: u32 = 10;
const TTL_S: i64 = 10 * 24 * 60 * 60;

const SHORT_LEASE_ID: i64 = LEASE_ID + 1;
const SHORT_TTL_S: i64 = 2;
/// A client that renews after a third of the TTL keeps its lease if responses take this long.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(1);
const LEADER: Host = 0;
const FOLLOWER: Host = 2;

impl Fixture {
    /// A cluster with the default election timeout, a long lease and a short one.
    async fn start_with_both_leases(world: &World) -> Fixture {
        let fixture = Fixture::start_with_flags(world, "--election-timeout=1000").await;
        let leader = &fixture.nodes[LEADER];
        fixture.leader().await.transfer_leadership(leader).await;
        leader.grant_lease(LEASE_ID, TTL_S).await;
        leader.grant_lease(SHORT_LEASE_ID, SHORT_TTL_S).await;
        fixture.wait_until_settled().await;
        fixture
    }

    /// Renews leases on one stream, and returns the IDs and TTLs in the responses that arrive in
    /// time.
    async fn renew_on_one_stream(&self, host: Host, ids: &[i64]) -> Vec<(i64, i64)> {
        let requests: Vec<_> = ids.iter().map(|&id| LeaseKeepAliveRequest { id }).collect();
        let mut client = LeaseClient::new(self.cluster.client(host));
        let responses = client.lease_keep_alive(stream::iter(requests)).await;

        let in_time = (responses.unwrap().into_inner()).take_until(sleep(RESPONSE_TIME_MAX));
        let renewals = in_time.map(|response| response.map(|renewed| (renewed.id, renewed.ttl)));
        renewals.map(Result::unwrap).collect().await
    }

    /// Stalls the follower's disk, and writes until it has stopped applying entries and serving.
    async fn stall_follower(&self) {
        self.cluster.machine(FOLLOWER).freeze_disk();
        for _ in 0..100 {
            self.nodes[LEADER].put("other", "1").await;
            sleep(POLL_INTERVAL * 5).await;
        }

        let revision = |host: Host| self.nodes[host].node.store().revision();
        assert!(revision(FOLLOWER) < revision(LEADER));
    }

    /// Advances the clock of the leases, and lets the leader write a checkpoint.
    async fn pass_a_day(&self) {
        self.advance_clock(DAY);
        sleep(Duration::from_secs(2)).await;
    }

    /// Ends the leader's term, in a way that depends on `round`, and waits for the next checkpoint.
    async fn change_leader(&mut self, round: u32) {
        let leader = wait_for_leader(&self.nodes).await;
        match round % 3 {
            0 => {
                let successor = &self.nodes[(leader + 1) % self.nodes.len()];
                self.nodes[leader].transfer_leadership(successor).await;
            }
            1 => {
                let killed = self.nodes.remove(leader);
                let host = killed.host();
                killed.kill().await;
                self.nodes.push(self.cluster.start(host).await);
            }
            _ => {
                for server in self.nodes.drain(..) {
                    server.kill().await;
                }
                self.nodes = self.cluster.start_all(0..3).await;
            }
        }

        wait_for_leader(&self.nodes).await;
        self.wait_until_settled().await;
        sleep(Duration::from_secs(2)).await;
    }
}

#[test]
fn a_long_lease_ends_a_ttl_after_its_last_renewal() {
    simulate(async |world| {
        let mut fixture = Fixture::start(world).await;
        fixture.nodes[0].grant_lease(LEASE_ID, TTL_S).await;
        fixture.wait_until_settled().await;
        for round in 0..4 {
            fixture.pass_a_day().await;
            fixture.change_leader(round).await;
        }

        // No checkpoint follows the renewal in its term.
        assert_eq!(fixture.nodes[1].renew_lease(LEASE_ID).await, TTL_S);
        for days in 0..TTL_DAYS {
            fixture.change_leader(days).await;
            let remaining = fixture.nodes[0].remaining_ttl(LEASE_ID).await;
            assert_eq!(remaining, Some(DAY * (TTL_DAYS - days)));
            fixture.pass_a_day().await;
        }

        wait_until("the lease has ended", || {
            fixture.holds_on_all_nodes(|server| server.stored_lease(LEASE_ID).is_none())
        })
        .await;
    });
}

/// No leader has time to write a checkpoint, as when members are stopped one after another.
#[test]
fn a_long_lease_keeps_its_remaining_time_through_short_terms() {
    simulate(async |world| {
        let mut fixture = Fixture::start(world).await;
        fixture.nodes[0].grant_lease(LEASE_ID, TTL_S).await;
        fixture.pass_a_day().await;
        let expected = Some(DAY * (TTL_DAYS - 1));

        for _ in 0..5 {
            let leader = wait_for_leader(&fixture.nodes).await;
            let successor = &fixture.nodes[(leader + 1) % fixture.nodes.len()];
            fixture.nodes[leader].transfer_leadership(successor).await;
            assert_eq!(successor.remaining_ttl(LEASE_ID).await, expected);
        }
        let restart_all_members = 2;
        fixture.change_leader(restart_all_members).await;

        assert_eq!(fixture.nodes[0].remaining_ttl(LEASE_ID).await, expected);
    });
}

#[test]
fn a_long_lease_that_runs_out_without_a_leader_can_still_be_renewed() {
    simulate(async |world| {
        let mut fixture = Fixture::start(world).await;
        fixture.nodes[0].grant_lease(LEASE_ID, TTL_S).await;
        fixture.wait_until_settled().await;
        fixture.pass_a_day().await;

        fixture.cut_all_peer_links();
        sleep(Duration::from_secs(10)).await;
        fixture.advance_clock(DAY * TTL_DAYS);
        fixture.cluster.heal();
        fixture.change_leader(1).await;

        assert_eq!(fixture.nodes[0].renew_lease(LEASE_ID).await, TTL_S);
    });
}

/// A leader of that release may have renewed the lease in its memory.
#[test]
fn a_long_lease_gets_its_full_ttl_while_a_member_may_run_0_1_5() {
    simulate(async |world| {
        let mut fixture = Fixture::start_with_flags(world, "--compatible-with=0.1.5").await;
        fixture.nodes[0].grant_lease(LEASE_ID, TTL_S).await;
        fixture.pass_a_day().await;

        fixture.kill_leader().await;
        sleep(Duration::from_secs(2)).await;

        let remaining = fixture.nodes[0].remaining_ttl(LEASE_ID).await;
        assert_eq!(remaining, Some(DAY * TTL_DAYS));
    });
}

#[test]
fn a_follower_with_a_stalled_disk_renews_long_and_short_leases() {
    simulate(async |world| {
        let mut fixture = Fixture::start_with_both_leases(world).await;
        fixture.stall_follower().await;

        let elapsed = Duration::from_secs(1);
        fixture.advance_clock(elapsed);
        assert_eq!(
            (fixture.renew_on_one_stream(FOLLOWER, &[LEASE_ID, SHORT_LEASE_ID])).await,
            [(LEASE_ID, TTL_S), (SHORT_LEASE_ID, SHORT_TTL_S)]
        );

        // The renewal is in the log of the other follower, and so outlives the leader.
        fixture.nodes.remove(LEADER).kill().await;
        fixture.cluster.machine(FOLLOWER).thaw_disk();
        let remaining = fixture.leader().await.remaining_ttl(LEASE_ID).await;
        assert_eq!(remaining, Some(DAY * TTL_DAYS));
    });
}

#[test]
fn a_stalled_follower_reports_a_lease_as_gone_only_once_it_has_applied_that() {
    simulate(async |world| {
        let fixture = Fixture::start_with_both_leases(world).await;
        fixture.stall_follower().await;
        let revoke = Command::LeaseRevoke(LeaseRevoke { id: LEASE_ID });
        fixture.nodes[LEADER].execute(revoke).await;

        let ids = [LEASE_ID, SHORT_LEASE_ID];
        let renewed = fixture.renew_on_one_stream(FOLLOWER, &ids).await;
        assert_eq!(renewed, [(SHORT_LEASE_ID, SHORT_TTL_S)]);

        fixture.cluster.machine(FOLLOWER).thaw_disk();
        assert_eq!(fixture.nodes[FOLLOWER].renew_lease(LEASE_ID).await, 0);
        assert!(fixture.nodes[FOLLOWER].stored_lease(LEASE_ID).is_none());
    });
}

#[test]
fn only_short_leases_are_renewed_while_all_disks_stall() {
    simulate(async |world| {
        let fixture = Fixture::start_with_both_leases(world).await;
        for host in 0..3 {
            fixture.cluster.machine(host).freeze_disk();
        }

        for host in [LEADER, FOLLOWER].repeat(4) {
            let ids = [LEASE_ID, SHORT_LEASE_ID];
            let renewed = fixture.renew_on_one_stream(host, &ids).await;
            assert_eq!(renewed, [(SHORT_LEASE_ID, SHORT_TTL_S)]);
        }
    });
}

#[test]
fn leases_are_renewed_before_and_after_a_leader_with_a_stalled_disk_is_replaced() {
    simulate(async |world| {
        let fixture = Fixture::start_with_both_leases(world).await;
        fixture.cluster.machine(LEADER).freeze_disk();

        let renew_both = async |host| {
            let ids = [LEASE_ID, SHORT_LEASE_ID];
            let renewed = fixture.renew_on_one_stream(host, &ids).await;
            assert_eq!(renewed, [(LEASE_ID, TTL_S), (SHORT_LEASE_ID, SHORT_TTL_S)]);
        };
        // The leader transfers the leadership after 3 s, and cannot store its vote for the next.
        let end = Instant::now() + Duration::from_secs(8);
        while Instant::now() < end {
            tokio::join!(renew_both(LEADER), renew_both(FOLLOWER));
            sleep(POLL_INTERVAL * 5).await;
        }
        assert!(fixture.nodes[1..].iter().any(|server| server.is_leader()));
    });
}

#[test]
fn a_renewal_does_not_wait_for_the_response_to_an_earlier_one() {
    simulate(async |world| {
        let fixture = Fixture::start_with_both_leases(world).await;
        let delay_ms = 400;
        let far = LinkFault::Far { ms: delay_ms };
        fixture.cluster.net.set_link_fault((LEADER, FOLLOWER), far);
        let follower = &fixture.nodes[FOLLOWER];
        follower.renew_lease(SHORT_LEASE_ID).await;

        let later = async {
            sleep(POLL_INTERVAL).await;
            let limit = Duration::from_millis(delay_ms * 3 / 2);
            timeout(limit, follower.renew_lease(SHORT_LEASE_ID)).await
        };
        let (_, ttl_s) = tokio::join!(follower.renew_lease(LEASE_ID), later);
        assert_eq!(ttl_s, Ok(SHORT_TTL_S));
    });
}
