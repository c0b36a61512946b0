//! Controls one Docker container of a Compose project.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kv_process::errln;

use super::command::run;
use super::container_logs::ContainerLogs;
use crate::harness_check::HarnessError;

/// The Compose service of the nodes.
pub(super) const NODE_SERVICE: &str = "kv-node";
/// The client port in a container.
const CLIENT_PORT: u16 = 2379;
/// Pause between two checks whether a container has stopped.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The container of a node, balancer or web app.
pub(crate) struct Container {
    pub(super) id: String,
    logs: ContainerLogs,
    /// The networks that the container was disconnected from.
    disconnected_networks: Vec<String>,
}

impl Container {
    pub(super) fn new(id: &str, logs: ContainerLogs) -> Container {
        Container {
            id: id.to_owned(),
            logs,
            disconnected_networks: Vec::new(),
        }
    }

    pub(super) fn inspect(&self, format: &str) -> anyhow::Result<String> {
        run(&["docker", "inspect", "--format", format, &self.id])
    }

    /// Docker's name for the container.
    fn name(&self) -> anyhow::Result<String> {
        let name = self.inspect("{{.Name}}")?;
        Ok(name.trim_start_matches('/').to_owned())
    }

    /// The name under which the container's server runs. Images of earlier releases lack the
    /// command `instance-name`, and their servers use the host name.
    pub(super) fn instance_name(&self) -> anyhow::Result<String> {
        run(&["docker", "exec", &self.id, "instance-name"])
            .or_else(|_| self.inspect("{{.Config.Hostname}}"))
    }

    pub(super) fn check_running(&self) -> anyhow::Result<()> {
        let status = self.inspect("{{.State.Status}}")?;
        let subcommand = match status.as_str() {
            "running" => return Ok(()),
            "paused" => "unpause",
            _ => "start",
        };

        let name = self.name()?;
        // A `HarnessError` makes a check undecided instead of violated.
        Err(HarnessError(format!(
            "{name} is not running ({status}): run `docker {subcommand} {name}` first"
        ))
        .into())
    }

    /// Keeps Docker from restarting the container when its node exits.
    pub(crate) fn disable_restarts(&self) -> anyhow::Result<()> {
        run(&["docker", "update", "--restart=no", &self.id]).map(drop)
    }

    /// Waits until the container has exited, without sending it a signal.
    pub(crate) async fn wait_for_exit(&self, timeout: Duration) -> anyhow::Result<()> {
        let started = Instant::now();
        while self.inspect("{{.State.Running}}")? == "true" {
            ensure!(
                started.elapsed() < timeout,
                "it is still running after {} s",
                timeout.as_secs()
            );
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// The client URL, `http://…`.
    pub(crate) fn client_url(&self) -> anyhow::Result<String> {
        Ok(format!("http://{}:{CLIENT_PORT}", self.ip_address()?))
    }

    /// The URL of a port. A fixed port on the host is preferred, because browsers use it, and it
    /// stays the same after a restart.
    pub(super) fn url(&self, port: u16) -> anyhow::Result<String> {
        let bindings = serde_json::from_str(&self.inspect("{{json .HostConfig.PortBindings}}")?)?;
        Ok(match published_address(&bindings, port) {
            Some(address) => format!("http://{address}"),
            None => format!("http://{}:{port}", self.ip_address()?),
        })
    }

    /// The address in the container's first network.
    pub(super) fn ip_address(&self) -> anyhow::Result<String> {
        let addresses =
            self.inspect("{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}")?;
        let address = addresses.split_whitespace().next();
        let address = address.with_context(|| format!("container {} has no address", self.id))?;
        Ok(address.to_owned())
    }

    /// Sends SIGKILL and waits until the container has stopped.
    pub(crate) fn kill(&self) -> anyhow::Result<()> {
        run(&["docker", "kill", &self.id])?;
        run(&["docker", "wait", &self.id]).map(drop)
    }

    /// Sends SIGTERM and waits until the container has stopped.
    pub(crate) fn terminate(&self, timeout_s: u64) -> anyhow::Result<()> {
        run(&["docker", "stop", "-t", &timeout_s.to_string(), &self.id])?;
        let code = run(&["docker", "wait", &self.id])?;
        ensure!(code == "0", "it exited with code {code} after SIGTERM");
        Ok(())
    }

    /// Stops the container with SIGTERM, and starts it again at once.
    pub(super) fn restart(&self, timeout_s: u64) -> anyhow::Result<()> {
        run(&["docker", "restart", "-t", &timeout_s.to_string(), &self.id]).map(drop)
    }

    /// Starts a container that has stopped.
    pub(crate) fn start(&self) -> anyhow::Result<()> {
        run(&["docker", "start", &self.id]).map(drop)
    }

    /// Pauses or resumes the container.
    pub(crate) fn set_paused(&self, paused: bool) -> anyhow::Result<()> {
        let subcommand = if paused { "pause" } else { "unpause" };
        run(&["docker", subcommand, &self.id]).map(drop)
    }

    /// Saves what the container has logged during the run. A failure is only printed, because it
    /// must neither change the verdict nor keep a container from being removed.
    pub(super) fn save_log(&self) {
        let saved = self.name().and_then(|name| self.logs.save(&self.id, &name));
        if let Err(error) = saved {
            errln!("Could not save the log of a container: {error:#}");
        }
    }

    /// Saves the log, and removes the container. Its data stays in the shared volume, where the
    /// next one can use it.
    pub(crate) fn remove(&self) -> anyhow::Result<()> {
        self.save_log();
        run(&["docker", "rm", "-f", "-v", &self.id]).map(drop)
    }

    /// Disconnects the container from all networks.
    pub(crate) fn disconnect(&mut self) -> anyhow::Result<()> {
        let networks =
            self.inspect("{{range $name, $_ := .NetworkSettings.Networks}}{{$name}} {{end}}")?;
        for network in networks.split_whitespace() {
            run(&["docker", "network", "disconnect", network, &self.id])?;
            self.disconnected_networks.push(network.to_owned());
        }
        Ok(())
    }

    /// Reconnects the container to its networks, with the alias that other nodes look up. Returns
    /// whether it had been disconnected.
    pub(crate) fn reconnect(&mut self) -> anyhow::Result<bool> {
        let networks = std::mem::take(&mut self.disconnected_networks);
        for network in &networks {
            run(&[
                "docker",
                "network",
                "connect",
                "--alias",
                NODE_SERVICE,
                network,
                &self.id,
            ])?;
        }
        Ok(!networks.is_empty())
    }
}

/// The host address at which a container's port is published. `None` unless the host port is fixed:
/// if it is 0, empty or a range, Docker chooses a new one at each start.
fn published_address(bindings: &serde_json::Value, port: u16) -> Option<SocketAddr> {
    let bindings = bindings[format!("{port}/tcp")].as_array()?;
    bindings.iter().find_map(fixed_address)
}

fn fixed_address(binding: &serde_json::Value) -> Option<SocketAddr> {
    let host_port = binding["HostPort"]
        .as_str()?
        .parse()
        .ok()
        .filter(|port| *port != 0)?;

    // A port that is published on all addresses is reached through the loopback address.
    let ip = binding["HostIp"].as_str()?.parse::<IpAddr>().ok();
    let ip = ip.filter(|ip| !ip.is_unspecified());
    Some(SocketAddr::new(
        ip.unwrap_or(Ipv4Addr::LOCALHOST.into()),
        host_port,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_fixed_ports_of_the_host_are_used() {
        for (ip, port, expected) in [
            ("", "81", Some("127.0.0.1:81")),
            ("0.0.0.0", "81", Some("127.0.0.1:81")),
            ("::1", "81", Some("[::1]:81")),
            ("127.0.0.1", "0", None),
            ("127.0.0.1", "", None),
            ("127.0.0.1", "81-89", None),
        ] {
            // Without QUORATE_PUBLISH, docker-compose.yml also maps an unused port to the site.
            let bindings = serde_json::json!({ "8080/tcp": [
                { "HostIp": "127.0.0.1", "HostPort": "" },
                { "HostIp": ip, "HostPort": port },
            ] });
            let actual = published_address(&bindings, 8080).map(|address| address.to_string());
            assert_eq!(actual.as_deref(), expected, "{bindings}");
            assert_eq!(published_address(&bindings, 2379), None);
        }
    }
}
