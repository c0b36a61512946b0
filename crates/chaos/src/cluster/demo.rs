//! The cluster of a running `quorate demo` on this machine. The nodes are child processes of the
//! demo, which restarts them when they exit. They are identified by their command line.
//!
//! A node that the run adds (a guest) is a child of this process instead, so the demo neither
//! restarts it nor keeps its data.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use kv_process::child::{Program, Restartable};
use sysinfo::{ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System};

use super::demo_child::{DemoChild, running_nodes};
use super::guest_list;
use super::node::{LocalNode, Node, NodeRuntime, RunState, status_client};
use super::temporary::current_binary;

/// Pause between two checks whether the demo still runs.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The maximum number of nodes that a fault adds.
const GUESTS_MAX: u16 = 2;
/// A guest has a client port, followed by a peer port.
const PORTS_PER_GUEST: u16 = 2;

/// A running demo.
pub(crate) struct Demo {
    /// The demo's data directory.
    pub(crate) dir: PathBuf,
    /// The output directory of the chaos run, for the data and logs of guests.
    run_dir: PathBuf,
    /// The start of the range of ports that is reserved for guests.
    first_guest_port: u16,
    pid: sysinfo::Pid,
    /// The flags that guests copy from the demo's nodes.
    guest_flags: Vec<String>,
}

fn no_demo_message(dir: &Path) -> String {
    format!(
        "no demo is running in {}: start it with `quorate demo`, or specify its data directory with --demo=DIR",
        dir.display()
    )
}

/// Finds the demo whose data is in `dir`, and its nodes, all of which must be running. `run_dir` is
/// the output directory of the chaos run.
pub(crate) fn find(dir: &Path, run_dir: &Path) -> anyhow::Result<(Demo, Vec<Node>)> {
    let dir = dir.canonicalize().with_context(|| no_demo_message(dir))?;
    let mut demo_nodes = running_nodes();
    demo_nodes.retain(|node| node.data_dir.parent() == Some(&dir));
    if demo_nodes.is_empty() {
        bail!(no_demo_message(&dir));
    }
    demo_nodes.sort_by(|a, b| a.name.cmp(&b.name));

    ensure!(
        demo_nodes
            .iter()
            .all(|node| node.client_url.starts_with("http:")),
        "the demo in {} runs with --tls: restart it without --tls to inject faults",
        dir.display()
    );

    // Every node that has a data directory must be running.
    for name in (1..)
        .map(|number| format!("n{number}"))
        .take_while(|name| dir.join(name).join("identity.json").exists())
    {
        ensure!(
            demo_nodes.iter().any(|node| node.name == name),
            "{name} is not running: if you killed it in the console, start it there first"
        );
    }

    // The demo process is the parent of its nodes.
    let first_node_pid = sysinfo::Pid::from_u32(demo_nodes[0].pid.as_raw_pid().cast_unsigned());
    let demo = Demo {
        pid: process_property(first_node_pid, sysinfo::Process::parent)
            .flatten()
            .with_context(|| no_demo_message(&dir))?,
        guest_flags: demo_nodes[0].guest_flags.clone(),
        first_guest_port: kv_process::ports::reserve(PORTS_PER_GUEST * GUESTS_MAX)?,
        run_dir: run_dir.to_owned(),
        dir,
    };

    let mut nodes = Vec::new();
    for node in demo_nodes {
        nodes.push(Node {
            client: status_client(&node.client_url)?,
            client_url: node.client_url,
            name: node.name,
            runtime: NodeRuntime::Demo(DemoChild::Node(node.data_dir)),
            state: RunState::Up,
        });
    }
    Ok((demo, nodes))
}

/// Reads a property of a process. Returns `None` if the process does not exist.
fn process_property<T>(pid: sysinfo::Pid, property: fn(&sysinfo::Process) -> T) -> Option<T> {
    let mut system = System::new().ok()?;
    let refresh_kind = ProcessRefreshKind::nothing().without_tasks();
    let remove_dead = true;
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), remove_dead, refresh_kind);
    system.process(pid).map(property)
}

impl Demo {
    /// Completes when the demo has ended.
    pub(crate) fn wait_for_exit(&self) -> impl Future<Output = ()> + use<> {
        let pid = self.pid;
        async move {
            while process_property(pid, sysinfo::Process::status)
                .is_some_and(|status| status != ProcessStatus::Zombie)
            {
                tokio::time::sleep(EXIT_POLL_INTERVAL).await;
            }
        }
    }

    /// The balancer or the web app with this name.
    pub(super) fn server(&self, name: &'static str) -> DemoChild {
        DemoChild::Server {
            demo: self.pid,
            name,
        }
    }

    /// Starts a node that joins the members with these peer URLs. `guest_count` is the number of
    /// guests that are running.
    pub(crate) fn start_guest(&self, peers: &[String], guest_count: u16) -> anyhow::Result<Node> {
        assert!(
            guest_count < GUESTS_MAX,
            "no ports are reserved for another guest"
        );

        let port = self.first_guest_port + PORTS_PER_GUEST * guest_count;
        // Records the guest, so that the demo can remove it at its next start if this run cannot.
        let name = guest_list::register(&self.dir)?;
        let [client_url, peer_url] =
            [port, port + 1].map(|port| format!("http://127.0.0.1:{port}"));
        let data_dir = self.run_dir.join("data").join(&name);

        let mut arguments = vec![
            "node".to_owned(),
            format!("--name={name}"),
            format!("--data-dir={}", data_dir.display()),
            format!("--listen-client-urls={client_url}"),
            format!("--advertise-client-urls={client_url}"),
            format!("--listen-peer-urls={peer_url}"),
            format!("--initial-advertise-peer-urls={peer_url}"),
            format!("--join={}", peers.join(",")),
            // If the guest becomes the leader, it must not remove unreachable members.
            "--reap-after=0".to_owned(),
            // If this process is killed, the node stops and leaves the cluster.
            "--leave-on-terminate".to_owned(),
        ];
        arguments.extend_from_slice(&self.guest_flags);

        let mut process = Restartable {
            program: Program {
                binary: current_binary()?,
                arguments,
                ..Program::default()
            },
            log: self.run_dir.join(format!("{name}.log")),
            running: None,
        };
        process.start()?;

        let local = LocalNode {
            // Numbers determine the addresses in a temporary cluster. A guest needs none.
            number: 0,
            peer_url,
            data_dir,
            disk: None,
            clock: None,
            process,
        };
        Ok(Node {
            client: status_client(&client_url)?,
            client_url,
            name,
            runtime: NodeRuntime::Process(Box::new(local)),
            state: RunState::Up,
        })
    }
}
