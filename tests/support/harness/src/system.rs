//! A whole system of real processes: nodes, a balancer and two web apps.

use std::path::Path;

use kv_client::Client;

use super::{
    BalancerPorts, Browser, Cluster, DEADLINE, Launcher, Process, eventually, reserve_ports,
    start_balancer,
};

/// A running system. Dropping it ends all processes.
pub struct System {
    /// The balancer in front of the nodes and the web apps.
    pub balancer: Process,
    /// The web apps web1 and web2.
    pub web: Vec<Process>,
    ports: Ports,
    client: Client,
    /// The nodes.
    // The last field, because its directory has the output of all processes.
    pub cluster: Cluster,
}

/// Five consecutive ports: three of the balancer, and one for each web app.
#[derive(Clone, Copy)]
struct Ports {
    first: u16,
}

impl Ports {
    const COUNT: u16 = 5;

    fn kv(self) -> u16 {
        self.first
    }

    fn http(self) -> u16 {
        self.first + 1
    }

    fn stats(self) -> u16 {
        self.first + 2
    }

    fn web(self, index: u16) -> u16 {
        self.first + 3 + index
    }
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

fn command_arguments(subcommand: &str, flags: &[(&str, String)]) -> Vec<String> {
    let flags = flags.iter().map(|(flag, value)| format!("{flag}={value}"));
    std::iter::once(subcommand.to_owned())
        .chain(flags)
        .collect()
}

fn start_system_balancer(ports: Ports, cluster: &Cluster, flags: &[&str]) -> Process {
    let seeds = cluster.addresses();
    // The balancer finds the web apps by their announcements under this name.
    let backends = ["--seed", &seeds, "--web-service", "webapp"];
    let ports = BalancerPorts {
        client: ports.kv(),
        http: Some(ports.http()),
        stats: ports.stats(),
    };
    start_balancer(
        "balancer",
        cluster.dir(),
        ports,
        [&backends, flags].concat(),
    )
}

fn start_web_app(ports: Ports, index: u16, dir: &Path, flags: &[&str]) -> Process {
    let name = format!("web{}", index + 1);
    let mut args = command_arguments(
        "web",
        &[
            ("--listen", format!("127.0.0.1:{}", ports.web(index))),
            ("--endpoints", url(ports.kv())),
            ("--host-name", name.clone()),
            ("--console", format!("{}/console/", url(ports.kv()))),
            ("--advertise", url(ports.web(index))),
        ],
    );
    args.extend(flags.iter().map(ToString::to_string));
    Process::start(&name, dir, args)
}

impl System {
    /// Starts all processes and waits until they are ready.
    pub async fn start(nodes: usize) -> System {
        // With the default of 500 ms, the balancer would mark a server on a busy machine as down,
        // and close its connections.
        System::start_with_balancer_flags(nodes, &["--check-timeout", "10s"]).await
    }

    /// Like [`System::start`], with other flags for the balancer.
    pub async fn start_with_balancer_flags(nodes: usize, flags: &[&str]) -> System {
        System::start_with_flags(nodes, &[], flags, &[]).await
    }

    /// Like [`System::start`], with flags for each kind of server.
    pub async fn start_with_flags(
        nodes: usize,
        node_flags: &[&str],
        balancer_flags: &[&str],
        web_flags: &[&str],
    ) -> System {
        let launcher = Launcher::new(nodes).flags(node_flags.iter().copied());
        let mut cluster = launcher.prepare();
        cluster.start_all();

        let ports = Ports {
            first: reserve_ports(Ports::COUNT),
        };
        let mut system = System {
            balancer: start_system_balancer(ports, &cluster, balancer_flags),
            web: (0..2)
                .map(|index| start_web_app(ports, index, cluster.dir(), web_flags))
                .collect(),
            ports,
            client: cluster.client(),
            cluster,
        };
        system.ready().await;

        // The balancer is ready with its first node, and finds the others with its next checks.
        eventually("the balancer uses all nodes", || async {
            match system.backend_counts("node").await? {
                (_, usable) if usable == nodes as u64 => Ok(()),
                (total, usable) => Err(format!("{usable} of {total} usable")),
            }
        })
        .await;
        system
    }

    /// Waits until all running processes are ready. Panics if one has ended unexpectedly.
    pub async fn ready(&mut self) {
        self.cluster.ready().await;
        let readiness_ports = [self.ports.stats(), self.ports.web(0), self.ports.web(1)];
        let processes = std::iter::once(&mut self.balancer).chain(&mut self.web);
        for (process, port) in processes.zip(readiness_ports) {
            let is_running = process.assert_no_unexpected_exit();
            if is_running {
                process
                    .wait_until_url_succeeds(&format!("{}/readyz", url(port)))
                    .await;
            }
        }
    }

    /// A client of all nodes.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The balancer's address for key-value clients.
    pub fn kv_address(&self) -> String {
        format!("127.0.0.1:{}", self.ports.kv())
    }

    /// The address of the balancer's statistics and metrics.
    pub fn stats_address(&self) -> String {
        format!("127.0.0.1:{}", self.ports.stats())
    }

    /// The address of the web apps behind the balancer.
    pub fn site(&self) -> String {
        url(self.ports.http())
    }

    /// A browser that connects to the balancer.
    pub fn browser(&self) -> Browser {
        Browser::new(self.site())
    }

    /// The number of web apps that the balancer knows, and how many of them are usable.
    pub async fn web_app_counts(&self) -> Result<(usize, u64), String> {
        self.backend_counts("web").await
    }

    /// The number of backends in the balancer's pool of this kind, and how many of them are usable.
    async fn backend_counts(&self, kind: &str) -> Result<(usize, u64), String> {
        let (_status, stats) = Browser::new(url(self.ports.stats()))
            .page("/stats.json")
            .await?;
        let stats: serde_json::Value =
            serde_json::from_str(&stats).map_err(|error| error.to_string())?;

        let pools = stats["pools"].as_array().ok_or("no pools in the stats")?;
        let pool = pools
            .iter()
            .find(|pool| pool["kind"] == kind)
            .ok_or("no such pool in the stats")?;
        let total = pool["backends"]
            .as_array()
            .ok_or("no backends in the stats")?
            .len();
        Ok((
            total,
            pool["usable"].as_u64().ok_or("no count in the stats")?,
        ))
    }

    /// Shuts down all processes, the nodes last, and starts them again with their data.
    pub async fn restart_all(&mut self) {
        for process in self
            .web
            .iter_mut()
            .chain([&mut self.balancer])
            .chain(&mut self.cluster.nodes)
        {
            let is_running = process.assert_no_unexpected_exit();
            if is_running {
                let status = process.terminate(DEADLINE).await;
                assert!(
                    status.success(),
                    "{} ended with {status}:\n{}",
                    process.name,
                    process.log_tail()
                );
            }
        }

        for process in self
            .cluster
            .nodes
            .iter_mut()
            .chain([&mut self.balancer])
            .chain(&mut self.web)
        {
            process.start_or_restart();
        }
        self.ready().await;
    }
}
