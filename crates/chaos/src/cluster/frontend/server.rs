//! Stops, starts and pauses one balancer or web app.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use kv_process::child::{Restartable, Signal};

use crate::cluster::container::Container;
use crate::cluster::demo_child::DemoChild;
use crate::cluster::node::RunState;

/// Timeout for a server to exit after a signal. It is the grace period in `docker-compose.yml`.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// How a server runs.
pub(super) enum ServerRuntime {
    /// As a child of this process.
    Process(Box<Restartable>),
    /// In a container of Docker Compose.
    Container(Container),
    /// As a child of `quorate demo`, which restarts it whenever it exits.
    Demo(DemoChild),
}

/// A balancer or a web app.
pub(super) struct Server {
    /// For a web app, this is the host name on its pages.
    pub(super) name: String,
    pub(super) runtime: ServerRuntime,
    pub(super) state: RunState,
}

impl Server {
    /// A server that is running.
    pub(super) fn new(name: &str, runtime: ServerRuntime) -> Server {
        Server {
            name: name.to_owned(),
            runtime,
            state: RunState::Up,
        }
    }

    /// Whether the server is started again without a call of [`Server::start`].
    pub(super) fn restarts_automatically(&self) -> bool {
        matches!(self.runtime, ServerRuntime::Demo(_))
    }

    /// Sends SIGKILL, and waits until the server has exited.
    pub(super) async fn kill(&mut self) -> anyhow::Result<()> {
        self.state = RunState::Down;
        let killed = match &mut self.runtime {
            ServerRuntime::Process(process) => process.kill().await.map_err(Into::into),
            ServerRuntime::Container(container) => container.kill(),
            ServerRuntime::Demo(child) => child.kill(STOP_TIMEOUT).await,
        };
        killed.with_context(|| format!("cannot kill {}", self.name))
    }

    /// Sends SIGTERM, and waits until the server has exited.
    pub(super) async fn terminate(&mut self) -> anyhow::Result<()> {
        self.state = RunState::Down;
        let stopped = match &mut self.runtime {
            ServerRuntime::Process(process) => match process.terminate(STOP_TIMEOUT).await {
                Ok(status) if status.success() => Ok(()),
                Ok(status) => Err(anyhow!("it exited with {status} after SIGTERM")),
                Err(error) => Err(error.into()),
            },
            ServerRuntime::Container(container) => container.terminate(STOP_TIMEOUT.as_secs()),
            ServerRuntime::Demo(child) => child.terminate(STOP_TIMEOUT).await,
        };
        stopped.with_context(|| format!("cannot stop {}", self.name))
    }

    /// Sends SIGTERM, and starts the server as soon as it has exited.
    pub(super) async fn restart(&mut self) -> anyhow::Result<()> {
        let ServerRuntime::Container(container) = &self.runtime else {
            self.terminate().await?;
            return self.start();
        };

        // A single command restarts the container. With separate commands to stop and start it, the
        // time to launch the second command would count as the server's downtime.
        self.state = RunState::Down;
        container.restart(STOP_TIMEOUT.as_secs())?;
        self.state = RunState::Up;
        Ok(())
    }

    /// Starts a server that is down.
    pub(super) fn start(&mut self) -> anyhow::Result<()> {
        match &mut self.runtime {
            ServerRuntime::Process(process) => process.start()?,
            ServerRuntime::Container(container) => container.start()?,
            // The demo restarts its servers itself.
            ServerRuntime::Demo(_) => {}
        }
        self.state = RunState::Up;
        Ok(())
    }

    /// Pauses the server, or lets it continue.
    pub(super) fn set_paused(&mut self, paused: bool) -> anyhow::Result<()> {
        match &self.runtime {
            ServerRuntime::Process(process) => {
                let running = process.running.as_ref().context("it is not running")?;
                running.signal(if paused { Signal::STOP } else { Signal::CONT })?;
            }
            ServerRuntime::Container(container) => container.set_paused(paused)?,
            ServerRuntime::Demo(child) => child.set_paused(paused)?,
        }
        self.state = if paused {
            RunState::Paused
        } else {
            RunState::Up
        };
        Ok(())
    }

    /// Starts or continues the server if a fault has stopped or paused it.
    pub(super) fn ensure_running(&mut self) -> anyhow::Result<()> {
        match self.state {
            RunState::Up => Ok(()),
            RunState::Paused => self.set_paused(false),
            RunState::Down => self.start(),
        }
    }

    /// Returns an error if a child of this process has exited unexpectedly.
    pub(super) fn check_alive(&mut self) -> anyhow::Result<()> {
        if let ServerRuntime::Process(process) = &mut self.runtime
            && let Some(status) = process.exit_status()?
        {
            self.state = RunState::Down;
            let log = process.log.display();
            bail!(
                "{} exited unexpectedly ({status}); its log is {log}",
                self.name
            );
        }
        Ok(())
    }
}

/// A web app and its address.
pub(super) struct WebApp {
    pub(super) server: Server,
    /// `IP:PORT`, as on the balancer's stats page.
    pub(super) address: String,
}

impl WebApp {
    pub(super) fn from_container(container: Container) -> anyhow::Result<WebApp> {
        Ok(WebApp {
            address: web_app_address(&container)?,
            server: Server::new(
                &container.instance_name()?,
                ServerRuntime::Container(container),
            ),
        })
    }

    /// Like [`Server::ensure_running`], but also updates the address, which can change when a
    /// container starts.
    pub(super) fn ensure_running(&mut self) -> anyhow::Result<()> {
        let was_down = self.server.state == RunState::Down;
        self.server.ensure_running()?;

        if was_down && let ServerRuntime::Container(container) = &self.server.runtime {
            self.address = web_app_address(container)?;
        }
        Ok(())
    }
}

fn web_app_address(container: &Container) -> anyhow::Result<String> {
    const WEB_APP_PORT: u16 = 3000;
    Ok(format!("{}:{WEB_APP_PORT}", container.ip_address()?))
}
