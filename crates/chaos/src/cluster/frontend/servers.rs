//! The balancer and the web apps of a cluster, and whether they serve requests.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::launcher::{BalancerUrls, ServerLauncher};
use super::probe::HttpProbe;
use super::server::{Server, ServerRuntime, WebApp};
use crate::cluster::compose::ComposeProject;

/// How long to wait for the servers to become ready, or for the balancer to notice a change.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How an additional web app is started.
pub(super) enum ScalingMethod {
    /// As a child of this process, on this port.
    Process(ServerLauncher, u16),
    /// As another replica of its service.
    Compose(ComposeProject),
}

/// A balancer and the web apps behind it, of which there may be none.
pub(crate) struct FrontendServers {
    pub(super) balancer: Server,
    pub(super) urls: BalancerUrls,
    /// The web apps that were running when the run began.
    pub(super) web_apps: Vec<WebApp>,
    /// The web app that the current fault has added.
    pub(super) added_web_app: Option<WebApp>,
    pub(super) scaling: ScalingMethod,
    probe: HttpProbe,
}

impl FrontendServers {
    pub(super) fn new(
        balancer: Server,
        urls: BalancerUrls,
        web_apps: Vec<WebApp>,
        scaling: ScalingMethod,
    ) -> anyhow::Result<FrontendServers> {
        Ok(FrontendServers {
            balancer,
            urls,
            web_apps,
            added_web_app: None,
            scaling,
            probe: HttpProbe::new()?,
        })
    }

    pub(crate) fn web_app_names(&self) -> Vec<String> {
        let web_apps = self.web_apps.iter().chain(&self.added_web_app);
        web_apps
            .map(|web_app| web_app.server.name.clone())
            .collect()
    }

    pub(crate) fn stats_url(&self) -> &str {
        &self.urls.stats
    }

    /// Waits until every server is ready, and the balancer sends requests to every web app.
    pub(crate) async fn wait_until_ready(&mut self) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            self.servers_mut().try_for_each(Server::check_alive)?;
            match self.check_ready().await {
                Ok(()) => return Ok(()),
                Err(error) if started.elapsed() > READY_TIMEOUT => return Err(error),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn check_ready(&self) -> anyhow::Result<()> {
        let usable = self.usable_backends().await?;
        for WebApp { server, address } in self.web_apps.iter().chain(&self.added_web_app) {
            let ready = self.probe.get(&format!("http://{address}/readyz")).await;
            ready.with_context(|| format!("{} is not ready", server.name))?;
            ensure!(
                usable.contains(address),
                "the balancer sends no requests to {}",
                server.name
            );
        }

        let ready = self.probe.get(&format!("{}/readyz", self.urls.stats)).await;
        ready.map(drop).context("the balancer is not ready")
    }

    /// Waits until the balancer sends no more requests to the address of a web app that has
    /// stopped.
    pub(super) async fn wait_until_balancer_stops_using(
        &self,
        address: &String,
    ) -> anyhow::Result<()> {
        let started = Instant::now();
        while self.usable_backends().await?.contains(address) {
            ensure!(
                started.elapsed() < READY_TIMEOUT,
                "the balancer still sends requests to the removed web app at {address}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn usable_backends(&self) -> anyhow::Result<Vec<String>> {
        let usable = self.probe.usable_backends(&self.urls.stats).await;
        usable.context("the balancer does not respond")
    }

    /// Starts or continues the servers that a fault has stopped.
    pub(crate) fn ensure_all_running(&mut self) -> anyhow::Result<()> {
        self.balancer.ensure_running()?;
        self.web_apps
            .iter_mut()
            .try_for_each(WebApp::ensure_running)
    }

    /// Kills the servers that are children of this process.
    pub(crate) async fn shut_down(&mut self) -> anyhow::Result<()> {
        for server in self.servers_mut() {
            if let ServerRuntime::Process(process) = &mut server.runtime {
                process.kill().await?;
            }
        }
        Ok(())
    }

    fn servers_mut(&mut self) -> impl Iterator<Item = &mut Server> {
        let web_apps = self.web_apps.iter_mut().chain(&mut self.added_web_app);
        web_apps
            .map(|web_app| &mut web_app.server)
            .chain([&mut self.balancer])
    }
}
