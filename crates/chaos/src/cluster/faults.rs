//! Faults on single nodes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use kv_process::child::Signal;
use rand::rngs::StdRng;

use super::network::CutLink;
use super::{
    Build, Cluster, DataPart, Deployment, FrontendServers, NodeRuntime, RETRY_INTERVAL, RunState,
    SERVING_TIMEOUT, STOP_TIMEOUT, corruption, status_client, temporary,
};

impl Cluster {
    /// Kills a node with SIGKILL.
    pub(crate) async fn kill(&mut self, name: &str) -> anyhow::Result<()> {
        let node = self.node_mut(name)?;
        node.state = RunState::Down;

        match &mut node.runtime {
            NodeRuntime::Process(local) => local.process.kill().await.context("cannot kill a node"),
            NodeRuntime::Container(container) => container.kill(),
            NodeRuntime::Demo(child) => child.kill(STOP_TIMEOUT).await,
        }
    }

    /// Stops a node with SIGTERM, and waits until it has stopped.
    pub(crate) async fn terminate(&mut self, name: &str) -> anyhow::Result<()> {
        let node = self.node_mut(name)?;
        node.state = RunState::Down;

        let stopped = match &mut node.runtime {
            NodeRuntime::Process(local) => match local.process.terminate(STOP_TIMEOUT).await {
                Ok(status) if status.success() => Ok(()),
                Ok(status) => Err(anyhow!("it exited with {status} after SIGTERM")),
                Err(error) => Err(error.into()),
            },
            NodeRuntime::Container(container) => container.terminate(STOP_TIMEOUT.as_secs()),
            NodeRuntime::Demo(child) => child.terminate(STOP_TIMEOUT).await,
        };
        stopped.with_context(|| format!("cannot stop {name}"))
    }

    /// Starts a node that is down.
    pub(crate) fn start_node(&mut self, name: &str) -> anyhow::Result<()> {
        let node = self.node_mut(name)?;
        node.state = RunState::Up;

        match &mut node.runtime {
            NodeRuntime::Process(local) if local.process.running.is_some() => Ok(()),
            NodeRuntime::Process(local) => Ok(local.process.start()?),
            NodeRuntime::Container(container) => {
                container.start()?;
                self.refresh_address(name)
            }
            // The demo restarts its nodes itself.
            NodeRuntime::Demo(_) => Ok(()),
        }
    }

    /// Stops a node with SIGSTOP, or continues it with SIGCONT.
    pub(crate) fn set_paused(&mut self, name: &str, paused: bool) -> anyhow::Result<()> {
        let node = self.node_mut(name)?;
        node.state = if paused {
            RunState::Paused
        } else {
            RunState::Up
        };

        match &mut node.runtime {
            NodeRuntime::Process(local) => {
                let running = local
                    .process
                    .running
                    .as_ref()
                    .context("it is not running")?;
                let signal = if paused { Signal::STOP } else { Signal::CONT };
                running.signal(signal).context("cannot signal a node")
            }
            NodeRuntime::Container(container) => container.set_paused(paused),
            NodeRuntime::Demo(child) => child.set_paused(paused),
        }
    }

    /// Disconnects a container from its networks until [`Cluster::reconnect`].
    pub(crate) fn disconnect(&mut self, name: &str) -> anyhow::Result<()> {
        match &mut self.node_mut(name)?.runtime {
            NodeRuntime::Container(container) => container.disconnect(),
            NodeRuntime::Process(_) | NodeRuntime::Demo(_) => {
                bail!("only containers can be disconnected")
            }
        }
    }

    /// Reconnects a container to its networks.
    pub(crate) fn reconnect(&mut self, name: &str) -> anyhow::Result<()> {
        let NodeRuntime::Container(container) = &mut self.node_mut(name)?.runtime else {
            return Ok(());
        };
        let was_disconnected = container.reconnect()?;
        if was_disconnected {
            self.refresh_address(name)?;
        }
        Ok(())
    }

    /// Looks up a container's address, which can change when it starts or reconnects, and passes it
    /// on to the workload's clients.
    fn refresh_address(&mut self, name: &str) -> anyhow::Result<()> {
        let node = self.node_mut(name)?;
        if let NodeRuntime::Container(container) = &node.runtime {
            node.client_url = container.client_url()?;
            node.client = status_client(&node.client_url)?;
        }
        self.publish_endpoints();
        Ok(())
    }

    /// Undoes the effects of an interrupted fault on networks, disks, clocks and processes.
    pub(crate) fn undo_all_faults(&mut self) -> anyhow::Result<()> {
        // Only a temporary cluster, which this process starts for one run, has a packet filter.
        if let Deployment::Temporary(launcher) = &self.deployment {
            let cut_links = BTreeSet::new();
            let loss_percent = 0;
            launcher.set_drop_rules(&cut_links, loss_percent)?;
        }

        for name in self.node_names() {
            self.reconnect(&name)?;
            let node = self.node_mut(&name)?;
            if let NodeRuntime::Process(local) = &node.runtime {
                if let Some(disk) = &local.disk {
                    disk.set_full(false)?;
                }
                if let Some(clock) = &local.clock {
                    clock.set_offset(0)?;
                }
            }

            match node.state {
                RunState::Up => {}
                RunState::Paused => self.set_paused(&name, false)?,
                RunState::Down => self.start_node(&name)?,
            }
        }

        self.frontend_servers
            .as_mut()
            .map_or(Ok(()), FrontendServers::ensure_all_running)
    }

    /// Replaces the packet filter. It drops all packets on `cut_links`, which are pairs of sender
    /// and receiver names, and `loss_percent` of the packets on other links.
    pub(crate) fn drop_packets(
        &self,
        cut_links: &[(String, String)],
        loss_percent: u8,
    ) -> anyhow::Result<()> {
        let Deployment::Temporary(launcher) = &self.deployment else {
            bail!("dropping packets is only supported for a new cluster");
        };

        // The packet filter identifies nodes by the number that determines their address.
        let number_by_name = |name: &str| {
            let node = self.nodes.iter().find(|node| node.name == name);
            node.and_then(temporary::node_number)
                .with_context(|| format!("there is no node {name}"))
        };
        let cut_links = cut_links.iter().map(|(sender, receiver)| {
            Ok(CutLink {
                sender: number_by_name(sender)?,
                receiver: number_by_name(receiver)?,
            })
        });
        launcher.set_drop_rules(&cut_links.collect::<anyhow::Result<_>>()?, loss_percent)
    }

    /// Sets the offset of a node's wall clock in seconds.
    pub(crate) fn set_clock_offset(&mut self, name: &str, offset_s: i64) -> anyhow::Result<()> {
        let clock = self.node_mut(name)?.as_local_mut()?.clock.as_ref();
        clock
            .context("the node has no clock of its own")?
            .set_offset(offset_s)
    }

    /// Blocks all disk writes of a node for `duration`.
    pub(crate) async fn freeze_disk(
        &mut self,
        name: &str,
        duration: Duration,
    ) -> anyhow::Result<()> {
        let disk = self.node_mut(name)?.as_local_mut()?.disk.as_ref();
        disk.context("the node has no disk of its own")?
            .freeze(duration)
            .await
    }

    /// Fills up a node's disk, or frees the space again.
    pub(crate) fn set_disk_full(&mut self, name: &str, full: bool) -> anyhow::Result<()> {
        let disk = self.node_mut(name)?.as_local_mut()?.disk.as_ref();
        disk.context("the node has no disk of its own")?
            .set_full(full)
    }

    /// Flips random bits in the log or the store of a stopped node, as `part` selects. Returns
    /// their positions as text.
    pub(crate) fn corrupt_files(
        &mut self,
        name: &str,
        part: DataPart,
        bit_count: u32,
        rng: &mut StdRng,
    ) -> anyhow::Result<String> {
        let node = self.node_mut(name)?;
        assert!(
            node.state == RunState::Down,
            "the node must be stopped before its files are damaged"
        );

        let local = node.as_local_mut()?;
        let flipped =
            (0..bit_count).map(|_| corruption::flip_random_bit(&local.data_dir, part, rng));
        Ok(flipped.collect::<anyhow::Result<Vec<_>>>()?.join(", "))
    }

    /// Starts a node with damaged files. If it rejects them, it is replaced by an empty node.
    /// Otherwise it must serve requests and have the same data as the others. Returns what happened
    /// as text.
    pub(crate) async fn start_corrupted_node(&mut self, name: &str) -> anyhow::Result<String> {
        self.start_node(name)?;

        let started = Instant::now();
        loop {
            let node = self.node_mut(name)?;
            if let Some(status) = node.as_local_mut()?.process.exit_status()? {
                ensure!(
                    status.code().is_some(),
                    "it was killed by a signal instead of rejecting its damaged files: {status}"
                );
                node.state = RunState::Down;
                self.remove_node(name).await?;
                // The new node runs the same binary as the initial members.
                self.add_node(Build::Initial).await?;
                return Ok("it rejected its files and was replaced by an empty node".to_owned());
            }

            let serializable = false;
            match node.check_serving(started.elapsed(), serializable).await {
                Ok(()) => break,
                Err(error) if started.elapsed() > SERVING_TIMEOUT => {
                    bail!("it neither rejected its files nor served requests: {error}")
                }
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }

        self.check_same_data(name).await?;
        Ok("it serves requests and has the same data as the others".to_owned())
    }

    /// Checks that all nodes have the same data at the latest revision of the node `name`. Retries
    /// if a node does not respond.
    async fn check_same_data(&self, name: &str) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            match self.hashes_at_node_revision(name).await {
                Ok((revision, hashes)) => {
                    let distinct_hashes: BTreeSet<u32> =
                        hashes.iter().map(|&(_node, hash)| hash).collect();
                    let all_equal = distinct_hashes.len() <= 1;
                    ensure!(
                        all_equal,
                        "after the files of {name} were damaged, the nodes differ at revision {revision}: {hashes:x?}"
                    );
                    return Ok(());
                }
                Err(error) if started.elapsed() > SERVING_TIMEOUT => return Err(error),
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// The latest revision of the node `name`, and each node's name and hash at that revision.
    async fn hashes_at_node_revision(&self, name: &str) -> anyhow::Result<(i64, Vec<(&str, u32)>)> {
        let node = self.nodes.iter().find(|node| node.name == name);
        let status = node.context("no such node")?.status().await;
        let header = status.context("cannot get its status")?.header;
        let revision = header.context("a response without a header")?.revision;

        let mut hashes = Vec::new();
        for node in &self.nodes {
            let response = node.hash_kv(revision).await;
            hashes.push((node.name.as_str(), response?.hash));
        }
        Ok((revision, hashes))
    }
}
