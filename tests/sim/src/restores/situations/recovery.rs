//! Recoveries. A real one must fence the members that it gave up, and one for practice must leave
//! production alone.
//!
//! `quorate recover` reads real directories. Here the survivor's backup comes from its API instead,
//! and only the new identity from the code of that command.

use std::fs;

use kv_backup::{Backup, RESTORE_FILE};
use kv_proto::etcdserverpb::{SnapshotRequest, maintenance_client::MaintenanceClient};

use crate::{
    host::Disks,
    net::{CLIENTS, Host},
    restores::{
        Checked, World,
        contents::Write,
        machines::{Role, links_between},
    },
    settings::Outside,
};

const NOT_FENCED: &str = "a replaced member is not fenced";

impl World {
    pub(in crate::restores) async fn play_recovery(&self) -> Checked {
        self.prepare_cluster().await?;
        let mut lost = self.member_hosts();
        self.shuffle(&mut lost);
        let survivor = lost.remove(0);
        let recovered = self.recover(survivor, survivor).await?;

        let is_partition = self.percent(50);
        self.net.cut(&links_between(survivor, &lost));
        if !is_partition {
            self.inject(|| lost.iter().for_each(|host| self.crash(*host)))?;
        }
        self.start_successor(survivor, recovered, &lost).await?;
        let mut histories = Vec::new();
        for host in &lost {
            histories.push((*host, self.contents(*host)?.committed));
        }

        self.net.heal(&links_between(survivor, &lost));
        if is_partition {
            self.count("partitions that heal after a recovery");
            self.until_fenced(&lost).await?;
        } else {
            self.count("lost machines that boot after a recovery");
            self.boot_fenced(&lost).await?;
        }
        self.check_majority().await?;

        self.restart_without_successor(survivor, &lost).await?;
        for (host, history) in histories {
            self.check_data_kept(host, &history)?;
        }
        self.rejoin(survivor, lost[0]).await
    }

    pub(in crate::restores) async fn play_practice_recovery(&self) -> Checked {
        self.prepare_cluster().await?;
        let original = self.below(self.size.get());
        let spare = self.add_machine(Role::Outsider);
        self.start_practice_recovery(original, spare).await?;

        self.pause(0..2_000).await;
        self.restart_members().await?;
        self.check_majority().await
    }

    /// Recovers a copy of a running member on a machine outside the cluster, and waits until it
    /// serves.
    pub(super) async fn start_practice_recovery(&self, original: Host, host: Host) -> Checked {
        let recovered = self.recover(original, host).await?;
        self.inject(|| self.replace_disks(host, recovered))?;
        self.configure_as_copy(host, original);
        self.start(host);
        self.until_outsider_serves(host).await
    }

    /// Puts a backup of the survivor into the data directory of `target`. Returns the disks with
    /// which that machine must start.
    async fn recover(&self, survivor: Host, target: Host) -> Checked<Disks> {
        let hash = Box::pin(self.save_backup(survivor, target)).await;
        let hash = hash.map_err(|error| format!("cannot back up node {survivor}: {error:#}"))?;
        Ok(self.servers[survivor]
            .borrow()
            .machine
            .copy_disks()
            .recovered(hash))
    }

    /// Returns the hash of the backup.
    async fn save_backup(&self, source: Host, target: Host) -> anyhow::Result<String> {
        let mut client = MaintenanceClient::new(self.net.client(CLIENTS + 2, source));
        let mut pieces = client.snapshot(SnapshotRequest {}).await?.into_inner();
        let mut bytes = Vec::new();
        while let Some(piece) = pieces.message().await? {
            bytes.extend_from_slice(&piece.blob);
        }

        let path = Outside::new(self.files.to_path_buf())
            .data_dir(target)?
            .join(RESTORE_FILE);
        fs::write(&path, bytes)?;
        Ok(Backup::hash_of(&path)?.to_string())
    }

    /// Starts the recovered cluster at the survivor's address, and moves the clients to it.
    async fn start_successor(&self, survivor: Host, recovered: Disks, lost: &[Host]) -> Checked {
        lost.iter()
            .for_each(|host| self.set_role(*host, Role::Outsider));
        self.take_down(survivor).await?;
        self.inject(|| self.replace_disks(survivor, recovered))?;
        self.set_role(survivor, Role::Intact);

        self.ledger.borrow_mut().begin_incident(false);
        self.start_members().await?;
        let history = self.contents(survivor)?.all;
        self.ledger.borrow_mut().end_incident(&history);

        self.pause(0..4_000).await;
        if self.percent(50) {
            // The successor must remember whom it has replaced.
            self.take_down(survivor).await?;
            self.start_members().await?;
        }
        Ok(())
    }

    /// Starts replaced members, which must exit without serving.
    async fn boot_fenced(&self, hosts: &[Host]) -> Checked {
        hosts.iter().for_each(|host| self.start(*host));
        self.check_none_serves(hosts, NOT_FENCED).await?;
        self.until_fenced(hosts).await
    }

    async fn until_fenced(&self, hosts: &[Host]) -> Checked {
        for host in hosts {
            let otherwise = format!("{NOT_FENCED}: node {host} keeps running");
            self.until(&otherwise, || self.has_refused(*host)).await?;
        }
        Ok(())
    }

    /// The replaced members are a majority of their cluster, so only what they have stored keeps
    /// them from serving.
    async fn restart_without_successor(&self, survivor: Host, lost: &[Host]) -> Checked {
        self.net.cut(&links_between(survivor, lost));
        self.inject(|| lost.iter().for_each(|host| self.crash(*host)))?;
        self.boot_fenced(lost).await?;
        self.net.heal(&links_between(survivor, lost));
        Ok(())
    }

    fn check_data_kept(&self, host: Host, history: &[Write]) -> Checked {
        let has_left = self.servers[host].borrow().machine.has_left();
        if has_left || !self.contents(host)?.all.starts_with(history) {
            return Err(format!("the replaced node {host} has not kept its data"));
        }
        Ok(())
    }

    /// The fence applies to the old member, so a new one at its address must be able to join.
    async fn rejoin(&self, survivor: Host, host: Host) -> Checked {
        self.stop(&[host]).await?;
        self.inject(|| self.replace_disks(host, Disks::empty()))?;
        self.set_role(host, Role::Intact);
        self.add(survivor, host).await?;
        self.check_majority().await
    }
}
