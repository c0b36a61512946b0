//! The faults of the balancer and the web apps. Each lasts as long as `timer` requires, and is
//! undone before it returns.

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
        web_app.resume()
    }

    pub(crate) async fn pause_web_app(
        &mut self,
        name: &str,
        timer: &FaultTimer,
    ) -> anyhow::Result<()> {
        let web_app = self.web_app_mut(name)?;
        web_app.server.set_paused(true)?;
        timer.wait_for_duration_and_load().await;
        web_app.resume()
    }

    /// Stops a web app with SIGTERM, as scaling down does, and starts it again.
    pub(crate) async fn remove_web_app(
        &mut self,
        name: &str,
        timer: &FaultTimer,
    ) -> anyhow::Result<()> {
        let web_app = self.web_app_mut(name)?;
        web_app.server.terminate().await?;

        // A web app that restarts by itself may be back before the balancer is seen to drop it.
        if !web_app.server.restarts_automatically() {
            let address = web_app.address.clone();
            self.wait_until_unused(&address).await?;
        }
        timer.wait_for_duration_and_load().await;
        self.resume()
    }

    /// Starts another web app, lets it serve visitors, and removes it.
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

        let stopped = match server.state {
            RunState::Down => Ok(()),
            RunState::Up | RunState::Paused => server.terminate().await,
        };
        if let ServerRuntime::Container(container) = &server.runtime {
            container.remove()?;
        }
        stopped?;
        self.wait_until_unused(&address).await
    }

    pub(crate) async fn kill_balancer(&mut self, timer: &FaultTimer) -> anyhow::Result<()> {
        self.balancer.kill().await?;
        timer.wait_for_duration_and_load().await;
        self.balancer.start()?;
        self.check_balancer_address()?;

        // The fault also covers the time in which the clients reconnect.
        timer.wait_for_duration_and_load().await;
        Ok(())
    }

    /// Stops the balancer with SIGTERM, and starts it as soon as it has exited.
    pub(crate) async fn restart_balancer(&mut self, timer: &FaultTimer) -> anyhow::Result<()> {
        self.balancer.restart().await?;
        self.check_balancer_address()?;
        timer.wait_for_duration_and_load().await;
        Ok(())
    }

    /// Fails if the balancer's container has restarted with other URLs, because the clients keep
    /// using the original ones.
    fn check_balancer_address(&self) -> anyhow::Result<()> {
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
