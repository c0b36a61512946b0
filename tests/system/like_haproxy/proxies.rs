//! HAProxy and the balancer in front of the same servers.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use quorate_harness::{DEADLINE, Process, eventually, free_ports, peers, put, single_node};
use quorate_needs::Need;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpStream;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/like_haproxy");

/// HAProxy only tells a server about the client if it is asked to.
const HAPROXY: &str = "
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
pub(super) struct Stage {
    python: PathBuf,
    haproxy: PathBuf,
    dir: TempDir,
}

impl Stage {
    /// `None` if the test counts as skipped.
    pub(super) fn new() -> Option<Stage> {
        // Debian installs it in a folder that only root has in its path.
        let path = std::env::var_os("PATH").unwrap_or_default();
        let folders = std::env::split_paths(&path).chain(["/usr/sbin".into()]);
        let haproxy = folders
            .map(|folder| folder.join("haproxy"))
            .find(|file| file.exists());
        let need = Need {
            what: "HAProxy",
            cure: "install the Debian package haproxy",
        };
        if !need.is_met(haproxy.is_some()) {
            return None;
        }
        Some(Stage {
            python: peers()?.join("python"),
            haproxy: haproxy?,
            dir: tempfile::tempdir().unwrap(),
        })
    }

    /// Starts a module of Python, or one of this folder.
    pub(super) fn python(&self, name: &str, command: &str) -> Process {
        let python = self.python.display().to_string();
        let before = [format!("PYTHONPATH={SCRIPTS}"), python, "-Bm".into()];
        let args = before
            .into_iter()
            .chain(command.split(' ').map(String::from));
        Process::start_program(Path::new("env"), name, self.dir.path(), args.collect())
    }
}

/// The ports of the servers.
#[derive(Clone, Copy)]
pub(super) enum Service {
    Http(u16),
    Grpc([u16; 2]),
}

/// A case in which the balancer deliberately does something else than HAProxy.
pub(super) struct Difference {
    pub(super) case: &'static str,
    /// Whether the balancer's outcome is the intended one.
    pub(super) is_right: fn(&Value) -> bool,
}

pub(super) struct Proxies<'a> {
    stage: &'a Stage,
    haproxy: u16,
    balancer: u16,
    _processes: [Process; 3],
}

impl<'a> Proxies<'a> {
    /// Starts both, and waits until they use all servers.
    pub(super) async fn start(stage: &'a Stage, service: Service) -> Proxies<'a> {
        let (ports, path, protocol, options) = match service {
            Service::Http(port) => (vec![port], "/app", "http", ""),
            Service::Grpc(ports) => (ports.to_vec(), "/test.Peer", "grpc", "proto h2"),
        };
        let dir = stage.dir.path();
        let (node, client) = single_node(dir).await;
        let haproxy = free_ports(1);
        let balancer = free_ports(3);
        let mut config = format!("{HAPROXY}  bind 127.0.0.1:{haproxy}\n");
        for port in &ports {
            listens(*port).await;
            writeln!(config, "  server s{port} 127.0.0.1:{port} {options}").unwrap();
            let value = json!({"address": format!("http://127.0.0.1:{port}"), "path": path, "protocol": protocol});
            put(&client, format!("services/app/{port}"), value.to_string())
                .await
                .unwrap();
        }
        let file = dir.join("haproxy.cfg");
        std::fs::write(&file, config).unwrap();
        let args = vec!["-f".into(), file.display().to_string()];
        let theirs = Process::start_program(&stage.haproxy, "haproxy", dir, args);
        let members = client.member_list(true).await.unwrap().members;
        let ours = start_balancer(dir, &members[0].client_ur_ls[0], balancer);
        listens(haproxy).await;
        uses(balancer + 1, &ports).await;
        Proxies {
            stage,
            haproxy,
            balancer,
            _processes: [node, theirs, ours],
        }
    }

    /// Runs a client against both, which prints the outcome of each of its cases.
    pub(super) async fn compare(&self, client: &str, differences: &[Difference]) {
        let theirs = self.outcomes(client, self.haproxy).await;
        let ours = self.outcomes(client, self.balancer).await;
        assert!(!ours.is_empty() && ours.keys().eq(theirs.keys()));
        let mut report = String::new();
        for ((case, ours), theirs) in ours.iter().zip(theirs.values()) {
            let difference = differences
                .iter()
                .find(|difference| difference.case == case);
            if !difference.map_or(ours == theirs, |difference| (difference.is_right)(ours)) {
                writeln!(report, "{case}\n  HAProxy:  {theirs}\n  balancer: {ours}").unwrap();
            }
        }
        assert!(report.is_empty(), "{client}:\n{report}");
        let unknown = differences
            .iter()
            .find(|difference| !ours.contains_key(difference.case));
        assert_eq!(
            unknown.map(|difference| difference.case),
            None,
            "no such case"
        );
    }

    async fn outcomes(&self, client: &str, port: u16) -> BTreeMap<String, Value> {
        let mut run = self
            .stage
            .python(&format!("{client}-{port}"), &format!("{client} {port}"));
        assert!(run.wait_for_exit(DEADLINE * 2).await.success());
        // gRPC's library may log before it.
        let log = run.log();
        serde_json::from_str(log.lines().rfind(|line| line.starts_with('{')).unwrap()).unwrap()
    }
}

/// Starts a balancer whose ports for HTTP, for stats and for clients of the store begin at `port`.
fn start_balancer(dir: &Path, node: &str, port: u16) -> Process {
    let args = [
        "balancer".to_owned(),
        "--web-routes".into(),
        format!("--seed={node}"),
        format!("--listen-http=127.0.0.1:{port}"),
        format!("--listen-stats=127.0.0.1:{}", port + 1),
        format!("--listen-client=127.0.0.1:{}", port + 2),
        // Like HAProxy here, it must not give up on a server because the machine is busy.
        "--check-timeout=60s".into(),
        "--connect-timeout=60s".into(),
    ];
    Process::start("balancer", dir, args)
}

async fn listens(port: u16) {
    eventually("a server that listens", || async {
        let connected = TcpStream::connect(("127.0.0.1", port)).await;
        connected.map(drop).map_err(|error| error.to_string())
    })
    .await;
}

/// Waits until the balancer with this port for stats considers all servers healthy.
async fn uses(stats: u16, servers: &[u16]) {
    eventually("healthy servers", || async {
        let response = reqwest::get(format!("http://127.0.0.1:{stats}/metrics")).await;
        let metrics = response
            .map_err(|error| error.to_string())?
            .text()
            .await
            .unwrap();
        let is_up = |port: &u16| {
            let is_its =
                |line: &&str| line.contains("backend_up{") && line.contains(&format!(":{port}\""));
            metrics
                .lines()
                .filter(is_its)
                .any(|line| line.ends_with(" 1"))
        };
        servers.iter().all(is_up).then_some(()).ok_or(metrics)
    })
    .await;
}
