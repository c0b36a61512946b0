//! A cluster run by Docker Compose: the project in the current directory.
//!
//! The nodes find each other by name, so adding a node only means scaling the service up. Clients use the
//! addresses of the containers, which can change when a container is restarted or reconnected.

use anyhow::{Context, bail, ensure};

use super::command::run;
use super::node::{Body, Node, State, asker};

/// The Compose service of the nodes.
const SERVICE: &str = "kv-node";
/// The client port in a container.
const CLIENT_PORT: u16 = 2379;

/// A Compose project.
pub(crate) struct Project {
    compose: Vec<String>,
}

/// The container of a node.
pub(crate) struct Container {
    id: String,
    /// The networks that the container was disconnected from.
    left: Vec<String>,
}

impl Project {
    /// The project in the current directory.
    pub(crate) fn here() -> anyhow::Result<Project> {
        let known = [vec!["docker", "compose"], vec!["docker-compose"]];
        let answers = |compose: &Vec<&str>| run(&[compose.as_slice(), &["version"]].concat()).is_ok();
        let compose = known.into_iter().find(answers);
        let compose = compose.context("neither `docker compose` nor `docker-compose` is installed")?;
        Ok(Project {
            compose: compose.into_iter().map(str::to_owned).collect(),
        })
    }

    fn compose(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let line: Vec<&str> = self.compose.iter().map(String::as_str).collect();
        run(&[line.as_slice(), arguments].concat())
    }

    /// The containers of all nodes. It is an error if there are none.
    pub(crate) fn containers(&self) -> anyhow::Result<Vec<Container>> {
        let ids = self.compose(&["ps", "-q", SERVICE])?;
        let of = |id: &str| Container {
            id: id.to_owned(),
            left: Vec::new(),
        };
        let containers: Vec<Container> = ids.lines().map(of).collect();
        if containers.is_empty() {
            bail!("no {SERVICE} is running: start the cluster here with `docker compose up -d`");
        }
        Ok(containers)
    }

    /// Starts one more node in addition to `nodes`.
    pub(crate) fn add(&self, nodes: &[Node]) -> anyhow::Result<Node> {
        let scale = format!("{SERVICE}={}", nodes.len() + 1);
        self.compose(&[
            "up",
            "-d",
            "--no-build",
            "--no-recreate",
            "--scale",
            &scale,
            SERVICE,
        ])?;
        let is_known = |container: &Container| {
            nodes
                .iter()
                .any(|node| matches!(&node.body, Body::Container(known) if known.id == container.id))
        };
        let new = self
            .containers()?
            .into_iter()
            .find(|container| !is_known(container));
        node(new.context("Compose did not start another node")?)
    }
}

/// A node that runs in a container.
pub(crate) fn node(container: Container) -> anyhow::Result<Node> {
    let client_url = container.client_url()?;
    Ok(Node {
        // The member name is the host name of the container.
        name: container.inspect("{{.Config.Hostname}}")?,
        client: asker(&client_url)?,
        client_url,
        body: Body::Container(container),
        state: State::Up,
    })
}

impl Container {
    fn inspect(&self, format: &str) -> anyhow::Result<String> {
        run(&["docker", "inspect", "--format", format, &self.id])
    }

    /// The client URL, `http://…`.
    pub(crate) fn client_url(&self) -> anyhow::Result<String> {
        let addresses = self.inspect("{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}")?;
        let address = addresses.split_whitespace().next();
        let address = address.with_context(|| format!("container {} has no address", self.id))?;
        Ok(format!("http://{address}:{CLIENT_PORT}"))
    }

    /// Sends SIGKILL and waits until the container has stopped.
    pub(crate) fn kill(&self) -> anyhow::Result<()> {
        run(&["docker", "kill", &self.id])?;
        run(&["docker", "wait", &self.id]).map(drop)
    }

    /// Sends SIGTERM and waits until the container has stopped.
    pub(crate) fn terminate(&self, within_s: u64) -> anyhow::Result<()> {
        run(&["docker", "stop", "-t", &within_s.to_string(), &self.id])?;
        let code = run(&["docker", "wait", &self.id])?;
        ensure!(code == "0", "it exited with code {code} after SIGTERM");
        Ok(())
    }

    /// Restarts the container.
    pub(crate) fn start(&self) -> anyhow::Result<()> {
        run(&["docker", "start", &self.id]).map(drop)
    }

    /// Pauses or resumes the container.
    pub(crate) fn set_paused(&self, paused: bool) -> anyhow::Result<()> {
        let what = if paused { "pause" } else { "unpause" };
        run(&["docker", what, &self.id]).map(drop)
    }

    /// Removes the container. Its data stays in the shared volume, where the next one can use it.
    pub(crate) fn remove(&self) -> anyhow::Result<()> {
        run(&["docker", "rm", "-f", "-v", &self.id]).map(drop)
    }

    /// Disconnects the container from all networks.
    pub(crate) fn disconnect(&mut self) -> anyhow::Result<()> {
        let networks = self.inspect("{{range $name, $_ := .NetworkSettings.Networks}}{{$name}} {{end}}")?;
        for network in networks.split_whitespace() {
            run(&["docker", "network", "disconnect", network, &self.id])?;
            self.left.push(network.to_owned());
        }
        Ok(())
    }

    /// Reconnects the container to its networks, with the alias that other nodes look up. Returns whether it had
    /// been disconnected.
    pub(crate) fn reconnect(&mut self) -> anyhow::Result<bool> {
        let left = std::mem::take(&mut self.left);
        for network in &left {
            run(&[
                "docker", "network", "connect", "--alias", SERVICE, network, &self.id,
            ])?;
        }
        Ok(!left.is_empty())
    }
}
