//! Adds the balancer and the web apps to a cluster, and gives access to them.

use std::path::Path;

use anyhow::Context;

use super::frontend::{Frontend, Servers};
use super::{Build, Cluster, Home};

impl Cluster {
    /// Finds the balancer and the web apps or, for a temporary cluster, starts them from `build`.
    /// Waits until they serve requests. `out` is the directory of the run.
    pub(crate) async fn include_frontend(
        &mut self,
        build: Build,
        out: &Path,
    ) -> anyhow::Result<()> {
        self.servers = match &self.home {
            Home::Own(site) => Some(Servers::start(
                site.binary(build)?,
                out,
                &self.client_urls(),
            )?),
            Home::Demo(demo) => Some(Servers::of_demo(demo, out)?),
            Home::Compose(project) => Servers::of_compose(project)?,
        };
        if let Some(servers) = &self.servers {
            self.frontend = Frontend::of(servers);
        }
        self.frontend_serves().await
    }

    /// Records why the run uses only the nodes.
    pub(crate) fn omit_frontend(&mut self, reason: &str) {
        self.frontend = Frontend::none(reason);
    }

    /// Where clients and visitors reach the balancer.
    pub(crate) fn frontend(&self) -> Frontend {
        self.frontend.clone()
    }

    /// The URL of the balancer's stats page.
    pub(crate) fn stats_url(&self) -> Option<&str> {
        self.servers.as_ref().map(Servers::stats_url)
    }

    /// The host names of all web apps.
    pub(crate) fn web_app_names(&self) -> Vec<String> {
        self.servers
            .as_ref()
            .map(Servers::web_app_names)
            .unwrap_or_default()
    }

    /// Waits until the balancer, if there is one, is ready and sends requests to every web app.
    pub(crate) async fn frontend_serves(&mut self) -> anyhow::Result<()> {
        match &mut self.servers {
            Some(servers) => servers.until_ready().await,
            None => Ok(()),
        }
    }

    /// The balancer and the web apps, for a fault.
    pub(crate) fn servers(&mut self) -> anyhow::Result<&mut Servers> {
        self.servers.as_mut().context("the cluster has no balancer")
    }
}
