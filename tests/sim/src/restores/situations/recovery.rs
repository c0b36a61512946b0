//! Recoveries. A real one must fence the members that it has replaced, and one for practice must
//! not affect the production cluster.
//!
//! `quorate recover` reads real directories. Here the survivor's backup comes from its API instead,
//! and only the new identity from the code of that command.
//!
//! A recovery creates a new cluster, the successor, from one surviving member. A fenced member
//! refuses to run. An `Intact` machine is a member with all its data, and an `Outsider` is no
//! member.

use std::fs;

use kv_backup::{Backup, RESTORE_FILE};
use kv_proto::etcdserverpb::{SnapshotRequest, maintenance_client::MaintenanceClient};

use crate::{
    host::Disks,
    net::{FIRST_CLIENT_HOST, Host},
    restores::{
        CheckResult, World,
        contents::WriteId,
        machines::{Role, links_between},
    },
    settings::ExternalStorage,
};

const NOT_FENCED_MESSAGE: &str = "a replaced member is not fenced";
/// The simulated client that downloads backups.
const BACKUP_CLIENT_HOST: Host = FIRST_CLIENT_HOST + 2;

impl World {
    pub(in crate::restores) async fn run_recovery(&self) -> CheckResult {
        self.prepare_cluster().await?;
        let mut lost_hosts = self.member_hosts();
        self.shuffle(&mut lost_hosts);
        let survivor = lost_hosts.remove(0);
        let recovered = self.prepare_recovered_disks(survivor, survivor).await?;

        // The lost members either keep running behind a partition, or crash.
        let is_partition = self.chance_percent(50);
        self.net.cut(&links_between(survivor, &lost_hosts));
        // `inject_destructive_faults` records which writes survive a fault, so that the nodes are
        // blamed only for other losses.
        if !is_partition {
            self.inject_destructive_faults(|| {
                lost_hosts.iter().for_each(|host| self.crash(*host))
            })?;
        }
        self.start_successor(survivor, recovered, &lost_hosts)
            .await?;

        let mut histories = Vec::new();
        for host in &lost_hosts {
            histories.push((*host, self.stored_writes(*host)?.committed));
        }

        self.net.heal(&links_between(survivor, &lost_hosts));
        if is_partition {
            self.record_coverage("partitions that heal after a recovery");
            self.wait_until_fenced(&lost_hosts).await?;
        } else {
            self.record_coverage("lost machines that boot after a recovery");
            self.start_fenced_members(&lost_hosts).await?;
        }
        self.check_majority_health().await?;

        // The fence must be durable, and must leave the data of the replaced members in place.
        self.restart_without_successor(survivor, &lost_hosts)
            .await?;
        for (host, history) in histories {
            self.check_data_kept(host, &history)?;
        }
        self.rejoin_as_new_member(survivor, lost_hosts[0]).await
    }

    pub(in crate::restores) async fn run_practice_recovery(&self) -> CheckResult {
        self.prepare_cluster().await?;
        let original = self.random_below(self.host_count.get());
        let spare = self.add_machine(Role::Outsider);
        self.start_practice_recovery(original, spare).await?;

        self.sleep_random_ms(0..2_000).await;
        self.restart_members().await?;
        self.check_majority_health().await
    }

    /// Recovers a copy of a running member on a machine outside the cluster, and waits until it
    /// serves.
    pub(super) async fn start_practice_recovery(&self, original: Host, host: Host) -> CheckResult {
        let recovered = self.prepare_recovered_disks(original, host).await?;
        self.inject_destructive_faults(|| self.replace_disks(host, recovered))?;
        // The machine starts under the name of the original member.
        self.configure_as_copy(host, original);
        self.start(host);
        self.wait_until_outsider_serves(host).await
    }

    /// Puts a backup of the survivor into the data directory of `target`. Returns the disks with
    /// which that machine must start.
    async fn prepare_recovered_disks(&self, survivor: Host, target: Host) -> CheckResult<Disks> {
        let hash = Box::pin(self.save_backup(survivor, target)).await;
        let hash = hash.map_err(|error| format!("cannot back up node {survivor}: {error:#}"))?;
        Ok(self.servers[survivor]
            .borrow()
            .machine
            .copy_disks()
            .to_recovered(hash))
    }

    /// Downloads a backup from `source` into the data directory of `target`, and returns its hash.
    async fn save_backup(&self, source: Host, target: Host) -> anyhow::Result<String> {
        let mut client = MaintenanceClient::new(self.net.client(BACKUP_CLIENT_HOST, source));
        let mut chunks = client.snapshot(SnapshotRequest {}).await?.into_inner();
        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.message().await? {
            bytes.extend_from_slice(&chunk.blob);
        }

        let path = ExternalStorage::new(self.temp_dir.to_path_buf())
            .data_dir(target)?
            .join(RESTORE_FILE);
        fs::write(&path, bytes)?;
        Ok(Backup::hash_of(&path)?.to_string())
    }

    /// Starts the recovered cluster at the survivor's address, and moves the clients to it.
    async fn start_successor(
        &self,
        survivor: Host,
        recovered: Disks,
        lost_hosts: &[Host],
    ) -> CheckResult {
        lost_hosts
            .iter()
            .for_each(|host| self.set_role(*host, Role::Outsider));
        self.stop_or_crash(survivor).await?;
        self.inject_destructive_faults(|| self.replace_disks(survivor, recovered))?;
        self.set_role(survivor, Role::Intact);

        // A recovery may lose acknowledged writes. Afterwards, the ledger of acknowledged writes
        // expects only those in the successor's history.
        let must_lose_nothing = false;
        self.ledger.borrow_mut().begin_incident(must_lose_nothing);
        self.start_members().await?;
        let history = self.stored_writes(survivor)?.all;
        self.ledger.borrow_mut().end_incident(&history);

        self.sleep_random_ms(0..4_000).await;
        if self.chance_percent(50) {
            // The successor must remember across a restart which members it has replaced.
            self.stop_or_crash(survivor).await?;
            self.start_members().await?;
        }
        Ok(())
    }

    /// Starts replaced members, which must exit without serving.
    async fn start_fenced_members(&self, hosts: &[Host]) -> CheckResult {
        hosts.iter().for_each(|host| self.start(*host));
        self.check_none_serves(hosts, NOT_FENCED_MESSAGE).await?;
        self.wait_until_fenced(hosts).await
    }

    async fn wait_until_fenced(&self, hosts: &[Host]) -> CheckResult {
        for host in hosts {
            let timeout_message = format!("{NOT_FENCED_MESSAGE}: node {host} keeps running");
            self.wait_until(&timeout_message, || self.has_refused_to_run(*host))
                .await?;
        }
        Ok(())
    }

    /// Restarts the replaced members while they cannot reach the successor. They are a majority of
    /// their cluster, so only the fence that they have stored keeps them from serving.
    async fn restart_without_successor(&self, survivor: Host, lost_hosts: &[Host]) -> CheckResult {
        self.net.cut(&links_between(survivor, lost_hosts));
        self.inject_destructive_faults(|| lost_hosts.iter().for_each(|host| self.crash(*host)))?;
        self.start_fenced_members(lost_hosts).await?;
        self.net.heal(&links_between(survivor, lost_hosts));
        Ok(())
    }

    fn check_data_kept(&self, host: Host, history: &[WriteId]) -> CheckResult {
        let has_left = self.servers[host].borrow().machine.has_left_cluster();
        if has_left || !self.stored_writes(host)?.all.starts_with(history) {
            return Err(format!("the replaced node {host} has not kept its data"));
        }
        Ok(())
    }

    /// The fence applies to the old member, so a new one at its address must be able to join.
    async fn rejoin_as_new_member(&self, survivor: Host, host: Host) -> CheckResult {
        self.stop(&[host]).await?;
        self.inject_destructive_faults(|| self.replace_disks(host, Disks::empty()))?;
        self.set_role(host, Role::Intact);
        self.add_member(survivor, host).await?;
        self.check_majority_health().await
    }
}
