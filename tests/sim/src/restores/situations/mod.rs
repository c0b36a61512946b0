//! Situations in which a second cluster or a false fork could arise. This file has the steps that
//! they share.
//!
//! A false fork is one that is reported although there is none. `World` is the state of the
//! simulated run. Its supervisor restarts each node that exits although it should run.

mod empty_founder;
mod missed_terms;
mod moved_cluster;
mod recovery;
mod second_process;

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::{CheckResult, POLL_INTERVAL, STEP_TIMEOUT, World, machines::Role};
use crate::net::{Host, Net};

/// How long a node is watched for something that it must not do. It covers an election, and a
/// restart by the supervisor.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(3);
/// Pause between two checks that must not miss a brief state, such as a node that serves although
/// it must not.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl World {
    /// Creates a cluster with some history, in which all members serve.
    async fn prepare_cluster(&self) -> CheckResult {
        self.bootstrap().await?;
        self.grow_cluster().await?;
        let steps = self.random_below(6);
        self.run_random_events(steps).await?;
        self.start_members().await
    }

    /// Starts the members that are down, and waits until all serve.
    async fn start_members(&self) -> CheckResult {
        for host in self.member_hosts() {
            if !self.should_run(host) {
                self.start(host);
            }
        }
        self.check_majority_serves().await
    }

    /// Shuts a node down, kills it, or cuts its power.
    async fn stop_or_crash(&self, host: Host) -> CheckResult {
        if self.chance_percent(50) {
            self.stop(&[host]).await
        } else {
            // Data that is lost within `inject_destructive_faults` is not blamed on the nodes.
            self.inject_destructive_faults(|| self.crash(host))
        }
    }

    /// Restarts the members one by one, or sometimes all at once.
    async fn restart_members(&self) -> CheckResult {
        let mut hosts = self.member_hosts();
        self.shuffle(&mut hosts);

        let group_size = if self.chance_percent(25) {
            hosts.len()
        } else {
            1
        };
        for group in hosts.chunks(group_size) {
            self.stop(group).await?;
            self.start_members().await?;
        }
        Ok(())
    }

    /// Puts the next spare machine into use, and returns its host.
    fn add_machine(&self, role: Role) -> Host {
        let host = self.host_count.get();
        self.host_count.set(host + 1);
        self.set_role(host, role);
        host
    }

    fn set_flags(&self, host: Host, flags: String) {
        self.servers[host].borrow_mut().flags = Some(flags);
    }

    /// Gives a machine the name of a member, and flags that list either the whole cluster or only
    /// that machine.
    fn configure_as_copy(&self, host: Host, original: Host) {
        let peer_flags = if self.chance_percent(50) {
            // The flags of a member that joins the existing cluster.
            let is_founder = false;
            self.setup.flags(is_founder)
        } else {
            format!("--initial-cluster=n{original}={}", Net::peer_url(host))
        };
        self.set_flags(host, format!("--name=n{original} {peer_flags}"));
    }

    /// Waits until a node outside the cluster answers reads.
    async fn wait_until_outsider_serves(&self, host: Host) -> CheckResult {
        let started_at = Instant::now();
        while self.try_read(host).await.is_none() {
            if started_at.elapsed() > STEP_TIMEOUT {
                return Err(format!(
                    "the separate cluster on node {host} does not serve"
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Fails with `violation` if one of these nodes answers a read during the
    /// [`OBSERVATION_PERIOD`].
    pub(super) async fn check_none_serves(&self, hosts: &[Host], violation: &str) -> CheckResult {
        let started_at = Instant::now();
        while started_at.elapsed() < OBSERVATION_PERIOD {
            let responses = join_all(hosts.iter().map(|host| self.try_read(*host))).await;
            if let Some(index) = responses.iter().position(Option::is_some) {
                return Err(format!("{violation}: node {} answers a read", hosts[index]));
            }
            sleep(FAST_POLL_INTERVAL).await;
        }
        Ok(())
    }
}
