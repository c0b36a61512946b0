//! Upgrade support for a cluster that the run has started: moves nodes between the initial build
//! and this one, runs commands of either build, and starts a standby.

use anyhow::{Context, bail, ensure};
use tokio::process::Command;

use super::{Build, Cluster, Deployment, NodeLauncher};

impl Cluster {
    /// Restarts a node with the currently running binary and its existing data, and waits until
    /// every node serves requests.
    pub(crate) async fn upgrade(&mut self, name: &str) -> anyhow::Result<()> {
        self.replace_program(name, Build::Current).await
    }

    /// Like [`Cluster::upgrade`], with either build.
    pub(crate) async fn replace_program(&mut self, name: &str, build: Build) -> anyhow::Result<()> {
        let binary = self.node_launcher()?.binary(build)?;
        self.terminate(name).await?;
        self.node_mut(name)?.as_local_mut()?.process.program.binary = binary;
        self.start_node(name)?;
        self.wait_until_serving().await
    }

    /// Starts a standby of this cluster, with the build that the initial nodes started with.
    pub(crate) async fn start_standby(&self) -> anyhow::Result<Cluster> {
        let mut launcher = self.node_launcher()?.for_standby(self.client_urls())?;
        let nodes = launcher.start_initial_nodes()?;
        let standby = Cluster::from_nodes(nodes, Deployment::Temporary(Box::new(launcher))).await;
        standby.context("the standby did not start")
    }

    /// The client URLs of all nodes, separated by commas.
    pub(crate) fn client_urls(&self) -> String {
        let urls: Vec<&str> = self
            .nodes
            .iter()
            .map(|node| node.client_url.as_str())
            .collect();
        urls.join(",")
    }

    /// Runs a command of a build, and returns its standard output.
    pub(crate) async fn run_quorate(
        &self,
        build: Build,
        arguments: &[&str],
    ) -> anyhow::Result<String> {
        let mut command = Command::new(self.node_launcher()?.binary(build)?);
        // A new process group (0) does not get Ctrl-C from the terminal. An interrupted run still
        // has to complete the current fault.
        let output = command.args(arguments).process_group(0).output().await?;

        ensure!(
            output.status.success(),
            "quorate {}: {}",
            arguments.join(" "),
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    fn node_launcher(&self) -> anyhow::Result<&NodeLauncher> {
        match &self.deployment {
            Deployment::Temporary(launcher) => Ok(launcher),
            Deployment::Compose(_) | Deployment::Demo(_) => {
                bail!("this is only supported for a new cluster")
            }
        }
    }
}
