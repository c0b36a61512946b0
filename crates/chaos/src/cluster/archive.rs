//! Archives a cluster that the run has started, and simulates the loss of all its nodes.

use std::time::Instant;

use anyhow::{Context, bail, ensure};
use futures::future::try_join_all;
use tokio::process::Command;

use super::{
    Cluster, Deployment, RETRY_INTERVAL, RunState, SERVING_TIMEOUT, current_binary,
    temporary::ARCHIVE_NAME,
};
use crate::minio::Minio;

/// An archive that lags by less than this has caught up.
const HEALTHY_LAG_MS: u64 = 500;

impl Cluster {
    /// The MinIO server that stores the archive.
    pub(crate) fn archive(&self) -> anyhow::Result<&Minio> {
        match &self.deployment {
            Deployment::Temporary(launcher) => launcher.archive(),
            Deployment::Compose(_) | Deployment::Demo(_) => None,
        }
        .context("the cluster has no archive")
    }

    /// Waits until the leader says that the archive can be restored and has caught up.
    pub(crate) async fn wait_for_healthy_archive(&self) -> anyhow::Result<()> {
        let client = self.client()?;
        let started = Instant::now();

        loop {
            // `copies` is the status of the archive and of standby replication.
            let report = client
                .cluster_with_copies()
                .await
                .map(|(_, copies)| copies.archive);
            match report {
                Ok(Some(archive))
                    if archive.backup_unix_ms.is_some()
                        && archive.error.is_none()
                        && archive.lag_ms < HEALTHY_LAG_MS =>
                {
                    return Ok(());
                }
                report if started.elapsed() > SERVING_TIMEOUT => {
                    bail!("the archive does not catch up: {report:?}")
                }
                _ => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Kills all nodes at once, and deletes their data.
    pub(crate) async fn destroy(&mut self) -> anyhow::Result<()> {
        try_join_all(self.nodes.iter_mut().map(|node| async move {
            node.state = RunState::Down;
            let local = node.as_local_mut()?;
            local.process.kill().await?;
            anyhow::Ok(std::fs::remove_dir_all(&local.data_dir)?)
        }))
        .await
        .map(drop)
    }

    /// Restores every node from the archive as an operator would, and starts it. Returns the
    /// restored revision.
    pub(crate) async fn restore(&mut self) -> anyhow::Result<u64> {
        let url = self.archive()?.url(ARCHIVE_NAME);
        let env_vars = self.archive()?.variables();
        let run_quorate = async |arguments: &[&str]| {
            let output = Command::new(current_binary()?)
                .args(arguments)
                .envs(env_vars.clone())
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

        let listing: serde_json::Value =
            serde_json::from_slice(&run_quorate(&["archive", "list", &url, "-w", "json"]).await?)?;
        let spans = listing["timelines"][0]["spans"]
            .as_array()
            .map(Vec::as_slice);
        let has_one_timeline = listing["timelines"][1].is_null();
        let Some([span]) = spans.filter(|_| has_one_timeline) else {
            bail!("the archive has a gap, or several timelines: {listing}");
        };
        let revision = span["last"]["revision"]
            .as_u64()
            .context("the archive lists no revision")?;

        // All nodes restore this explicit revision. An upload may still be on its way, so the
        // newest point could differ between them.
        let target = revision.to_string();
        for node in &mut self.nodes {
            let dir = node.as_local_mut()?.data_dir.display().to_string();
            run_quorate(&[
                "snapshot",
                "restore",
                &url,
                "--to",
                &target,
                // The checker compares the restored revision with the recorded history.
                "--skip-revisions=false",
                "--data-dir",
                &dir,
            ])
            .await?;
        }

        for name in self.node_names() {
            self.start_node(&name)?;
        }
        self.wait_until_serving().await.map(|()| revision)
    }
}
