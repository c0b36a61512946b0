//! HAProxy and the balancer in front of the same servers.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use quorate_harness::{
    BalancerPorts, DEADLINE, Process, eventually, get, put, python_venv_bin, reserve_ports,
    start_balancer, start_single_node,
};
use quorate_needs::Need;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpStream;

const SCRIPTS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/like_haproxy");

/// Unlike the balancer, HAProxy sets the `x-forwarded-*` headers only if it is configured to.
const HAPROXY_CONFIG: &str = "
defaults
  mode http
  timeout connect 60s
  timeout client 60s
  timeout server 60s
listen service
  http-request del-header forwarded
  http-request set-header x-forwarded-for %[src]
  http-request set-header x-forwarded-proto http
  http-request set-header x-forwarded-host %[req.hdr(host)]
";

/// The programs that a comparison needs, and a folder for their files.
pub(super) struct TestEnv {
    python: PathBuf,
    haproxy: PathBuf,
    dir: TempDir,
}

impl TestEnv {
    /// `None` if HAProxy or the Python environment is missing, so that the test is skipped.
    pub(super) fn new() -> Option<TestEnv> {
        // Debian installs it in a folder that only root has in its path.
        let path = std::env::var_os("PATH").unwrap_or_default();
        let dirs = std::env::split_paths(&path).chain(["/usr/sbin".into()]);
        let haproxy = dirs
            .map(|dir| dir.join("haproxy"))
            .find(|file| file.exists());
        let need = Need {
            what: "HAProxy",
            how_to_get: "install the Debian package haproxy",
        };
        if !need.is_met(haproxy.is_some()) {
            return None;
        }

        let virtualenv_bin = python_venv_bin()?;
        Some(TestEnv {
            python: virtualenv_bin.join("python"),
            haproxy: haproxy?,
            dir: tempfile::tempdir().unwrap(),
        })
    }

    /// Runs `python -m` with this command. It may name an installed module, or one in this folder.
    pub(super) fn start_python(&self, name: &str, command: &str) -> Process {
        let python = self.python.display().to_string();
        let prefix = [format!("PYTHONPATH={SCRIPTS_DIR}"), python, "-Bm".into()];
        let args = prefix
            .into_iter()
            .chain(command.split(' ').map(String::from));
        Process::start_program(Path::new("env"), name, self.dir.path(), args.collect())
    }
}

/// The protocol and the ports of the servers behind the proxies.
#[derive(Clone, Copy)]
pub(super) enum Service {
    Http(u16),
    Grpc([u16; 2]),
}

/// A case in which the balancer deliberately differs from HAProxy.
pub(super) struct KnownDifference {
    pub(super) case: &'static str,
    /// Whether the balancer's outcome is the intended one.
    pub(super) is_expected: fn(&Value) -> bool,
}

pub(super) struct Proxies<'a> {
    env: &'a TestEnv,
    haproxy_port: u16,
    balancer_port: u16,
    _processes: [Process; 3],
}

impl<'a> Proxies<'a> {
    /// Starts HAProxy, the balancer, and a node in which the servers are registered for the
    /// balancer. Waits until the proxies are ready.
    pub(super) async fn start(env: &'a TestEnv, service: Service) -> Proxies<'a> {
        let (ports, path, protocol, haproxy_options) = match service {
            Service::Http(port) => (vec![port], "/app", "http", ""),
            Service::Grpc(ports) => (ports.to_vec(), "/test.Peer", "grpc", "proto h2"),
        };
        let dir = env.dir.path();
        let (node, client) = start_single_node(dir).await;
        let haproxy_port = reserve_ports(1);
        let balancer_port = reserve_ports(3);

        let mut config = format!("{HAPROXY_CONFIG}  bind 127.0.0.1:{haproxy_port}\n");
        for port in &ports {
            wait_until_listening(*port).await;
            writeln!(
                config,
                "  server s{port} 127.0.0.1:{port} {haproxy_options}"
            )
            .unwrap();
            let value = json!({"address": format!("http://127.0.0.1:{port}"), "path": path, "protocol": protocol});
            put(&client, format!("services/app/{port}"), value.to_string())
                .await
                .unwrap();
        }

        let file = dir.join("haproxy.cfg");
        std::fs::write(&file, config).unwrap();
        let args = vec!["-f".into(), file.display().to_string()];
        let haproxy_process = Process::start_program(&env.haproxy, "haproxy", dir, args);
        let linearizable = true;
        let members = client.member_list(linearizable).await.unwrap().members;
        let balancer_process =
            start_routing_balancer(dir, &members[0].client_ur_ls[0], balancer_port);

        wait_until_listening(haproxy_port).await;
        let stats_port = balancer_port + 1;
        wait_until_healthy(stats_port, &ports).await;
        Proxies {
            env,
            haproxy_port,
            balancer_port,
            _processes: [node, haproxy_process, balancer_process],
        }
    }

    /// Runs the Python module `client` against each proxy, and asserts that all its cases have the
    /// same outcome, except for `differences`.
    pub(super) async fn compare(&self, client: &str, differences: &[KnownDifference]) {
        let from_haproxy = self.run_client(client, self.haproxy_port).await;
        let from_balancer = self.run_client(client, self.balancer_port).await;
        assert!(!from_balancer.is_empty() && from_balancer.keys().eq(from_haproxy.keys()));

        let mut report = String::new();
        for ((case, from_balancer), from_haproxy) in from_balancer.iter().zip(from_haproxy.values())
        {
            let difference = differences
                .iter()
                .find(|difference| difference.case == case);
            let is_correct = match difference {
                Some(difference) => (difference.is_expected)(from_balancer),
                None => from_balancer == from_haproxy,
            };
            if !is_correct {
                writeln!(
                    report,
                    "{case}\n  HAProxy:  {from_haproxy}\n  balancer: {from_balancer}"
                )
                .unwrap();
            }
        }
        assert!(report.is_empty(), "{client}:\n{report}");

        let unmatched_difference = differences
            .iter()
            .find(|difference| !from_balancer.contains_key(difference.case));
        assert_eq!(
            unmatched_difference.map(|difference| difference.case),
            None,
            "no such case"
        );
    }

    async fn run_client(&self, client: &str, port: u16) -> BTreeMap<String, Value> {
        let mut process = self
            .env
            .start_python(&format!("{client}-{port}"), &format!("{client} {port}"));
        assert!(process.wait_for_exit(DEADLINE * 2).await.success());
        // The outcomes are the last line of JSON. The gRPC library may log other lines before it.
        let log = process.log();
        serde_json::from_str(log.lines().rfind(|line| line.starts_with('{')).unwrap()).unwrap()
    }
}

/// Starts a balancer whose ports for HTTP, for stats and for clients of the store begin at `port`.
fn start_routing_balancer(dir: &Path, node: &str, port: u16) -> Process {
    let ports = BalancerPorts {
        http: Some(port),
        stats: port + 1,
        client: port + 2,
    };
    let flags = [
        // Routes requests by the `path` that each server has in its announcement.
        "--web-routes",
        "--seed",
        node,
        // Like HAProxy here, it must not give up on a server because the machine is busy.
        "--check-timeout=60s",
        "--connect-timeout=60s",
    ];
    start_balancer("balancer", dir, ports, flags)
}

async fn wait_until_listening(port: u16) {
    eventually("a server that listens", || async {
        let connected = TcpStream::connect(("127.0.0.1", port)).await;
        connected.map(drop).map_err(|error| error.to_string())
    })
    .await;
}

/// Waits until the balancer with this port for stats considers all servers healthy.
async fn wait_until_healthy(stats_port: u16, server_ports: &[u16]) {
    eventually("healthy servers", || async {
        let response = get(format!("http://127.0.0.1:{stats_port}/metrics")).await;
        let metrics = response
            .map_err(|error| error.to_string())?
            .text()
            .await
            .unwrap();

        let are_all_up = server_ports.iter().all(|port| {
            metrics.lines().any(|line| {
                line.contains("backend_up{")
                    && line.contains(&format!(":{port}\""))
                    && line.ends_with(" 1")
            })
        });
        if are_all_up { Ok(()) } else { Err(metrics) }
    })
    .await;
}
