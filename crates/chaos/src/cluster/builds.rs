//! Upgrade support for a cluster that the run has started: the binaries of both builds, and a
//! standby.

use anyhow::{Context, bail, ensure};
use tokio::process::Command;

use super::{Build, Cluster, Home, Site, this_program};

impl Cluster {
    /// Restarts a node with this program and its existing data, and waits until every node serves
    /// requests.
    pub(crate) async fn upgrade(&mut self, name: &str) -> anyhow::Result<()> {
        self.terminate(name).await?;
        self.node(name)?.own()?.process.program.binary = this_program()?;
        self.start_node(name)?;
        self.serves().await
    }

    /// Starts a second cluster of the first build, which follows this one.
    pub(crate) async fn start_standby(&self) -> anyhow::Result<Cluster> {
        let mut site = self.site()?.for_standby(self.client_urls())?;
        let nodes = site.first_nodes()?;
        let standby = Cluster::of(nodes, Home::Own(Box::new(site))).await;
        standby.context("the standby did not start")
    }

    /// The client URLs of all nodes, as flags take them.
    pub(crate) fn client_urls(&self) -> String {
        let urls: Vec<&str> = self
            .nodes
            .iter()
            .map(|node| node.client_url.as_str())
            .collect();
        urls.join(",")
    }

    /// Runs a command of a build, and returns its standard output.
    pub(crate) async fn quorate(&self, build: Build, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(self.site()?.binary(build)?);
        // Ctrl-C in the terminal must not end the command halfway: the current fault is completed
        // first.
        let output = command.args(arguments).process_group(0).output().await?;
        ensure!(
            output.status.success(),
            "quorate {}: {}",
            arguments.join(" "),
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    fn site(&self) -> anyhow::Result<&Site> {
        match &self.home {
            Home::Own(site) => Ok(site),
            Home::Compose(_) | Home::Demo(_) => bail!("this is only supported for a new cluster"),
        }
    }
}
