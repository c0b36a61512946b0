//! Leases with a TTL of days end neither early nor much too late, however often the leader changes.

use std::time::Duration;

use tokio::time::sleep;

use super::{
    leases::{Fixture, LEASE_ID},
    simulate, wait_for_leader, wait_until,
};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const TTL_DAYS: u32 = 10;
const TTL_S: i64 = 10 * 24 * 60 * 60;

impl Fixture {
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
