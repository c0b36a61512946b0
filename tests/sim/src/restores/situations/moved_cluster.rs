//! A cluster moves to new machines, whose flags still list the old ones. Those are wiped and
//! bootstrap another cluster, which must not affect the real one.
//!
//! Founders are the initial members. An `Intact` machine is a member with all its data, and an
//! `Outsider` is no member. A practice recovery starts a separate cluster from a member's backup.

use crate::{
    host::Disks,
    net::Host,
    restores::{CheckResult, World, machines::Role},
};

impl World {
    pub(in crate::restores) async fn run_moved_cluster(&self) -> CheckResult {
        self.prepare_cluster().await?;
        let old_hosts = self.member_hosts();
        self.move_members(&old_hosts).await?;

        // Let the last calls to the removed members end. A wiped founder that received one would
        // rightly refuse to create a cluster.
        self.sleep_random_ms(1_000..2_000).await;

        if self.chance_percent(20) {
            let original = self.member_hosts()[0];
            let target = old_hosts[0];
            self.start_practice_recovery(original, target).await?;
        } else {
            self.bootstrap_old_hosts().await?;
        }

        self.restart_members().await?;
        self.sleep_random_ms(0..2_000).await;
        self.check_majority_health().await
    }

    /// Replaces the members one by one, or adds all new ones first.
    async fn move_members(&self, old_hosts: &[Host]) -> CheckResult {
        let group_size = if self.chance_percent(50) {
            old_hosts.len()
        } else {
            1
        };
        for group in old_hosts.chunks(group_size) {
            // The members are on consecutive hosts, from this one up to the one added last.
            let oldest_host = group[0];
            for _ in group {
                let host = self.add_machine(Role::Intact);
                let is_founder = false;
                self.set_flags(
                    host,
                    self.setup
                        .flags_for_hosts(oldest_host..host + 1, is_founder),
                );
                self.add_member(oldest_host, host).await?;
            }
            for host in group {
                self.remove_and_wipe(*host).await?;
            }
        }
        Ok(())
    }

    async fn remove_and_wipe(&self, host: Host) -> CheckResult {
        let node = self.node(host).ok_or(format!("node {host} has stopped"))?;
        let newest_host = self.host_count.get() - 1;
        self.set_role(host, Role::Outsider);
        self.remove_member(newest_host, node.identity().member_id)
            .await?;

        self.stop(&[host]).await?;
        // Records which writes survive, so that the nodes are not blamed for those that the wipe
        // destroys.
        self.inject_destructive_faults(|| self.replace_disks(host, Disks::empty()))
    }

    /// Starts the wiped founders. With their usual static flags, they get the ID of the real
    /// cluster.
    async fn bootstrap_old_hosts(&self) -> CheckResult {
        let token = if self.chance_percent(25) {
            "--initial-cluster-token=other"
        } else {
            ""
        };

        for host in 0..self.setup.cluster.nodes {
            let is_founder = true;
            self.set_flags(host, format!("{} {token}", self.setup.flags(is_founder)));
            self.start(host);
        }
        let first_founder = 0;
        self.wait_until_outsider_serves(first_founder).await
    }
}
