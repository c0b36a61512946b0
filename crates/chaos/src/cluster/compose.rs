//! A cluster run by Docker Compose: the project in the current directory.
//!
//! The nodes find each other by name, so adding a node only means scaling the service up. Clients
//! use the addresses of the containers, which can change when a container is restarted or
//! reconnected.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::join_all;
use tokio::net::TcpStream;

use super::command::run;
use super::container::{Container, NODE_SERVICE};
use super::container_logs::ContainerLogs;
use super::node::{Node, NodeRuntime, RunState, status_client};
use crate::harness_check::HarnessError;

/// Timeout for a connection to a container. The kernel accepts it, however busy the node is.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The Compose service of the balancer.
pub(super) const BALANCER_SERVICE: &str = "loadbalancer";
/// The Compose service of the web apps.
pub(super) const WEB_SERVICE: &str = "webapp";

/// A Compose project.
#[derive(Clone)]
pub(crate) struct ComposeProject {
    /// `docker compose` or `docker-compose`, split into words.
    command: Vec<String>,
    logs: ContainerLogs,
}

impl ComposeProject {
    /// The project in the current directory. The logs of its servers are saved in `run_dir`.
    pub(crate) fn in_current_dir(run_dir: &Path) -> anyhow::Result<ComposeProject> {
        let compose = [vec!["docker", "compose"], vec!["docker-compose"]]
            .into_iter()
            .find(|candidate| run(&[candidate.as_slice(), &["version"]].concat()).is_ok())
            .context("neither `docker compose` nor `docker-compose` is installed")?;

        Ok(ComposeProject {
            command: compose.into_iter().map(str::to_owned).collect(),
            logs: ContainerLogs::new(run_dir),
        })
    }

    fn run_compose(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let line: Vec<&str> = self.command.iter().map(String::as_str).collect();
        run(&[line.as_slice(), arguments].concat())
    }

    /// The services that the project defines, whether or not they have containers.
    pub(super) fn services(&self) -> anyhow::Result<BTreeSet<String>> {
        let output = self.run_compose(&["config", "--services"])?;
        Ok(output.lines().map(str::to_owned).collect())
    }

    /// The containers of a service, running or not, without those of `docker compose run`.
    fn containers(&self, service: &str) -> anyhow::Result<Vec<Container>> {
        let mut containers = Vec::new();
        for id in self.run_compose(&["ps", "--all", "-q", service])?.lines() {
            let container = Container::new(id, self.logs.clone());
            let is_from_compose_run = container
                .inspect(r#"{{index .Config.Labels "com.docker.compose.oneoff"}}"#)?
                == "True";
            if !is_from_compose_run {
                containers.push(container);
            }
        }
        Ok(containers)
    }

    /// The containers of a service. It is an error if there are none, or if one does not run.
    pub(crate) fn running_containers(&self, service: &str) -> anyhow::Result<Vec<Container>> {
        let containers = self.containers(service)?;
        let message =
            format!("no {service} is running: start the cluster here with `docker compose up -d`");
        ensure!(!containers.is_empty(), HarnessError(message));

        containers.iter().try_for_each(Container::check_running)?;
        Ok(containers)
    }

    /// Saves the logs of the nodes, the balancer and the web apps.
    pub(super) fn save_logs(&self) -> anyhow::Result<()> {
        let services = self.services()?;
        for service in [NODE_SERVICE, BALANCER_SERVICE, WEB_SERVICE] {
            if services.contains(service) {
                let containers = self.containers(service)?;
                containers.iter().for_each(Container::save_log);
            }
        }
        Ok(())
    }

    /// Starts a node in a new container.
    pub(crate) fn add_node(&self) -> anyhow::Result<Node> {
        node_from_container(self.scale_up(NODE_SERVICE)?)
    }

    /// Starts one more container of a service.
    pub(super) fn scale_up(&self, service: &str) -> anyhow::Result<Container> {
        // This fails if a container is stopped: Compose would start that one again, or the new one
        // would continue with its data.
        let existing = self.running_containers(service)?;

        let scale = format!("{service}={}", existing.len() + 1);
        self.run_compose(&[
            "up",
            "-d",
            "--no-build",
            // Compose would reset other services to their configured number of replicas.
            "--no-deps",
            "--no-recreate",
            "--scale",
            &scale,
            service,
        ])?;

        let added = self
            .containers(service)?
            .into_iter()
            .find(|container| existing.iter().all(|old| old.id != container.id));
        added.context(HarnessError(format!(
            "Compose did not start another {service}"
        )))
    }
}

/// A node that runs in a container.
pub(crate) fn node_from_container(container: Container) -> anyhow::Result<Node> {
    let client_url = container.client_url()?;
    Ok(Node {
        name: container.instance_name()?,
        client: status_client(&client_url)?,
        client_url,
        runtime: NodeRuntime::Container(container),
        state: RunState::Up,
    })
}

/// Checks that this host has a route to the containers. Without one, the nodes would only seem to
/// be slow to start.
pub(crate) async fn check_reachable(nodes: &[Node]) -> anyhow::Result<()> {
    let addresses: Vec<&str> = nodes
        .iter()
        .map(|node| node.client_url.trim_start_matches("http://"))
        .collect();
    let attempts: Vec<_> = addresses.iter().copied().map(TcpStream::connect).collect();

    ensure!(
        is_any_reachable(attempts, CONNECT_TIMEOUT).await,
        HarnessError(format!(
            "this host cannot reach the containers at {}, as is usual with Docker Desktop: use --demo instead of --compose, \
             or run this on the Linux host of Docker Engine",
            addresses.join(", ")
        ))
    );
    Ok(())
}

/// Whether any attempt to connect gets an answer in time. A refusal counts as an answer: it comes
/// from a container whose node does not listen yet.
async fn is_any_reachable<T>(
    attempts: Vec<impl Future<Output = io::Result<T>>>,
    timeout: Duration,
) -> bool {
    let mut timed_attempts = Vec::new();
    for attempt in attempts {
        timed_attempts.push(tokio::time::timeout(timeout, attempt));
    }

    let outcomes = join_all(timed_attempts).await;
    // `flatten` drops the attempts that timed out.
    outcomes.into_iter().flatten().any(|outcome| match outcome {
        Ok(_) => true,
        Err(error) => error.kind() == io::ErrorKind::ConnectionRefused,
    })
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable};

    use super::*;

    #[tokio::test]
    async fn only_accepted_or_refused_connection_counts_as_reachable() {
        let fail_with = |kind: io::ErrorKind| ready(io::Result::<()>::Err(kind.into()));
        let timeout = Duration::ZERO;

        assert!(is_any_reachable(vec![fail_with(HostUnreachable), ready(Ok(()))], timeout).await);
        assert!(is_any_reachable(vec![fail_with(ConnectionRefused)], timeout).await);
        assert!(
            !is_any_reachable(
                vec![fail_with(HostUnreachable), fail_with(NetworkUnreachable)],
                timeout
            )
            .await
        );
        assert!(!is_any_reachable(vec![pending::<io::Result<()>>()], timeout).await);
    }
}
