//! Finds the child processes of `quorate demo` by their command lines, and sends signals to them.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System, UpdateKind};

use crate::harness_check::HarnessError;

/// Pause between two checks whether a process has exited. There is no portable way to wait for a
/// process that is not a child.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The name of the demo's balancer.
pub(super) const BALANCER_NAME: &str = "balancer";

/// A child of the demo. Its process changes with every restart.
pub(crate) enum DemoChild {
    /// The node with this data directory.
    Node(PathBuf),
    /// The balancer or a web app.
    Server {
        demo: sysinfo::Pid,
        name: &'static str,
    },
}

/// A process on this machine.
struct ProcessInfo {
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
    /// The flags that a guest (a node that the chaos run adds) must copy, so that it serves the
    /// console, and continues the archive if it becomes the leader.
    pub(super) guest_flags: Vec<String>,
}

impl DemoChild {
    /// Sends SIGKILL and waits until the process has exited.
    pub(crate) async fn kill(&self, timeout: Duration) -> anyhow::Result<()> {
        self.signal_and_wait(Signal::KILL, timeout).await
    }

    /// Sends SIGTERM and waits until the process has exited.
    pub(crate) async fn terminate(&self, timeout: Duration) -> anyhow::Result<()> {
        self.signal_and_wait(Signal::TERM, timeout).await
    }

    /// Stops or continues the process (SIGSTOP, SIGCONT).
    pub(crate) fn set_paused(&self, paused: bool) -> anyhow::Result<()> {
        let signal = if paused { Signal::STOP } else { Signal::CONT };
        kill_process(self.find_process()?.pid, signal)
            .context("cannot signal a process of the demo")
    }

    async fn signal_and_wait(&self, signal: Signal, timeout: Duration) -> anyhow::Result<()> {
        let pid = self.find_process()?.pid;
        kill_process(pid, signal).context("cannot signal a process of the demo")?;

        let exit = async {
            // This sends no signal: it only checks that the process exists.
            while test_kill_process(pid).is_ok() {
                tokio::time::sleep(EXIT_POLL_INTERVAL).await;
            }
        };
        let has_exited = tokio::time::timeout(timeout, exit).await.is_ok();
        ensure!(
            has_exited,
            "it is still running after {} s",
            timeout.as_secs()
        );
        Ok(())
    }

    /// The command line of the process that currently runs this child.
    pub(super) fn arguments(&self) -> anyhow::Result<Vec<String>> {
        Ok(self.find_process()?.arguments)
    }

    fn find_process(&self) -> anyhow::Result<ProcessInfo> {
        let found = list_processes()
            .into_iter()
            .find(|process| self.matches_process(process));
        // A `HarnessError` makes a check undecided, instead of counting as a violation.
        found.with_context(|| {
            HarnessError(match self {
                DemoChild::Node(dir) => format!(
                    "no node is running with the data directory {}",
                    dir.display()
                ),
                DemoChild::Server { name, .. } => {
                    format!("{name} is not running: see the output of the demo")
                }
            })
        })
    }

    fn matches_process(&self, process: &ProcessInfo) -> bool {
        match self {
            DemoChild::Node(dir) => parse_node_arguments(process.pid, &process.arguments)
                .is_some_and(|node| node.data_dir == *dir),
            DemoChild::Server { demo, name } => {
                process.parent == Some(*demo)
                    && server_name(&process.arguments).as_deref() == Some(name)
            }
        }
    }
}

fn list_processes() -> Vec<ProcessInfo> {
    // This fails only on a system that sysinfo does not support.
    let Ok(mut system) = System::new() else {
        return Vec::new();
    };
    let refresh_kind = ProcessRefreshKind::nothing()
        .without_tasks()
        .with_cmd(UpdateKind::Always);
    let remove_dead_processes = true;
    system.refresh_processes_specifics(ProcessesToUpdate::All, remove_dead_processes, refresh_kind);

    let processes = system.processes().iter().filter_map(|(pid, process)| {
        let arguments = process
            .cmd()
            .iter()
            .map(|word| word.to_str().map(str::to_owned));
        Some(ProcessInfo {
            pid: Pid::from_raw(pid.as_u32().cast_signed())?,
            parent: process.parent(),
            arguments: arguments.collect::<Option<_>>()?,
        })
    });
    processes.collect()
}

/// All nodes running on this machine.
pub(super) fn running_nodes() -> Vec<DemoNode> {
    let processes = list_processes().into_iter();
    processes
        .filter_map(|process| parse_node_arguments(process.pid, &process.arguments))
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

/// The name of the balancer or web app with this command line; `None` for other processes.
fn server_name(arguments: &[String]) -> Option<String> {
    let subcommand = arguments.get(1)?;
    match subcommand.as_str() {
        "balancer" => Some(BALANCER_NAME.to_owned()),
        "web" => flag_value(arguments, "--host-name"),
        _ => None,
    }
}

fn parse_node_arguments(pid: Pid, arguments: &[String]) -> Option<DemoNode> {
    let subcommand = arguments.get(1)?;
    if subcommand != "node" {
        return None;
    }

    let guest_flags = arguments
        .iter()
        .filter(|word| *word == "--demo" || word.starts_with("--archive"));
    Some(DemoNode {
        guest_flags: guest_flags.cloned().collect(),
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
    fn node_settings_are_parsed_from_its_arguments() {
        let to_arguments =
            |words: &[&str]| words.iter().map(ToString::to_string).collect::<Vec<_>>();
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

        let node = parse_node_arguments(pid, &to_arguments(&words)).unwrap();
        assert_eq!(
            (node.name.as_str(), node.client_url.as_str()),
            ("n1", "http://127.0.0.1:12379")
        );
        assert_eq!(node.data_dir, Path::new("/data/n1"));

        let truncated = &words[..5];
        assert!(parse_node_arguments(pid, &to_arguments(truncated)).is_none());
        assert!(parse_node_arguments(pid, &to_arguments(&["quorate", "web"])).is_none());
        assert!(parse_node_arguments(pid, &[]).is_none());
    }
}
