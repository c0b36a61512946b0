//! Finds the child processes of `quorate demo` by their command lines, and sends signals to them.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System, UpdateKind};

use crate::finding::Obstacle;

/// Pause between two checks whether a process has exited. There is no portable way to wait for a
/// process that is not a child.
const EXIT_POLL: Duration = Duration::from_millis(2);

/// The name of the demo's balancer.
pub(super) const BALANCER: &str = "balancer";

/// A child of the demo. Its process changes with every restart.
pub(crate) enum Child {
    /// The node with this data directory.
    Node(PathBuf),
    /// The balancer or a web app.
    Server {
        demo: sysinfo::Pid,
        name: &'static str,
    },
}

/// A process on this machine.
struct Process {
    pid: Pid,
    parent: Option<sysinfo::Pid>,
    arguments: Vec<String>,
}

/// A running node and its settings.
pub(super) struct DemoNode {
    pub(super) pid: Pid,
    pub(super) name: String,
    pub(super) client_url: String,
    pub(super) data_dir: PathBuf,
    /// The flags that a guest needs as well, to serve the console and to continue the archive if it
    /// leads.
    pub(super) shared_flags: Vec<String>,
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
        kill_process(self.process()?.pid, signal).context("cannot signal a process of the demo")
    }

    async fn end(&self, signal: Signal, within: Duration) -> anyhow::Result<()> {
        let process = self.process()?.pid;
        kill_process(process, signal).context("cannot signal a process of the demo")?;
        let exit = async {
            while test_kill_process(process).is_ok() {
                tokio::time::sleep(EXIT_POLL).await;
            }
        };
        let ended = tokio::time::timeout(within, exit).await.is_ok();
        ensure!(ended, "it is still running after {} s", within.as_secs());
        Ok(())
    }

    /// The command line of the current process.
    pub(super) fn arguments(&self) -> anyhow::Result<Vec<String>> {
        Ok(self.process()?.arguments)
    }

    fn process(&self) -> anyhow::Result<Process> {
        let found = processes()
            .into_iter()
            .find(|process| self.runs_as(process));
        found.with_context(|| {
            Obstacle(match self {
                Child::Node(dir) => format!(
                    "no node is running with the data directory {}",
                    dir.display()
                ),
                Child::Server { name, .. } => {
                    format!("{name} is not running: see the output of the demo")
                }
            })
        })
    }

    fn runs_as(&self, process: &Process) -> bool {
        match self {
            Child::Node(dir) => {
                found(process.pid, &process.arguments).is_some_and(|node| node.data_dir == *dir)
            }
            Child::Server { demo, name } => {
                process.parent == Some(*demo)
                    && server_name(&process.arguments).as_deref() == Some(name)
            }
        }
    }
}

fn processes() -> Vec<Process> {
    let mut system = System::new();
    let arguments = ProcessRefreshKind::nothing()
        .without_tasks()
        .with_cmd(UpdateKind::Always);
    system.refresh_processes_specifics(ProcessesToUpdate::All, true, arguments);

    let processes = system.processes().iter().filter_map(|(pid, process)| {
        let arguments = process
            .cmd()
            .iter()
            .map(|word| word.to_str().map(str::to_owned));
        Some(Process {
            pid: Pid::from_raw(pid.as_u32().cast_signed())?,
            parent: process.parent(),
            arguments: arguments.collect::<Option<_>>()?,
        })
    });
    processes.collect()
}

/// All nodes running on this machine.
pub(super) fn running() -> Vec<DemoNode> {
    let processes = processes().into_iter();
    processes
        .filter_map(|process| found(process.pid, &process.arguments))
        .collect()
}

/// The argument that follows a flag.
pub(super) fn flag_value(arguments: &[String], flag: &str) -> Option<String> {
    arguments
        .iter()
        .skip_while(|word| *word != flag)
        .nth(1)
        .cloned()
}

fn server_name(arguments: &[String]) -> Option<String> {
    match arguments.get(1)?.as_str() {
        "balancer" => Some(BALANCER.to_owned()),
        "web" => flag_value(arguments, "--host-name"),
        _ => None,
    }
}

fn found(pid: Pid, arguments: &[String]) -> Option<DemoNode> {
    if arguments.get(1)? != "node" {
        return None;
    }
    let shared_flags = arguments
        .iter()
        .filter(|word| *word == "--demo" || word.starts_with("--archive"));
    Some(DemoNode {
        shared_flags: shared_flags.cloned().collect(),
        pid,
        name: flag_value(arguments, "--name")?,
        client_url: flag_value(arguments, "--advertise-client-urls")?,
        data_dir: flag_value(arguments, "--data-dir")?.into(),
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn a_node_is_known_by_its_arguments() {
        let line = |words: &[&str]| words.iter().map(ToString::to_string).collect::<Vec<_>>();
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
