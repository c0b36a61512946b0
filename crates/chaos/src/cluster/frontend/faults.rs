//! Faults on the balancer and the web apps. Each function injects a fault, waits until its planned
//! duration has passed and the clients have run enough operations, and then undoes it.

use anyhow::{Context, ensure};

use super::launcher::BalancerUrls;
use super::server::{ServerRuntime, WebApp};
use super::servers::{FrontendServers, ScalingMethod};
use crate::cluster::compose::WEB_SERVICE;
use crate::cluster::node::RunState;
use crate::fault_timer::FaultTimer;
use crate::harness_check::HarnessError;

/// The name of a web app that is added as a process.
const ADDED_WEB_APP_NAME: &str = "web-added";

impl FrontendServers {
    pub(crate) async fn kill_web_app(
        &mut self,
        name: &str,
        timer: &FaultTimer,
    ) -> anyhow::Result<()> {
        let web_app = self.web_app_mut(name)?;
        web_app.server.kill().await?;
        timer.wait_for_duration_and_load().await;
        web_app.ensure_running()
    }

    pub(crate) async fn pause_web_app(
        &mut self,
        name: &str,
        timer: &FaultTimer,
    ) -> anyhow::Result<()> {
        let web_app = self.web_app_mut(name)?;
        web_app.server.set_paused(true)?;
        timer.wait_for_duration_and_load().await;
        web_app.ensure_running()
    }

    /// Stops a web app with SIGTERM, as scaling down does, and starts it again.
    pub(crate) async fn stop_and_restart_web_app(
        &mut self,
        name: &str,
        timer: &FaultTimer,
    ) -> anyhow::Result<()> {
        let web_app = self.web_app_mut(name)?;
        web_app.server.terminate().await?;

        // A web app that is restarted automatically may be back before the balancer's stats show
        // that it was gone.
        if !web_app.server.restarts_automatically() {
            let address = web_app.address.clone();
            self.wait_until_balancer_stops_using(&address).await?;
        }
        timer.wait_for_duration_and_load().await;
        self.ensure_all_running()
    }

    /// Starts another web app, lets it serve requests, and removes it.
    pub(crate) async fn add_web_app(&mut self, timer: &FaultTimer) -> anyhow::Result<()> {
        let added = match &self.scaling {
            ScalingMethod::Process(launcher, port) => {
                launcher.start_web_app(ADDED_WEB_APP_NAME, *port, &self.urls)?
            }
            ScalingMethod::Compose(project) => {
                WebApp::from_container(project.scale_up(WEB_SERVICE)?)?
            }
        };
        self.added_web_app = Some(added);
        self.wait_until_ready().await?;

        timer.wait_for_duration_and_load().await;
        self.remove_added_web_app().await
    }

    /// Removes the web app that the run has added, if there is one.
    pub(crate) async fn remove_added_web_app(&mut self) -> anyhow::Result<()> {
        let Some(WebApp {
            mut server,
            address,
        }) = self.added_web_app.take()
        else {
            return Ok(());
        };

        // A container is removed even if stopping it fails.
        let stop_result = match server.state {
            RunState::Down => Ok(()),
            RunState::Up | RunState::Paused => server.terminate().await,
        };
        if let ServerRuntime::Container(container) = &server.runtime {
            container.remove()?;
        }
        stop_result?;
        self.wait_until_balancer_stops_using(&address).await
    }

    pub(crate) async fn kill_balancer(&mut self, timer: &FaultTimer) -> anyhow::Result<()> {
        self.balancer.kill().await?;
        timer.wait_for_duration_and_load().await;
        self.balancer.start()?;
        self.check_balancer_urls_unchanged()?;

        // The fault also covers the time in which the clients reconnect.
        timer.wait_for_duration_and_load().await;
        Ok(())
    }

    /// Stops the balancer with SIGTERM, and starts it as soon as it has exited.
    pub(crate) async fn restart_balancer(&mut self, timer: &FaultTimer) -> anyhow::Result<()> {
        self.balancer.restart().await?;
        self.check_balancer_urls_unchanged()?;
        timer.wait_for_duration_and_load().await;
        Ok(())
    }

    /// Fails if the balancer's container has restarted with other URLs, because the clients keep
    /// using the original ones. A [`HarnessError`] makes a check undecided instead of violated.
    fn check_balancer_urls_unchanged(&self) -> anyhow::Result<()> {
        if let ServerRuntime::Container(container) = &self.balancer.runtime {
            let message = "the balancer has restarted with another address: publish its three ports on fixed ports of the host";
            ensure!(
                BalancerUrls::from_container(container)? == self.urls,
                HarnessError(message.to_owned())
            );
        }
        Ok(())
    }

    fn web_app_mut(&mut self, name: &str) -> anyhow::Result<&mut WebApp> {
        let web_app = self
            .web_apps
            .iter_mut()
            .find(|web_app| web_app.server.name == name);
        web_app.with_context(|| format!("there is no web app {name}"))
    }
}
