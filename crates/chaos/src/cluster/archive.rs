//! Archives a cluster that the run has started, and simulates the loss of all its nodes.

use std::time::Instant;

use anyhow::{Context, bail, ensure};
use futures::future::try_join_all;
use tokio::process::Command;

use super::{Cluster, Home, PAUSE, SERVES_WITHIN, State, own::ARCHIVE, this_program};
use crate::minio::Minio;

impl Cluster {
    /// The server of the archive.
    pub(crate) fn archive(&self) -> anyhow::Result<&Minio> {
        match &self.home {
            Home::Own(site) => site.archive(),
            Home::Compose(_) | Home::Demo(_) => None,
        }
        .context("the cluster has no archive")
    }

    /// Waits until the leader says that the archive can be restored and has caught up.
    pub(crate) async fn archive_is_healthy(&self) -> anyhow::Result<()> {
        let client = self.client()?;
        let started = Instant::now();
        loop {
            let report = client
                .cluster_with_copies()
                .await
                .map(|(_, copies)| copies.archive);
            match report {
                Ok(Some(archive))
                    if archive.backup_unix_ms.is_some()
                        && archive.error.is_none()
                        && archive.lag_ms < 500 =>
                {
                    return Ok(());
                }
                report if started.elapsed() > SERVES_WITHIN => {
                    bail!("the archive does not catch up: {report:?}")
                }
                _ => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    /// Kills all nodes at once, and deletes their data.
    pub(crate) async fn destroy(&mut self) -> anyhow::Result<()> {
        try_join_all(self.nodes.iter_mut().map(|node| async move {
            node.state = State::Down;
            let own = node.own()?;
            own.process.kill().await?;
            anyhow::Ok(std::fs::remove_dir_all(&own.data_dir)?)
        }))
        .await
        .map(drop)
    }

    /// Restores every node from the archive as an operator would, and starts it. Returns the
    /// restored revision.
    pub(crate) async fn restore(&mut self) -> anyhow::Result<u64> {
        let url = self.archive()?.url(ARCHIVE);
        let variables = self.archive()?.variables();
        let quorate = async |arguments: &[&str]| {
            let output = Command::new(this_program()?)
                .args(arguments)
                .envs(variables.clone())
                .output()
                .await?;
            ensure!(
                output.status.success(),
                "{}: {}",
                arguments.join(" "),
                String::from_utf8_lossy(&output.stderr)
            );
            Ok(output.stdout)
        };
        let listed: serde_json::Value =
            serde_json::from_slice(&quorate(&["archive", "list", &url, "-w", "json"]).await?)?;
        let spans = listed["timelines"][0]["spans"]
            .as_array()
            .map(Vec::as_slice);
        let (Some([span]), true) = (spans, listed["timelines"][1].is_null()) else {
            bail!("the archive has a gap, or several timelines: {listed}");
        };
        let revision = span["last"]["revision"]
            .as_u64()
            .context("the archive lists no revision")?;
        // An upload may still have been on its way, so that the newest point would not be the same
        // for all.
        let to = revision.to_string();
        for node in &mut self.nodes {
            let dir = node.own()?.data_dir.display().to_string();
            quorate(&["snapshot", "restore", &url, "--to", &to, "--data-dir", &dir]).await?;
        }
        for name in self.names() {
            self.start_node(&name)?;
        }
        self.serves().await.map(|()| revision)
    }
}
