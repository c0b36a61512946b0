//! A cluster run by Docker Compose: the project in the current directory.
//!
//! The nodes find each other by name, so adding a node only means scaling the service up. Clients
//! use the addresses of the containers, which can change when a container is restarted or
//! reconnected.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::join_all;
use tokio::net::TcpStream;

use super::command::run;
use super::container::{Container, SERVICE};
use super::node::{Body, Node, State, status_client};
use crate::finding::Obstacle;

/// Timeout for a connection to a container. The kernel accepts it, however busy the node is.
const CONNECT_WITHIN: Duration = Duration::from_secs(3);

/// The Compose service of the balancer.
pub(super) const BALANCER_SERVICE: &str = "loadbalancer";
/// The Compose service of the web apps.
pub(super) const WEB_SERVICE: &str = "webapp";

/// A Compose project.
#[derive(Clone)]
pub(crate) struct Project {
    compose: Vec<String>,
}

impl Project {
    /// The project in the current directory.
    pub(crate) fn here() -> anyhow::Result<Project> {
        let known = [vec!["docker", "compose"], vec!["docker-compose"]];
        let answers =
            |compose: &Vec<&str>| run(&[compose.as_slice(), &["version"]].concat()).is_ok();
        let compose = known.into_iter().find(answers);
        let compose =
            compose.context("neither `docker compose` nor `docker-compose` is installed")?;
        Ok(Project {
            compose: compose.into_iter().map(str::to_owned).collect(),
        })
    }

    fn compose(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let line: Vec<&str> = self.compose.iter().map(String::as_str).collect();
        run(&[line.as_slice(), arguments].concat())
    }

    /// The services that the project defines, whether or not they have containers.
    pub(super) fn services(&self) -> anyhow::Result<BTreeSet<String>> {
        let listed = self.compose(&["config", "--services"])?;
        Ok(listed.lines().map(str::to_owned).collect())
    }

    /// The containers of a service, running or not, without those of `docker compose run`.
    fn containers(&self, service: &str) -> anyhow::Result<Vec<Container>> {
        let mut containers = Vec::new();
        for id in self.compose(&["ps", "--all", "-q", service])?.lines() {
            let container = Container::new(id);
            if container.inspect(r#"{{index .Config.Labels "com.docker.compose.oneoff"}}"#)?
                != "True"
            {
                containers.push(container);
            }
        }
        Ok(containers)
    }

    /// The containers of a service. It is an error if there are none, or if one does not run.
    pub(crate) fn all_running(&self, service: &str) -> anyhow::Result<Vec<Container>> {
        let containers = self.containers(service)?;
        let none =
            format!("no {service} is running: start the cluster here with `docker compose up -d`");
        ensure!(!containers.is_empty(), Obstacle(none));
        containers.iter().try_for_each(Container::check_running)?;
        Ok(containers)
    }

    /// Starts a node in a new container.
    pub(crate) fn add(&self) -> anyhow::Result<Node> {
        node(self.scale_up(SERVICE)?)
    }

    /// Starts one more container of a service.
    pub(super) fn scale_up(&self, service: &str) -> anyhow::Result<Container> {
        // Compose would start a stopped container again, or the new one would continue with its
        // data.
        let before = self.all_running(service)?;
        let scale = format!("{service}={}", before.len() + 1);
        self.compose(&[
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
        let is_new = |container: &Container| before.iter().all(|known| known.id != container.id);
        let new = self.containers(service)?.into_iter().find(is_new);
        new.context(Obstacle(format!("Compose did not start another {service}")))
    }
}

/// A node that runs in a container.
pub(crate) fn node(container: Container) -> anyhow::Result<Node> {
    let client_url = container.client_url()?;
    Ok(Node {
        name: container.instance_name()?,
        client: status_client(&client_url)?,
        client_url,
        body: Body::Container(container),
        state: State::Up,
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
        any_answers(attempts, CONNECT_WITHIN).await,
        Obstacle(format!(
            "this host cannot reach the containers at {}, as is usual with Docker Desktop: use --demo instead of --compose, \
             or run this on the Linux host of Docker Engine",
            addresses.join(", ")
        ))
    );
    Ok(())
}

/// Whether any attempt to connect gets an answer in time. A refusal is one, from a container whose
/// node does not listen yet.
async fn any_answers<T>(
    attempts: Vec<impl Future<Output = io::Result<T>>>,
    within: Duration,
) -> bool {
    let mut limited = Vec::new();
    for attempt in attempts {
        limited.push(tokio::time::timeout(within, attempt));
    }
    let outcomes = join_all(limited).await;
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
    async fn only_an_answer_shows_a_route_to_the_containers() {
        let fails = |kind: io::ErrorKind| ready(io::Result::<()>::Err(kind.into()));
        let within = Duration::ZERO;
        assert!(any_answers(vec![fails(HostUnreachable), ready(Ok(()))], within).await);
        assert!(any_answers(vec![fails(ConnectionRefused)], within).await);
        assert!(
            !any_answers(
                vec![fails(HostUnreachable), fails(NetworkUnreachable)],
                within
            )
            .await
        );
        assert!(!any_answers(vec![pending::<io::Result<()>>()], within).await);
    }
}
