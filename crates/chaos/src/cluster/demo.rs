//! The cluster of a running `quorate demo` on this machine. The nodes are child processes of the demo, which
//! restarts them when they exit. They are identified by their command line.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use kv_process::errln;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System, UpdateKind};

use super::node::{Body, Node, State, asker};

/// Pause between two checks whether a node has exited. There is no portable way to wait for a process that is not a child.
const EXIT_POLL: Duration = Duration::from_millis(2);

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
}

/// The nodes of the demo whose data is in `dir`.
pub(crate) fn nodes(dir: &Path) -> anyhow::Result<Vec<Node>> {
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
        if found.iter().all(|node| node.name != name) {
            errln!(
                "warning: {name} is not running, so a fault may cost the cluster its quorum. If you killed it in the console, start it there."
            );
        }
    }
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
    found.into_iter().map(node).collect()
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
            format!(
                "no node is running with the data directory {}",
                self.data_dir.display()
            )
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
    Some(DemoNode {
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
