//! A new system for etcdctl: etcd, nodes, or nodes behind a balancer.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use kv_process::child::NodeFlags;
use quorate_oracle as oracle;

use crate::harness::{Process, eventually, free_ports};

/// Timeout for the system to become ready. It is long because the build is not optimized and the machine is busy.
const READY_WITHIN: Duration = Duration::from_secs(60);

/// Users keep their passwords on the way from etcd to a node and back. The cost is low because etcdctl logs in for every
/// command, and gives up after two seconds.
const HASHES: &str = "--bcrypt-cost=4";

/// A running system. Dropping it ends its processes.
pub(crate) struct Target {
    port: u16,
    processes: Vec<Process>,
    // The last field, because fields are dropped in order.
    dir: tempfile::TempDir,
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

/// The ports of member `at` for clients and for peers.
fn ports(first: u16, at: u16) -> (u16, u16) {
    (first + 2 * at, first + 2 * at + 1)
}

/// The flags of member `at`, for both etcd and Quorate.
fn member(dir: &Path, first: u16, at: u16, members: u16) -> Vec<String> {
    let (client, peer) = ports(first, at);
    let founder = |at| (format!("m{at}"), url(ports(first, at).1));
    let flags = NodeFlags {
        name: &format!("m{at}"),
        data_dir: &dir.join(format!("m{at}")),
        client_url: &url(client),
        peer_url: &url(peer),
        members: &(0..members).map(founder).collect::<Vec<_>>(),
        is_added: false,
    };
    flags.arguments()
}

impl Target {
    /// Starts an etcd cluster.
    pub(crate) async fn etcd(members: u16) -> Target {
        let dir = tempfile::tempdir().unwrap();
        let port = free_ports(2 * members);
        let processes = Target::start_etcd(&dir, port, members);
        Target::ready(port, processes, dir, "/health").await
    }

    /// The data directory of an etcd that was stopped, or killed before it has written its database.
    pub(crate) async fn stopped_etcd(is_killed: bool) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let port = free_ports(2);
        let mut args = member(dir.path(), port, 0, 1);
        args.push("--backend-batch-interval=1h".to_owned());
        let etcd = Process::start_program(&oracle::dir().join("etcd"), "etcd", dir.path(), args);
        let mut target = Target::ready(port, vec![etcd], dir, "/health").await;
        run(Command::new(oracle::dir().join("etcdctl")).args([
            "put",
            "a",
            "1",
            "--endpoints",
            &target.endpoint(),
        ]));
        match is_killed {
            true => target.processes[0].kill(),
            false => drop(target.processes[0].terminate(READY_WITHIN).await),
        }
        target.dir
    }

    /// Starts an etcd with the data of a backup.
    pub(crate) async fn etcd_from(backup: &Path) -> Target {
        let dir = tempfile::tempdir().unwrap();
        let port = free_ports(2);
        let args = member(dir.path(), port, 0, 1);
        let is_known = |flag: &str| {
            !["-client-urls", "--listen", "-state"]
                .iter()
                .any(|part| flag.contains(part))
        };
        let args = args.chunks(2).filter(|pair| is_known(&pair[0])).flatten();
        run(Command::new(oracle::dir().join("etcdutl"))
            .args(["snapshot", "restore"])
            .arg(backup)
            .args(args));
        let processes = Target::start_etcd(&dir, port, 1);
        Target::ready(port, processes, dir, "/health").await
    }

    /// Starts a node with the data of a backup.
    pub(crate) async fn node_from(backup: &Path) -> Target {
        let dir = tempfile::tempdir().unwrap();
        let port = free_ports(2);
        run(Command::new(env!("CARGO_BIN_EXE_quorate"))
            .args(["snapshot", "restore"])
            .arg(backup)
            .arg("--data-dir")
            .arg(dir.path().join("m0")));
        let processes = Target::start_nodes(&dir, port, 1);
        Target::ready(port, processes, dir, "/readyz").await
    }

    fn start_etcd(dir: &tempfile::TempDir, port: u16, members: u16) -> Vec<Process> {
        let etcd = |at| {
            let mut args = member(dir.path(), port, at, members);
            args.push(HASHES.to_owned());
            Process::start_program(
                &oracle::dir().join("etcd"),
                &format!("etcd{at}"),
                dir.path(),
                args,
            )
        };
        (0..members).map(etcd).collect()
    }

    /// Starts a cluster of Quorate.
    pub(crate) async fn nodes(members: u16) -> Target {
        let dir = tempfile::tempdir().unwrap();
        let port = free_ports(2 * members);
        let processes = Target::start_nodes(&dir, port, members);
        Target::ready(port, processes, dir, "/readyz").await
    }

    /// Starts a cluster of Quorate behind a balancer.
    pub(crate) async fn balanced(members: u16) -> Target {
        let dir = tempfile::tempdir().unwrap();
        let port = free_ports(2 * members + 3);
        let mut processes = Target::start_nodes(&dir, port, members);
        let own = port + 2 * members;
        let seeds: Vec<String> = (0..members)
            .map(|at| format!("127.0.0.1:{}", ports(port, at).0))
            .collect();
        let args = [
            "balancer".to_owned(),
            format!("--listen-client=127.0.0.1:{own}"),
            format!("--listen-http=127.0.0.1:{}", own + 1),
            format!("--listen-stats=127.0.0.1:{}", own + 2),
            format!("--seed={}", seeds.join(",")),
            // Under the load of `check`, a node that is not optimized can miss a check on a busy machine.
            "--check-timeout=60s".to_owned(),
        ];
        processes.insert(0, Process::start("balancer", dir.path(), args.into()));
        Target::ready(own, processes, dir, "/readyz").await
    }

    fn start_nodes(dir: &tempfile::TempDir, port: u16, members: u16) -> Vec<Process> {
        let start = |at| {
            let args = member(dir.path(), port, at, members);
            let args = ["node", HASHES]
                .into_iter()
                .map(str::to_owned)
                .chain(args)
                .collect();
            Process::start(&format!("node{at}"), dir.path(), args)
        };
        (0..members).map(start).collect()
    }

    async fn ready(port: u16, mut processes: Vec<Process>, dir: tempfile::TempDir, probe: &str) -> Target {
        let http = reqwest::Client::builder()
            .no_proxy()
            .timeout(Duration::from_secs(2))
            .build()
            .unwrap();
        let address = format!("{}{probe}", url(port));
        eventually("ready", READY_WITHIN, || {
            for process in &mut processes {
                process.check();
            }
            let answer = http.get(&address).send();
            async move {
                let answer = answer.await.map_err(|error| error.to_string())?;
                let status = answer.status();
                status
                    .is_success()
                    .then_some(())
                    .ok_or_else(|| status.to_string())
            }
        })
        .await;
        Target { port, processes, dir }
    }

    /// The URL for clients.
    pub(crate) fn endpoint(&self) -> String {
        url(self.port)
    }
}
