//! The cluster of a running `quorate demo` on this machine. The nodes are child processes of the demo, which
//! restarts them when they exit. They are identified by their command line.
//!
//! A guest is a child of this process instead, so the demo neither restarts it nor keeps its data.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use kv_process::child::{Program, Restartable};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use sysinfo::{ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System, UpdateKind};

use super::guest_list;
use super::node::{Body, Node, Own, State, asker};
use super::own::this_program;
use crate::finding::Obstacle;

/// Pause between two checks whether a node has exited. There is no portable way to wait for a process that is not a child.
const EXIT_POLL: Duration = Duration::from_millis(2);
/// Pause between two checks whether the demo still runs.
const END_POLL: Duration = Duration::from_millis(200);

/// A running demo.
pub(crate) struct Demo {
    /// Its data directory.
    pub(crate) dir: PathBuf,
    /// The directory of the run, for the data and logs of guests.
    out: PathBuf,
    /// The first of the two ports of a guest.
    port: u16,
    process: sysinfo::Pid,
    shared_flags: Vec<String>,
}

/// A node of the demo. Its process changes with every restart.
pub(crate) struct Child {
    data_dir: PathBuf,
}

fn no_demo(dir: &Path) -> String {
    format!(
        "no demo is running in {}: start it with `quorate demo`, or specify its data directory with --demo=DIR",
        dir.display()
    )
}

/// A running node and its settings.
struct DemoNode {
    pid: Pid,
    name: String,
    client_url: String,
    data_dir: PathBuf,
    /// The flags that a guest needs as well, to serve the console and to continue the archive if it leads.
    shared_flags: Vec<String>,
}

/// The demo whose data is in `dir`, and its nodes, all of which must run. `out` is the directory of the run.
pub(crate) fn find(dir: &Path, out: &Path) -> anyhow::Result<(Demo, Vec<Node>)> {
    let dir = dir.canonicalize().with_context(|| no_demo(dir))?;
    let mut found = running();
    found.retain(|node| node.data_dir.parent() == Some(&dir));
    if found.is_empty() {
        bail!(no_demo(&dir));
    }
    found.sort_by(|one, other| one.name.cmp(&other.name));
    ensure!(
        found.iter().all(|node| node.client_url.starts_with("http:")),
        "the demo in {} runs with --tls: restart it without --tls to inject faults",
        dir.display()
    );
    let has_data = |name: &String| dir.join(name).join("identity.json").exists();
    for name in (1..).map(|number| format!("n{number}")).take_while(has_data) {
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
        port: kv_process::ports::reserve(2)?,
        out: out.to_owned(),
        dir,
    };
    let node = |found: DemoNode| {
        Ok(Node {
            client: asker(&found.client_url)?,
            client_url: found.client_url,
            name: found.name,
            body: Body::Demo(Child {
                data_dir: found.data_dir,
            }),
            state: State::Up,
        })
    };
    Ok((demo, found.into_iter().map(node).collect::<anyhow::Result<_>>()?))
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

    /// Starts a node that joins the members with these peer URLs.
    pub(crate) fn add(&self, peers: &[String]) -> anyhow::Result<Node> {
        let name = guest_list::add(&self.dir)?;
        let [client_url, peer_url] =
            [self.port, self.port + 1].map(|port| format!("http://127.0.0.1:{port}"));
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
            // As a leader, it must remove nobody.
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
            client: asker(&client_url)?,
            client_url,
            name,
            body: Body::Process(Box::new(own)),
            state: State::Up,
        })
    }
}

impl Child {
    /// Sends SIGKILL and waits until the process has exited.
    pub(crate) async fn kill(&self, within: Duration) -> anyhow::Result<()> {
        self.end(Signal::KILL, within).await
    }

    /// Sends SIGTERM and waits until the process has exited.
    pub(crate) async fn terminate(&self, within: Duration) -> anyhow::Result<()> {
        self.end(Signal::TERM, within).await
    }

    /// Stops or continues the process (SIGSTOP, SIGCONT).
    pub(crate) fn set_paused(&self, paused: bool) -> anyhow::Result<()> {
        let signal = if paused { Signal::STOP } else { Signal::CONT };
        kill_process(self.process()?, signal).context("cannot signal a node")
    }

    async fn end(&self, signal: Signal, within: Duration) -> anyhow::Result<()> {
        let process = self.process()?;
        kill_process(process, signal).context("cannot signal a node")?;
        let exit = async {
            while test_kill_process(process).is_ok() {
                tokio::time::sleep(EXIT_POLL).await;
            }
        };
        let ended = tokio::time::timeout(within, exit).await.is_ok();
        ensure!(ended, "it is still running after {} s", within.as_secs());
        Ok(())
    }

    fn process(&self) -> anyhow::Result<Pid> {
        let found = running().into_iter().find(|node| node.data_dir == self.data_dir);
        found.map(|node| node.pid).with_context(|| {
            Obstacle(format!(
                "no node is running with the data directory {}",
                self.data_dir.display()
            ))
        })
    }
}

/// All nodes running on this machine.
fn running() -> Vec<DemoNode> {
    let mut system = System::new();
    let arguments = ProcessRefreshKind::nothing()
        .without_tasks()
        .with_cmd(UpdateKind::Always);
    system.refresh_processes_specifics(ProcessesToUpdate::All, true, arguments);
    let processes = system.processes().iter();
    processes
        .filter_map(|(pid, process)| found(Pid::from_raw(pid.as_u32().cast_signed())?, process.cmd()))
        .collect()
}

fn found(pid: Pid, line: &[OsString]) -> Option<DemoNode> {
    let words: Vec<&str> = line.iter().map(|word| word.to_str()).collect::<Option<_>>()?;
    let value = |flag: &str| {
        let at = words.iter().position(|word| *word == flag)?;
        words.get(at + 1).map(|value| (*value).to_owned())
    };
    if words.get(1) != Some(&"node") {
        return None;
    }
    let is_shared = |word: &&str| *word == "--demo" || word.starts_with("--archive");
    Some(DemoNode {
        shared_flags: words
            .iter()
            .copied()
            .filter(is_shared)
            .map(str::to_owned)
            .collect(),
        pid,
        name: value("--name")?,
        client_url: value("--advertise-client-urls")?,
        data_dir: value("--data-dir")?.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_known_by_its_arguments() {
        let line = |words: &[&str]| words.iter().map(OsString::from).collect::<Vec<_>>();
        let pid = Pid::from_raw(7).unwrap();
        let words = [
            "quorate",
            "node",
            "--name",
            "n1",
            "--data-dir",
            "/data/n1",
            "--advertise-client-urls",
            "http://127.0.0.1:12379",
        ];
        let node = found(pid, &line(&words)).unwrap();
        assert_eq!(
            (node.name.as_str(), node.client_url.as_str()),
            ("n1", "http://127.0.0.1:12379")
        );
        assert_eq!(node.data_dir, Path::new("/data/n1"));
        assert!(found(pid, &line(&words[..5])).is_none());
        assert!(found(pid, &line(&["quorate", "web"])).is_none());
        assert!(found(pid, &[]).is_none());
    }
}
