//! Stops, starts and freezes one balancer or web app.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use kv_process::child::{Restartable, Signal};

use crate::cluster::container::Container;
use crate::cluster::demo_child::Child;
use crate::cluster::node::State;

/// Timeout for a server to exit after a signal. It is the grace period in `docker-compose.yml`.
const STOP_WITHIN: Duration = Duration::from_secs(30);

/// How a server runs.
pub(super) enum Runner {
    /// As a child of this process.
    Process(Box<Restartable>),
    /// In a container of Docker Compose.
    Container(Container),
    /// As a child of `quorate demo`, which restarts it whenever it exits.
    Demo(Child),
}

/// A balancer or a web app.
pub(super) struct Server {
    /// For a web app, this is the host name on its pages.
    pub(super) name: String,
    pub(super) runner: Runner,
    pub(super) state: State,
}

impl Server {
    /// A server that is running.
    pub(super) fn new(name: &str, runner: Runner) -> Server {
        Server {
            name: name.to_owned(),
            runner,
            state: State::Up,
        }
    }

    /// Whether the server is started again without a call of [`Server::start`].
    pub(super) fn restarts_automatically(&self) -> bool {
        matches!(self.runner, Runner::Demo(_))
    }

    /// Sends SIGKILL, and waits until the server has exited.
    pub(super) async fn kill(&mut self) -> anyhow::Result<()> {
        self.state = State::Down;
        let killed = match &mut self.runner {
            Runner::Process(process) => process.kill().await.map_err(Into::into),
            Runner::Container(container) => container.kill(),
            Runner::Demo(child) => child.kill(STOP_WITHIN).await,
        };
        killed.with_context(|| format!("cannot kill {}", self.name))
    }

    /// Sends SIGTERM, and waits until the server has exited.
    pub(super) async fn terminate(&mut self) -> anyhow::Result<()> {
        self.state = State::Down;
        let stopped = match &mut self.runner {
            Runner::Process(process) => match process.terminate(STOP_WITHIN).await {
                Ok(status) if status.success() => Ok(()),
                Ok(status) => Err(anyhow!("it exited with {status} after SIGTERM")),
                Err(error) => Err(error.into()),
            },
            Runner::Container(container) => container.terminate(STOP_WITHIN.as_secs()),
            Runner::Demo(child) => child.terminate(STOP_WITHIN).await,
        };
        stopped.with_context(|| format!("cannot stop {}", self.name))
    }

    /// Sends SIGTERM, and starts the server as soon as it has exited.
    pub(super) async fn restart(&mut self) -> anyhow::Result<()> {
        let Runner::Container(container) = &self.runner else {
            self.terminate().await?;
            return self.start();
        };

        // With separate commands to stop and to start it, their own startup would count as
        // downtime.
        self.state = State::Down;
        container.restart(STOP_WITHIN.as_secs())?;
        self.state = State::Up;
        Ok(())
    }

    /// Starts a server that is down.
    pub(super) fn start(&mut self) -> anyhow::Result<()> {
        match &mut self.runner {
            Runner::Process(process) => process.start()?,
            Runner::Container(container) => container.start()?,
            Runner::Demo(_) => {}
        }
        self.state = State::Up;
        Ok(())
    }

    /// Freezes the server, or lets it continue.
    pub(super) fn set_paused(&mut self, paused: bool) -> anyhow::Result<()> {
        match &self.runner {
            Runner::Process(process) => {
                let running = process.running.as_ref().context("it is not running")?;
                running.signal(if paused { Signal::STOP } else { Signal::CONT })?;
            }
            Runner::Container(container) => container.set_paused(paused)?,
            Runner::Demo(child) => child.set_paused(paused)?,
        }
        self.state = if paused { State::Paused } else { State::Up };
        Ok(())
    }

    /// Makes the server run, whichever state a fault has left it in.
    pub(super) fn resume(&mut self) -> anyhow::Result<()> {
        match self.state {
            State::Up => Ok(()),
            State::Paused => self.set_paused(false),
            State::Down => self.start(),
        }
    }

    /// Returns an error if a child of this process has exited unexpectedly.
    pub(super) fn check_alive(&mut self) -> anyhow::Result<()> {
        if let Runner::Process(process) = &mut self.runner
            && let Some(status) = process.exit_status()?
        {
            self.state = State::Down;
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
    pub(super) fn in_container(container: Container) -> anyhow::Result<WebApp> {
        Ok(WebApp {
            address: web_address(&container)?,
            server: Server::new(&container.instance_name()?, Runner::Container(container)),
        })
    }

    /// Like [`Server::resume`]. A container can get another address when it starts.
    pub(super) fn resume(&mut self) -> anyhow::Result<()> {
        let was_down = self.server.state == State::Down;
        self.server.resume()?;

        if was_down && let Runner::Container(container) = &self.server.runner {
            self.address = web_address(container)?;
        }
        Ok(())
    }
}

fn web_address(container: &Container) -> anyhow::Result<String> {
    const PORT: u16 = 3000;
    Ok(format!("{}:{PORT}", container.ip_address()?))
}
