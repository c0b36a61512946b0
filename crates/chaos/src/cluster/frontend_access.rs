//! Adds the balancer and the web apps to a cluster, and gives access to them.
//!
//! Together they are called the frontend.

use std::path::Path;

use anyhow::Context;

use super::frontend::{FrontendServers, FrontendUrls};
use super::{Build, Cluster, Deployment};

impl Cluster {
    /// Finds the balancer and the web apps or, for a temporary cluster, starts them with the
    /// binary of `build`. Waits until they serve requests. Servers that this process starts write
    /// their logs to `run_dir`.
    ///
    /// `build` selects either the binary of the initial nodes or that of this process.
    pub(crate) async fn include_frontend(
        &mut self,
        build: Build,
        run_dir: &Path,
    ) -> anyhow::Result<()> {
        self.frontend_servers = match &self.deployment {
            Deployment::Temporary(launcher) => Some(FrontendServers::start(
                launcher.binary(build)?,
                run_dir,
                &self.client_urls(),
            )?),
            Deployment::Demo(demo) => Some(FrontendServers::from_demo(demo, run_dir)?),
            Deployment::Compose(project) => FrontendServers::from_compose(project)?,
        };

        if let Some(servers) = &self.frontend_servers {
            self.frontend_urls = FrontendUrls::from_servers(servers);
        }
        self.wait_for_frontend().await
    }

    /// Records why the run uses only the nodes.
    pub(crate) fn omit_frontend(&mut self, reason: &str) {
        self.frontend_urls = FrontendUrls::absent(reason);
    }

    /// The URLs at which the simulated clients and browsers reach the balancer.
    pub(crate) fn frontend(&self) -> FrontendUrls {
        self.frontend_urls.clone()
    }

    /// The URL of the balancer's stats page.
    pub(crate) fn stats_url(&self) -> Option<&str> {
        self.frontend_servers
            .as_ref()
            .map(FrontendServers::stats_url)
    }

    /// The host names of all web apps.
    pub(crate) fn web_app_names(&self) -> Vec<String> {
        self.frontend_servers
            .as_ref()
            .map(FrontendServers::web_app_names)
            .unwrap_or_default()
    }

    /// Waits until the balancer, if there is one, is ready and sends requests to every web app.
    pub(crate) async fn wait_for_frontend(&mut self) -> anyhow::Result<()> {
        match &mut self.frontend_servers {
            Some(servers) => servers.wait_until_ready().await,
            None => Ok(()),
        }
    }

    /// Gives a fault access to the balancer and the web apps. Fails if there is no balancer.
    pub(crate) fn frontend_servers_mut(&mut self) -> anyhow::Result<&mut FrontendServers> {
        self.frontend_servers
            .as_mut()
            .context("the cluster has no balancer")
    }
}
