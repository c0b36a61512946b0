//! The faults of the balancer and the web apps. Each lasts at least for `hold`, and is undone
//! before it returns.

use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::time::sleep;

use super::launcher::Urls;
use super::server::{Runner, WebApp};
use super::servers::{Scaling, Servers};
use crate::cluster::compose::WEB_SERVICE;
use crate::cluster::node::State;
use crate::finding::Obstacle;

/// The name of a web app that is added as a process.
const ADDED: &str = "web-added";

impl Servers {
    pub(crate) async fn kill_web_app(&mut self, name: &str, hold: Duration) -> anyhow::Result<()> {
        let web_app = self.web_app(name)?;
        web_app.server.kill().await?;
        sleep(hold).await;
        web_app.resume()
    }

    pub(crate) async fn pause_web_app(&mut self, name: &str, hold: Duration) -> anyhow::Result<()> {
        let web_app = self.web_app(name)?;
        web_app.server.set_paused(true)?;
        sleep(hold).await;
        web_app.resume()
    }

    /// Stops a web app with SIGTERM, as scaling down does, and starts it again.
    pub(crate) async fn remove_web_app(
        &mut self,
        name: &str,
        hold: Duration,
    ) -> anyhow::Result<()> {
        let web_app = self.web_app(name)?;
        web_app.server.terminate().await?;

        if !web_app.server.restarts_automatically() {
            let address = web_app.address.clone();
            self.until_unused(&address).await?;
        }
        sleep(hold).await;
        self.resume()
    }

    /// Starts another web app, lets it serve visitors, and removes it.
    pub(crate) async fn add_web_app(&mut self, hold: Duration) -> anyhow::Result<()> {
        let added = match &self.scaling {
            Scaling::Process(launcher, port) => launcher.web_app(ADDED, *port, &self.urls)?,
            Scaling::Compose(project) => WebApp::in_container(project.scale_up(WEB_SERVICE)?)?,
        };
        self.added = Some(added);
        self.until_ready().await?;

        sleep(hold).await;
        self.remove_added().await
    }

    /// Removes the web app that the run has added, if there is one.
    pub(crate) async fn remove_added(&mut self) -> anyhow::Result<()> {
        let Some(WebApp {
            mut server,
            address,
        }) = self.added.take()
        else {
            return Ok(());
        };

        let stopped = match server.state {
            State::Down => Ok(()),
            State::Up | State::Paused => server.terminate().await,
        };
        if let Runner::Container(container) = &server.runner {
            container.remove()?;
        }
        stopped?;
        self.until_unused(&address).await
    }

    pub(crate) async fn kill_balancer(&mut self, hold: Duration) -> anyhow::Result<()> {
        self.balancer.kill().await?;
        sleep(hold).await;
        self.balancer.start()?;
        self.check_balancer_address()?;

        // The return of the clients is part of the fault.
        sleep(hold).await;
        Ok(())
    }

    /// Stops the balancer with SIGTERM, and starts it as soon as it has exited.
    pub(crate) async fn restart_balancer(&mut self, hold: Duration) -> anyhow::Result<()> {
        self.balancer.restart().await?;
        self.check_balancer_address()?;
        sleep(hold).await;
        Ok(())
    }

    fn check_balancer_address(&self) -> anyhow::Result<()> {
        if let Runner::Container(container) = &self.balancer.runner {
            let moved = "the balancer has restarted with another address: publish its three ports on fixed ports of the host";
            ensure!(
                Urls::of(container)? == self.urls,
                Obstacle(moved.to_owned())
            );
        }
        Ok(())
    }

    fn web_app(&mut self, name: &str) -> anyhow::Result<&mut WebApp> {
        let web_app = self
            .web_apps
            .iter_mut()
            .find(|web_app| web_app.server.name == name);
        web_app.with_context(|| format!("there is no web app {name}"))
    }
}
