//! One process of a test cluster.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use super::{PROGRAM_VARIABLE, TestClusterBuilder};
use crate::{Client, Config, Error};

/// Below the ports that the system gives to outgoing connections, so that a node which restarts
/// finds its ports free.
const PORTS: Range<u16> = 15_000..30_000;
const PORT_ATTEMPTS: usize = 1000;
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
const REPORTED_LOG_LINES: usize = 20;

#[derive(Debug)]
pub(super) struct Node {
    name: String,
    command: Command,
    log: PathBuf,
    client_port: Port,
    _peer_port: Port,
    process: Option<Child>,
    is_paused: bool,
}

/// A TCP port that no other test takes. A UDP socket with the same number marks it, also while the
/// node does not listen.
#[derive(Debug)]
struct Port {
    number: u16,
    _marker: UdpSocket,
}

pub(super) fn prepare_all(settings: &TestClusterBuilder, dir: &Path) -> io::Result<Vec<Node>> {
    let name_of = |index: usize| format!("node-{index}");
    let peer_ports = (0..settings.node_count).map(|_| Port::reserve());
    let peer_ports = peer_ports.collect::<io::Result<Vec<Port>>>()?;
    let members = peer_ports.iter().enumerate();
    let members = members.map(|(index, port)| format!("{}={}", name_of(index), port.url()));
    let members = members.collect::<Vec<_>>().join(",");

    let mut nodes = Vec::new();
    for (index, peer_port) in peer_ports.into_iter().enumerate() {
        let (name, client_port) = (name_of(index), Port::reserve()?);
        let mut command = isolated_command(&settings.program);
        command
            .args(["node", "--name", &name, "--initial-cluster", &members])
            .args(["--listen-client-urls", &client_port.url()])
            .args(["--advertise-client-urls", &client_port.url()])
            .args(["--listen-peer-urls", &peer_port.url()])
            .args(["--initial-advertise-peer-urls", &peer_port.url()])
            .arg("--data-dir")
            .arg(dir.join(&name))
            .args(&settings.flags);

        nodes.push(Node {
            log: dir.join(format!("{name}.log")),
            name,
            command,
            client_port,
            _peer_port: peer_port,
            process: None,
            is_paused: false,
        });
    }
    Ok(nodes)
}

/// A command that ends with this process, and that no variable can point at a real cluster's files.
fn isolated_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("QUORATE_") || text.starts_with("ETCD") {
            command.env_remove(&name);
        }
    }

    command.env("QUORATE_EXIT_WITH_PARENT", "1");
    command.stdin(Stdio::piped());
    // A paused node cannot notice that this process has ended. The system continues the stopped
    // members of a process group that has lost its parent.
    command.process_group(0);
    command
}

impl Node {
    pub(super) fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.client_port.number)
    }

    pub(super) fn is_running(&self) -> bool {
        self.process.is_some() && !self.is_paused
    }

    pub(super) fn start(&mut self) -> io::Result<()> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let process = self.command.stdout(log.try_clone()?).stderr(log).spawn();

        self.process = Some(process.map_err(|error| {
            let program = self.command.get_program().display();
            let remedy = format!("install Quorate, or set {PROGRAM_VARIABLE} to its path");
            io::Error::new(
                error.kind(),
                format!("cannot run {program}: {error}; {remedy}"),
            )
        })?);
        Ok(())
    }

    pub(super) fn kill(&mut self) -> io::Result<()> {
        if let Some(mut process) = self.process.take() {
            process.kill()?;
            process.wait()?;
        }
        self.is_paused = false;
        Ok(())
    }

    pub(super) fn pause(&mut self) -> io::Result<()> {
        let pid = self.pid()?;
        kill_process(pid, Signal::STOP)?;
        self.is_paused = true;

        // The node could answer a request until the signal has stopped all its threads.
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(pid), options)?;
        Ok(())
    }

    pub(super) fn resume(&mut self) -> io::Result<()> {
        kill_process(self.pid()?, Signal::CONT)?;
        self.is_paused = false;
        Ok(())
    }

    /// Checks that the process exists, because its ID may otherwise belong to another one.
    fn pid(&mut self) -> io::Result<Pid> {
        self.check_alive()?;
        let pid = self.process.as_ref().map(Pid::from_child);
        pid.ok_or_else(|| io::Error::other(format!("{} has been killed", self.name)))
    }

    /// Fails if the node was started and has exited by itself.
    pub(super) fn check_alive(&mut self) -> io::Result<()> {
        match self.process.as_mut().map(Child::try_wait).transpose()? {
            Some(Some(status)) => Err(self.failure(&format!("has ended ({status})"))),
            _ => Ok(()),
        }
    }

    /// Whether the node answers a linearizable read or, without `has_quorum`, reports its status.
    pub(super) async fn answers(&self, has_quorum: bool) -> bool {
        let Ok(client) = self.probe_client() else {
            return false;
        };

        let answer = if has_quorum {
            client.keys().get("health").await.map(drop)
        } else {
            client.status(&self.endpoint()).await.map(drop)
        };
        // The test may have enabled authentication.
        answer.as_ref().err().is_none_or(Error::is_refusal)
    }

    pub(super) async fn is_leader(&self) -> io::Result<bool> {
        // A leader that was paused takes itself for the leader until it has reached a quorum.
        let has_quorum = true;
        if !self.answers(has_quorum).await {
            return Ok(false);
        }

        let client = self.probe_client().map_err(io::Error::other)?;
        match client.status(&self.endpoint()).await {
            Ok(status) => Ok(status.header.unwrap_or_default().member_id == status.leader),
            Err(error) if error.is_refusal() => Err(io::Error::other(error)),
            Err(_) => Ok(false),
        }
    }

    fn probe_client(&self) -> Result<Client, Error> {
        Client::new(Config {
            request_timeout: PROBE_TIMEOUT,
            ..Config::new([self.endpoint()])
        })
    }

    pub(super) fn failure(&self, what: &str) -> io::Error {
        let log = fs::read(&self.log).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(REPORTED_LOG_LINES)..].join("\n");
        io::Error::other(format!("{} {what}. Its log ends with:\n{tail}", self.name))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // A node that cannot be killed still stops, because its standard input is closed.
        let _ = self.kill();
    }
}

impl Port {
    fn reserve() -> io::Result<Port> {
        let mut numbers = (0..PORT_ATTEMPTS).map(|_| rand::random_range(PORTS));
        let port = numbers.find_map(|number| {
            let marker = UdpSocket::bind((Ipv4Addr::LOCALHOST, number)).ok()?;
            TcpListener::bind((Ipv4Addr::LOCALHOST, number)).ok()?;
            Some(Port {
                number,
                _marker: marker,
            })
        });
        port.ok_or_else(|| io::Error::other("found no free port on 127.0.0.1"))
    }

    fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.number)
    }
}
