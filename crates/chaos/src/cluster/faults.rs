//! Faults on single nodes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use kv_process::child::Signal;
use rand::rngs::StdRng;

use super::{
    Body, Build, Cluster, Home, PAUSE, Part, SERVES_WITHIN, STOP_WITHIN, Servers, State, damage,
    own, status_client,
};

impl Cluster {
    /// Kills a node with SIGKILL.
    pub(crate) async fn kill(&mut self, name: &str) -> anyhow::Result<()> {
        let node = self.node(name)?;
        node.state = State::Down;
        match &mut node.body {
            Body::Process(own) => own.process.kill().await.context("cannot kill a node"),
            Body::Container(container) => container.kill(),
            Body::Demo(child) => child.kill(STOP_WITHIN).await,
        }
    }

    /// Stops a node with SIGTERM, and waits until it has stopped.
    pub(crate) async fn terminate(&mut self, name: &str) -> anyhow::Result<()> {
        let node = self.node(name)?;
        node.state = State::Down;
        let stopped = match &mut node.body {
            Body::Process(own) => match own.process.terminate(STOP_WITHIN).await {
                Ok(status) if status.success() => Ok(()),
                Ok(status) => Err(anyhow!("it exited with {status} after SIGTERM")),
                Err(error) => Err(error.into()),
            },
            Body::Container(container) => container.terminate(STOP_WITHIN.as_secs()),
            Body::Demo(child) => child.terminate(STOP_WITHIN).await,
        };
        stopped.with_context(|| format!("cannot stop {name}"))
    }

    /// Starts a node that is down.
    pub(crate) fn start_node(&mut self, name: &str) -> anyhow::Result<()> {
        let node = self.node(name)?;
        node.state = State::Up;
        match &mut node.body {
            Body::Process(own) if own.process.running.is_some() => Ok(()),
            Body::Process(own) => Ok(own.process.start()?),
            Body::Container(container) => {
                container.start()?;
                self.moved(name)
            }
            // The demo restarts its nodes itself.
            Body::Demo(_) => Ok(()),
        }
    }

    /// Stops a node with SIGSTOP, or continues it with SIGCONT.
    pub(crate) fn set_paused(&mut self, name: &str, paused: bool) -> anyhow::Result<()> {
        let node = self.node(name)?;
        node.state = if paused { State::Paused } else { State::Up };
        match &mut node.body {
            Body::Process(own) => {
                let running = own.process.running.as_ref().context("it is not running")?;
                let signal = if paused { Signal::STOP } else { Signal::CONT };
                running.signal(signal).context("cannot signal a node")
            }
            Body::Container(container) => container.set_paused(paused),
            Body::Demo(child) => child.set_paused(paused),
        }
    }

    /// Disconnects a container from its networks until [`Cluster::reconnect`].
    pub(crate) fn disconnect(&mut self, name: &str) -> anyhow::Result<()> {
        match &mut self.node(name)?.body {
            Body::Container(container) => container.disconnect(),
            Body::Process(_) | Body::Demo(_) => {
                bail!("only containers can be disconnected")
            }
        }
    }

    /// Reconnects a container to its networks.
    pub(crate) fn reconnect(&mut self, name: &str) -> anyhow::Result<()> {
        if let Body::Container(container) = &mut self.node(name)?.body
            && container.reconnect()?
        {
            self.moved(name)?;
        }
        Ok(())
    }

    /// Updates the address of a container, which can change.
    fn moved(&mut self, name: &str) -> anyhow::Result<()> {
        let node = self.node(name)?;
        if let Body::Container(container) = &node.body {
            node.client_url = container.client_url()?;
            node.client = status_client(&node.client_url)?;
        }
        self.publish();
        Ok(())
    }

    /// Undoes the effects of an interrupted fault on networks, disks, clocks and processes.
    pub(crate) fn undo_all(&mut self) -> anyhow::Result<()> {
        if let Home::Own(site) = &self.home {
            site.drop_only(&BTreeSet::new(), 0)?;
        }
        for name in self.names() {
            self.reconnect(&name)?;
            let node = self.node(&name)?;
            if let Body::Process(own) = &node.body {
                own.disk
                    .as_ref()
                    .map_or(Ok(()), |disk| disk.set_full(false))?;
                own.clock
                    .as_ref()
                    .map_or(Ok(()), |clock| clock.set_offset(0))?;
            }
            match node.state {
                State::Up => {}
                State::Paused => self.set_paused(&name, false)?,
                State::Down => self.start_node(&name)?,
            }
        }
        self.servers.as_mut().map_or(Ok(()), Servers::resume)
    }

    /// From now on drops these packets, each from the first node to the second, and `loss_percent`
    /// of all others.
    pub(crate) fn drop_packets(
        &self,
        silences: &[(String, String)],
        loss_percent: u8,
    ) -> anyhow::Result<()> {
        let Home::Own(site) = &self.home else {
            bail!("dropping packets is only supported for a new cluster");
        };
        let number = |name: &str| {
            let node = self.nodes.iter().find(|node| node.name == name);
            node.and_then(own::number)
                .with_context(|| format!("there is no node {name}"))
        };
        let silences = silences
            .iter()
            .map(|(from, to)| Ok((number(from)?, number(to)?)));
        site.drop_only(&silences.collect::<anyhow::Result<_>>()?, loss_percent)
    }

    /// Sets the offset of a node's wall clock in seconds.
    pub(crate) fn set_clock(&mut self, name: &str, offset_s: i64) -> anyhow::Result<()> {
        let clock = self.node(name)?.own()?.clock.as_ref();
        clock
            .context("the node has no clock of its own")?
            .set_offset(offset_s)
    }

    /// Blocks all disk writes of a node for `time`.
    pub(crate) async fn freeze_disk(&mut self, name: &str, time: Duration) -> anyhow::Result<()> {
        let disk = self.node(name)?.own()?.disk.as_ref();
        disk.context("the node has no disk of its own")?
            .freeze(time)
            .await
    }

    /// Fills up a node's disk, or frees the space again.
    pub(crate) fn set_disk_full(&mut self, name: &str, full: bool) -> anyhow::Result<()> {
        let disk = self.node(name)?.own()?.disk.as_ref();
        disk.context("the node has no disk of its own")?
            .set_full(full)
    }

    /// Flips bits in the files of a stopped node. Returns their positions as text.
    pub(crate) fn damage(
        &mut self,
        name: &str,
        part: Part,
        bits: u32,
        rng: &mut StdRng,
    ) -> anyhow::Result<String> {
        let node = self.node(name)?;
        assert!(
            node.state == State::Down,
            "the node must be stopped before its files are damaged"
        );
        let own = node.own()?;
        let flipped = (0..bits).map(|_| damage::flip(&own.data_dir, part, rng));
        Ok(flipped.collect::<anyhow::Result<Vec<_>>>()?.join(", "))
    }

    /// Starts a node with damaged files. If it rejects them, it is replaced by an empty node.
    /// Otherwise it must serve requests and have the same data as the others. Returns what happened
    /// as text.
    pub(crate) async fn start_damaged(&mut self, name: &str) -> anyhow::Result<String> {
        self.start_node(name)?;
        let started = Instant::now();
        loop {
            let node = self.node(name)?;
            if let Some(status) = node.own()?.process.exit_status()? {
                ensure!(
                    status.code().is_some(),
                    "it was killed by a signal instead of rejecting its damaged files: {status}"
                );
                node.state = State::Down;
                self.remove_node(name).await?;
                self.add_node(Build::First).await?;
                return Ok("it rejected its files and was replaced by an empty node".to_owned());
            }
            match node.serves(started.elapsed(), false).await {
                Ok(()) => break,
                Err(refusal) if started.elapsed() > SERVES_WITHIN => {
                    bail!("it neither rejected its files nor served requests: {refusal}")
                }
                Err(_) => tokio::time::sleep(PAUSE).await,
            }
        }
        self.holds_the_same(name).await?;
        Ok("it serves requests and has the same data as the others".to_owned())
    }

    /// Checks that all nodes have the same data at a revision of this node, with retries if a node
    /// does not respond.
    async fn holds_the_same(&self, name: &str) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            match self.hashes_at_revision_of(name).await {
                Ok((revision, hashes)) => {
                    let same = hashes.windows(2).all(|pair| pair[0].1 == pair[1].1);
                    ensure!(
                        same,
                        "after the files of {name} were damaged, the nodes differ at revision {revision}: {hashes:x?}"
                    );
                    return Ok(());
                }
                Err(error) if started.elapsed() > SERVES_WITHIN => return Err(error),
                Err(_) => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    /// The latest revision of a node, and the hashes of all nodes at that revision.
    async fn hashes_at_revision_of(&self, name: &str) -> anyhow::Result<(i64, Vec<(&str, u32)>)> {
        let node = self.nodes.iter().find(|node| node.name == name);
        let status = node.context("no such node")?.status().await;
        let header = status.context("cannot get its status")?.header;
        let revision = header.context("a response without a header")?.revision;
        let mut hashes = Vec::new();
        for node in &self.nodes {
            let answer = node.hash_kv(revision).await;
            hashes.push((node.name.as_str(), answer?.hash));
        }
        Ok((revision, hashes))
    }
}
