//! Copies the data directories of nodes, and puts the copies back.

use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{fs, io};

use anyhow::{Context, bail, ensure};

use super::{Build, Cluster, PAUSE, SERVES_WITHIN, State};

impl Cluster {
    /// Copies the data directory of a running node, as a snapshot of its disk would.
    pub(crate) async fn copy_disk(&mut self, name: &str) -> anyhow::Result<()> {
        let dir = self.node(name)?.own()?.data_dir.clone();
        self.set_paused(name, true)?;
        // The signal takes a moment to stop all threads.
        tokio::time::sleep(PAUSE).await;
        let copied = tokio::task::spawn_blocking(move || copy_dir(&dir, &copy_of(&dir))).await;
        self.set_paused(name, false)?;
        copied?.with_context(|| format!("cannot copy the data of {name}"))
    }

    /// Replaces the data directory of a stopped node with its copy.
    pub(crate) fn restore_disk(&mut self, name: &str) -> anyhow::Result<()> {
        let dir = &self.node(name)?.own()?.data_dir;
        let restored = fs::remove_dir_all(dir).and_then(|()| fs::rename(copy_of(dir), dir));
        restored.with_context(|| format!("cannot restore the data of {name}"))
    }

    /// Starts a stopped founder without its data, and waits until it has exited, as it must while
    /// another member remembers it.
    pub(crate) async fn start_emptied(&mut self, name: &str) -> anyhow::Result<()> {
        let own = self.node(name)?.own()?;
        // Only a founder would get its old ID again. A node that was added later would wait for a
        // leader to admit it.
        if own
            .process
            .program
            .arguments
            .iter()
            .any(|argument| argument == "existing")
        {
            return Ok(());
        }
        fs::remove_dir_all(&own.data_dir)
            .with_context(|| format!("cannot delete the data of {name}"))?;
        own.process.start()?;
        let status = own.process.wait(SERVES_WITHIN).await;
        let status = status
            .with_context(|| format!("{name} keeps running under its ID without its data"))?;
        ensure!(
            status.code().is_some_and(|code| code != 0),
            "{name} did not refuse to start without its data: {status}"
        );
        Ok(())
    }

    /// Waits until all running nodes serve requests, and replaces a stopped one with an empty node.
    pub(crate) async fn replace_once_led(&mut self, name: &str) -> anyhow::Result<()> {
        for other in self.names() {
            if self.node(&other)?.state == State::Up {
                self.until_serving(&other).await?;
            }
        }
        self.remove_node(name).await?;
        self.add_node(Build::First).await.map(drop)
    }

    /// Waits until a node serves linearizable reads. It then has all writes that were acknowledged
    /// before.
    pub(crate) async fn until_serving(&mut self, name: &str) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            self.check_alive()?;
            match self.node(name)?.serves(started.elapsed(), false).await {
                Ok(()) => return Ok(()),
                Err(refusal) if started.elapsed() > SERVES_WITHIN => {
                    bail!("a node serves no requests: {refusal}")
                }
                Err(_) => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    /// Waits until a node reports its status. Returns its term, unless it is the leader.
    pub(crate) async fn term_as_follower(&mut self, name: &str) -> anyhow::Result<Option<u64>> {
        let started = Instant::now();
        loop {
            self.check_alive()?;
            if let Some(status) = self.node(name)?.status().await {
                let leads = status
                    .header
                    .is_some_and(|header| header.member_id == status.leader);
                return Ok((!leads).then_some(status.raft_term));
            }
            ensure!(
                started.elapsed() < SERVES_WITHIN,
                "{name} does not report its status"
            );
            tokio::time::sleep(PAUSE).await;
        }
    }
}

fn copy_of(dir: &Path) -> PathBuf {
    dir.with_extension("copy")
}

fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    fs::set_permissions(to, fs::metadata(from)?.permissions())?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
