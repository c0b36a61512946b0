//! Adds the balancer and the web apps to a cluster, and gives access to them.
//!
//! Together they are the frontend. `Frontend` has the addresses for clients, and `FrontendServers`
//! controls the servers themselves.

use std::path::Path;

use anyhow::Context;

use super::frontend::{Frontend, FrontendServers};
use super::{Build, Cluster, Deployment};

impl Cluster {
    /// Finds the balancer and the web apps or, for a temporary cluster, starts them from `build`.
    /// Waits until they serve requests. `run_dir` is the directory of the run.
    pub(crate) async fn include_frontend(
        &mut self,
        build: Build,
        run_dir: &Path,
    ) -> anyhow::Result<()> {
        self.servers = match &self.deployment {
            Deployment::Temporary(launcher) => Some(FrontendServers::start(
                launcher.binary(build)?,
                run_dir,
                &self.client_urls(),
            )?),
            Deployment::Demo(demo) => Some(FrontendServers::from_demo(demo, run_dir)?),
            Deployment::Compose(project) => FrontendServers::from_compose(project)?,
        };

        if let Some(servers) = &self.servers {
            self.frontend = Frontend::from_servers(servers);
        }
        self.wait_for_frontend().await
    }

    /// Records why the run uses only the nodes.
    pub(crate) fn omit_frontend(&mut self, reason: &str) {
        self.frontend = Frontend::absent(reason);
    }

    /// Where clients and visitors reach the balancer.
    pub(crate) fn frontend(&self) -> Frontend {
        self.frontend.clone()
    }

    /// The URL of the balancer's stats page.
    pub(crate) fn stats_url(&self) -> Option<&str> {
        self.servers.as_ref().map(FrontendServers::stats_url)
    }

    /// The host names of all web apps.
    pub(crate) fn web_app_names(&self) -> Vec<String> {
        self.servers
            .as_ref()
            .map(FrontendServers::web_app_names)
            .unwrap_or_default()
    }

    /// Waits until the balancer, if there is one, is ready and sends requests to every web app.
    pub(crate) async fn wait_for_frontend(&mut self) -> anyhow::Result<()> {
        match &mut self.servers {
            Some(servers) => servers.wait_until_ready().await,
            None => Ok(()),
        }
    }

    /// The balancer and the web apps, for a fault.
    pub(crate) fn servers(&mut self) -> anyhow::Result<&mut FrontendServers> {
        self.servers.as_mut().context("the cluster has no balancer")
    }
}
