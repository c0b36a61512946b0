//! Copies the data directories of nodes, and puts the copies back.

use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{fs, io};

use anyhow::{Context, bail, ensure};

use super::{Build, Cluster, RETRY_INTERVAL, RunState, SERVING_TIMEOUT};

impl Cluster {
    /// Copies the data directory of a running node, as a snapshot of its disk would.
    pub(crate) async fn copy_data_dir(&mut self, name: &str) -> anyhow::Result<()> {
        // `as_local_mut` fails unless this process has started the node.
        let dir = self.node_mut(name)?.as_local_mut()?.data_dir.clone();
        self.set_paused(name, true)?;
        // The signal takes a moment to stop all threads.
        tokio::time::sleep(RETRY_INTERVAL).await;
        let result = tokio::task::spawn_blocking(move || copy_dir(&dir, &path_of_copy(&dir))).await;
        self.set_paused(name, false)?;
        result?.with_context(|| format!("cannot copy the data of {name}"))
    }

    /// Replaces the data directory of a stopped node with its copy.
    pub(crate) fn restore_data_dir(&mut self, name: &str) -> anyhow::Result<()> {
        let dir = &self.node_mut(name)?.as_local_mut()?.data_dir;
        let result = fs::remove_dir_all(dir).and_then(|()| fs::rename(path_of_copy(dir), dir));
        result.with_context(|| format!("cannot restore the data of {name}"))
    }

    /// Deletes the data of a stopped initial member, and checks that it refuses to start. It must
    /// refuse because the other members know that its ID was used before. Does nothing for a member
    /// that was added later.
    pub(crate) async fn check_start_fails_without_data(
        &mut self,
        name: &str,
    ) -> anyhow::Result<()> {
        let local = self.node_mut(name)?.as_local_mut()?;
        // Only an initial member would get its old ID again. A node that was added later has
        // `--initial-cluster-state existing`, and would wait for a leader to admit it.
        let arguments = &local.process.program.arguments;
        let was_added_later = arguments.iter().any(|argument| argument == "existing");
        if was_added_later {
            return Ok(());
        }

        fs::remove_dir_all(&local.data_dir)
            .with_context(|| format!("cannot delete the data of {name}"))?;
        local.process.start()?;

        let status = local.process.wait(SERVING_TIMEOUT).await;
        let status = status
            .with_context(|| format!("{name} keeps running under its ID without its data"))?;
        ensure!(
            status.code().is_some_and(|code| code != 0),
            "{name} did not refuse to start without its data: {status}"
        );
        Ok(())
    }

    /// Waits until all running nodes serve requests, and replaces a stopped one with an empty node.
    pub(crate) async fn replace_stopped_node(&mut self, name: &str) -> anyhow::Result<()> {
        for other in self.node_names() {
            if self.node_mut(&other)?.state == RunState::Up {
                self.wait_until_node_serves(&other).await?;
            }
        }

        self.remove_node(name).await?;
        // The new node runs the same binary as the initial members.
        self.add_node(Build::Initial).await.map(drop)
    }

    /// Waits until a node serves linearizable reads. It then has all writes that were acknowledged
    /// before.
    pub(crate) async fn wait_until_node_serves(&mut self, name: &str) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            self.check_alive()?;
            // The elapsed time lets `check_serving` switch to a longer timeout for a slow node.
            let serializable = false;
            match self
                .node_mut(name)?
                .check_serving(started.elapsed(), serializable)
                .await
            {
                Ok(()) => return Ok(()),
                Err(error) if started.elapsed() > SERVING_TIMEOUT => {
                    bail!("a node serves no requests: {error}")
                }
                Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Waits until a node reports its status, which needs no quorum.
    pub(crate) async fn wait_until_node_responds(&mut self, name: &str) -> anyhow::Result<()> {
        self.term_unless_leader(name).await.map(drop)
    }

    /// Waits until a node reports its status. Returns its term, unless it is the leader.
    pub(crate) async fn term_unless_leader(&mut self, name: &str) -> anyhow::Result<Option<u64>> {
        let started = Instant::now();
        loop {
            self.check_alive()?;
            if let Some(status) = self.node_mut(name)?.status().await {
                let is_leader = status
                    .header
                    .is_some_and(|header| header.member_id == status.leader);
                return Ok((!is_leader).then_some(status.raft_term));
            }

            ensure!(
                started.elapsed() < SERVING_TIMEOUT,
                "{name} does not report its status"
            );
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

fn path_of_copy(dir: &Path) -> PathBuf {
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
