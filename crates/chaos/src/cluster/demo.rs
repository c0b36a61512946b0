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

use super::demo_child::{Child, DemoNode, running};
use super::guest_list;
use super::node::{Body, Node, Own, State, status_client};
use super::own::this_program;

/// Pause between two checks whether the demo still runs.
const END_POLL: Duration = Duration::from_millis(200);

/// The number of nodes that a fault adds at most.
const GUESTS_MAX: u16 = 2;

/// A running demo.
pub(crate) struct Demo {
    /// The demo's data directory.
    pub(crate) dir: PathBuf,
    /// The directory of the run, for the data and logs of guests.
    out: PathBuf,
    /// The first of the ports for guests, each of which has two.
    port: u16,
    process: sysinfo::Pid,
    shared_flags: Vec<String>,
}

fn no_demo(dir: &Path) -> String {
    format!(
        "no demo is running in {}: start it with `quorate demo`, or specify its data directory with --demo=DIR",
        dir.display()
    )
}

/// The demo whose data is in `dir`, and its nodes, all of which must run. `out` is the directory of
/// the run.
pub(crate) fn find(dir: &Path, out: &Path) -> anyhow::Result<(Demo, Vec<Node>)> {
    let dir = dir.canonicalize().with_context(|| no_demo(dir))?;
    let mut found = running();
    found.retain(|node| node.data_dir.parent() == Some(&dir));
    if found.is_empty() {
        bail!(no_demo(&dir));
    }
    found.sort_by(|one, other| one.name.cmp(&other.name));
    ensure!(
        found
            .iter()
            .all(|node| node.client_url.starts_with("http:")),
        "the demo in {} runs with --tls: restart it without --tls to inject faults",
        dir.display()
    );
    let has_data = |name: &String| dir.join(name).join("identity.json").exists();
    for name in (1..)
        .map(|number| format!("n{number}"))
        .take_while(has_data)
    {
        ensure!(
            found.iter().any(|node| node.name == name),
            "{name} is not running: if you killed it in the console, start it there first"
        );
    }
    let first = sysinfo::Pid::from_u32(found[0].pid.as_raw_pid().cast_unsigned());
    let demo = Demo {
        process: inspect(first, sysinfo::Process::parent)
            .flatten()
            .with_context(|| no_demo(&dir))?,
        shared_flags: found[0].shared_flags.clone(),
        port: kv_process::ports::reserve(2 * GUESTS_MAX)?,
        out: out.to_owned(),
        dir,
    };
    let node = |found: DemoNode| {
        Ok(Node {
            client: status_client(&found.client_url)?,
            client_url: found.client_url,
            name: found.name,
            body: Body::Demo(Child::Node(found.data_dir)),
            state: State::Up,
        })
    };
    Ok((
        demo,
        found.into_iter().map(node).collect::<anyhow::Result<_>>()?,
    ))
}

/// A property of a process, if that exists.
fn inspect<T>(pid: sysinfo::Pid, property: fn(&sysinfo::Process) -> T) -> Option<T> {
    let mut system = System::new();
    let nothing = ProcessRefreshKind::nothing().without_tasks();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), true, nothing);
    system.process(pid).map(property)
}

impl Demo {
    /// Completes when the demo has ended.
    pub(crate) fn ended(&self) -> impl Future<Output = ()> + use<> {
        let process = self.process;
        async move {
            while inspect(process, sysinfo::Process::status)
                .is_some_and(|status| status != ProcessStatus::Zombie)
            {
                tokio::time::sleep(END_POLL).await;
            }
        }
    }

    /// The balancer or the web app with this name.
    pub(super) fn server(&self, name: &'static str) -> Child {
        Child::Server {
            demo: self.process,
            name,
        }
    }

    /// Starts a node that joins the members with these peer URLs. `guests` is the number of guests
    /// that are running.
    pub(crate) fn add(&self, peers: &[String], guests: u16) -> anyhow::Result<Node> {
        assert!(
            guests < GUESTS_MAX,
            "no ports are reserved for another guest"
        );
        let port = self.port + 2 * guests;
        let name = guest_list::add(&self.dir)?;
        let [client_url, peer_url] =
            [port, port + 1].map(|port| format!("http://127.0.0.1:{port}"));
        let data_dir = self.out.join("data").join(&name);
        let mut arguments = vec![
            "node".to_owned(),
            format!("--name={name}"),
            format!("--data-dir={}", data_dir.display()),
            format!("--listen-client-urls={client_url}"),
            format!("--advertise-client-urls={client_url}"),
            format!("--listen-peer-urls={peer_url}"),
            format!("--initial-advertise-peer-urls={peer_url}"),
            format!("--join={}", peers.join(",")),
            // If the guest becomes the leader, it must remove nobody.
            "--reap-after=0".to_owned(),
            // If this process is killed, the node stops, and gives up its membership by itself.
            "--leave-on-terminate".to_owned(),
        ];
        arguments.extend_from_slice(&self.shared_flags);
        let mut process = Restartable {
            program: Program {
                binary: this_program()?,
                arguments,
                ..Program::default()
            },
            log: self.out.join(format!("{name}.log")),
            running: None,
        };
        process.start()?;
        let own = Own {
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
            body: Body::Process(Box::new(own)),
            state: State::Up,
        })
    }
}
