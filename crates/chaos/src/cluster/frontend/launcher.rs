//! Starts balancers and web apps as children of this process, connected as in `docker-compose.yml`.

use std::path::PathBuf;

use kv_process::child::{Program, Restartable};
use kv_process::ports;

use super::server::{Server, ServerRuntime, WebApp};
use crate::cluster::container::Container;
use crate::cluster::login::credentials;

// The ports on which the balancer listens inside its container.
const CLIENT_PORT: u16 = 2379;
const HTTP_PORT: u16 = 8080;
const STATS_PORT: u16 = 8404;

/// The URLs of a balancer's listeners.
#[derive(PartialEq, Eq)]
pub(super) struct BalancerUrls {
    /// For clients of the store.
    pub(super) client: String,
    /// For browsers, whose requests go to the web apps.
    pub(super) http: String,
    /// For the stats page and the health probes.
    pub(super) stats: String,
}

impl BalancerUrls {
    pub(super) fn from_container(container: &Container) -> anyhow::Result<BalancerUrls> {
        Ok(BalancerUrls {
            client: container.url(CLIENT_PORT)?,
            http: container.url(HTTP_PORT)?,
            stats: container.url(STATS_PORT)?,
        })
    }
}

/// Starts balancers and web apps from one binary, with their logs in one directory.
pub(super) struct ServerLauncher {
    pub(super) binary: PathBuf,
    pub(super) log_dir: PathBuf,
}

impl ServerLauncher {
    /// Starts a balancer for the nodes with these client URLs, which are separated by commas.
    pub(super) fn start_balancer(&self, node_urls: &str) -> anyhow::Result<(Server, BalancerUrls)> {
        let listener_count = 3;
        let first_port = ports::reserve(listener_count)?;
        let [client, http, stats] =
            [first_port, first_port + 1, first_port + 2].map(|port| format!("127.0.0.1:{port}"));
        let flags = [
            ["--listen-client", &client],
            ["--listen-http", &http],
            ["--listen-stats", &stats],
            ["--seed", node_urls],
            // The balancer finds the web apps by their announcements under this service name.
            ["--web-service", "webapp"],
            // As in the demo: all processes share one machine, and a node that is only busy must
            // not count as frozen.
            ["--check-timeout", "1s"],
        ];
        let (name, subcommand) = ("balancer", "balancer");
        let server = self.start(name, subcommand, &flags)?;

        let [client, http, stats] =
            [client, http, stats].map(|address| format!("http://{address}"));
        Ok((
            server,
            BalancerUrls {
                client,
                http,
                stats,
            },
        ))
    }

    /// Starts a web app, which reaches the store through the balancer.
    pub(super) fn start_web_app(
        &self,
        name: &str,
        port: u16,
        balancer: &BalancerUrls,
    ) -> anyhow::Result<WebApp> {
        let address = format!("127.0.0.1:{port}");
        let flags = [
            ["--listen", &address],
            ["--endpoints", &balancer.client],
            ["--host-name", name],
            ["--advertise", &format!("http://{address}")],
        ];
        let server = self.start(name, "web", &flags)?;
        Ok(WebApp { server, address })
    }

    fn start(&self, name: &str, subcommand: &str, flags: &[[&str; 2]]) -> anyhow::Result<Server> {
        let mut program = Program {
            binary: self.binary.clone(),
            arguments: vec![subcommand.to_owned()],
            ..Program::default()
        };
        program
            .arguments
            .extend(flags.as_flattened().iter().map(ToString::to_string));
        if let Some(user) = credentials() {
            program.environment = vec![
                ("QUORATE_USER".to_owned(), user.name),
                ("QUORATE_PASSWORD".to_owned(), user.password),
            ];
        }

        let mut process = Restartable {
            program,
            log: self.log_dir.join(format!("{name}.log")),
            running: None,
        };
        process.start()?;
        Ok(Server::new(name, ServerRuntime::Process(Box::new(process))))
    }
}
