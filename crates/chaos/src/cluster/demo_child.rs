//! Finds the node processes of `quorate demo` by their command lines, and sends signals to them.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System, UpdateKind};

use crate::finding::Obstacle;

/// Pause between two checks whether a node has exited. There is no portable way to wait for a process that is not a child.
const EXIT_POLL: Duration = Duration::from_millis(2);

/// A node of the demo. Its process changes with every restart.
pub(crate) struct Child {
    pub(super) data_dir: PathBuf,
}

/// A running node and its settings.
pub(super) struct DemoNode {
    pub(super) pid: Pid,
    pub(super) name: String,
    pub(super) client_url: String,
    pub(super) data_dir: PathBuf,
    /// The flags that a guest needs as well, to serve the console and to continue the archive if it leads.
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
pub(super) fn running() -> Vec<DemoNode> {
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
    use std::path::Path;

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
