//! Runs Quorate's servers as child processes. They stop when the process that started them ends.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use rustix::process::{Pid, WaitId, WaitIdOptions, kill_process, kill_process_group, waitid};
use tokio::process::{Child, ChildStdin, Command};

pub use rustix::process::Signal;

/// The environment variable that makes a child stop when its standard input is closed. The kernel
/// closes it when the parent exits for any reason.
pub const EXIT_WITH_PARENT: &str = "QUORATE_EXIT_WITH_PARENT";
/// The only `QUORATE_` variable that children inherit. Others could give the nodes of a cluster
/// settings that do not fit together.
const INHERITED_VARIABLE: &str = "QUORATE_LOG_LEVEL";

/// A [`Program::prefix`] for third-party programs, which do not exit when their standard input is
/// closed. With it, the kernel kills them when the thread that started them ends.
pub const KILL_WITH_PARENT_PREFIX: [&str; 3] = ["setpriv", "--pdeathsig", "KILL"];

/// The flags that give a node its place in a cluster. etcd has the same ones.
#[derive(Debug, Clone, Copy)]
pub struct NodeFlags<'a> {
    /// The name of the member.
    pub name: &'a str,
    /// The node's data directory.
    pub data_dir: &'a Path,
    /// Where it listens for clients, and what it advertises to them.
    pub client_url: &'a str,
    /// The URL at which the node listens for peers, and which it advertises to them.
    pub peer_url: &'a str,
    /// The name and the peer URL of every member, including this one.
    pub members: &'a [(String, String)],
    /// Whether it has been added to a running cluster, instead of founding one with the other
    /// members.
    pub is_added: bool,
}

impl NodeFlags<'_> {
    /// The arguments that follow `quorate node` or `etcd`: each flag, and then its value.
    #[must_use]
    pub fn arguments(&self) -> Vec<String> {
        let members: Vec<String> = self
            .members
            .iter()
            .map(|(name, url)| format!("{name}={url}"))
            .collect();
        let state = if self.is_added { "existing" } else { "new" };

        let flags = [
            ["--name", self.name],
            ["--data-dir", &self.data_dir.to_string_lossy()],
            ["--listen-client-urls", self.client_url],
            ["--advertise-client-urls", self.client_url],
            ["--listen-peer-urls", self.peer_url],
            ["--initial-advertise-peer-urls", self.peer_url],
            ["--initial-cluster", &members.join(",")],
            ["--initial-cluster-state", state],
        ];
        flags
            .as_flattened()
            .iter()
            .map(ToString::to_string)
            .collect()
    }
}

/// A program to start.
#[derive(Debug, Clone, Default)]
pub struct Program {
    /// Words before the program on the command line, such as a command that enters a namespace.
    pub prefix: Vec<String>,
    /// The program.
    pub binary: PathBuf,
    /// The command-line arguments.
    pub arguments: Vec<String>,
    /// Environment variables in addition to those of this process.
    pub environment: Vec<(String, String)>,
}

impl Program {
    /// Starts the program, with its output going to `log`. It gets its own process group, so that
    /// Ctrl-C in a terminal reaches only the parent. It is killed when the [`Running`] is dropped.
    /// Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// If the program cannot be run.
    pub fn start(&self, log: File) -> io::Result<Running> {
        let mut words = self
            .prefix
            .iter()
            .map(PathBuf::from)
            .chain([self.binary.clone()]);
        let mut command = Command::new(words.next().unwrap_or_default());
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if text.starts_with("QUORATE_") && text != INHERITED_VARIABLE {
                command.env_remove(&name);
            }
        }

        let mut child = command
            .args(words)
            .args(&self.arguments)
            .envs(self.environment.iter().cloned())
            .env(EXIT_WITH_PARENT, "1")
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| {
                let text = format!("cannot run {}: {error}", self.binary.display());
                io::Error::new(error.kind(), text)
            })?;

        // Taken out of `child`, because waiting for a child closes its standard input.
        let stdin = child.stdin.take();
        let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        Ok(Running {
            pid: pid.ok_or_else(|| io::Error::other("the process has no id"))?,
            child,
            _stdin: stdin,
        })
    }
}

/// A program that can be started again after it has ended.
#[derive(Debug)]
pub struct Restartable {
    /// What the next start runs.
    pub program: Program,
    /// The file to which the output is appended.
    pub log: PathBuf,
    /// The process, until it was stopped or has been seen to have ended.
    pub running: Option<Running>,
}

impl Restartable {
    /// Starts the program.
    ///
    /// # Errors
    /// If it is already running, its log cannot be opened, or the program cannot be run.
    pub fn start(&mut self) -> io::Result<()> {
        if self.running.is_some() {
            return Err(io::Error::other("it is already running"));
        }

        let log = File::options().create(true).append(true).open(&self.log);
        let log = log.map_err(|error| {
            let message = format!("cannot open {}: {error}", self.log.display());
            io::Error::new(error.kind(), message)
        })?;

        self.running = Some(self.program.start(log)?);
        Ok(())
    }

    /// The exit status, if the process has exited. It is returned only once. `None` if the process
    /// is still running, or was not started, or was stopped through this type.
    ///
    /// # Errors
    /// If the system call fails.
    pub fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        let Some(running) = &mut self.running else {
            return Ok(None);
        };

        let status = running.ended()?;
        if status.is_some() {
            self.running = None;
        }
        Ok(status)
    }

    /// Waits until the process has ended. If that takes longer than `timeout`, it is killed.
    ///
    /// # Errors
    /// If it is not running, or had to be killed.
    pub async fn wait(&mut self, timeout: Duration) -> io::Result<ExitStatus> {
        let Some(running) = &mut self.running else {
            return Err(io::Error::other("it is not running"));
        };

        let result = tokio::time::timeout(timeout, running.wait()).await;
        if result.is_err() {
            running.kill().await?;
        }
        self.running = None;
        result?
    }

    /// Sends SIGTERM, and then does the same as [`Restartable::wait`].
    ///
    /// # Errors
    /// As for [`Restartable::wait`].
    pub async fn terminate(&mut self, timeout: Duration) -> io::Result<ExitStatus> {
        if let Some(running) = &self.running {
            running.signal(Signal::TERM)?;
        }
        self.wait(timeout).await
    }

    /// Kills the process, if it is running, and waits until it has ended.
    ///
    /// # Errors
    /// If the system call fails.
    pub async fn kill(&mut self) -> io::Result<()> {
        match self.running.take() {
            Some(mut running) => running.kill().await,
            None => Ok(()),
        }
    }
}

/// The process group of a child that was started with `process_group(0)`. All its processes are
/// killed when this is dropped. It holds `None` if there is nothing to kill, as after `release`.
#[derive(Debug)]
pub struct Group(Option<Pid>);

impl Group {
    /// The group of a child that has not been waited for.
    #[must_use]
    pub fn of(child: &Child) -> Group {
        Group(child.id().and_then(|id| Pid::from_raw(id.cast_signed())))
    }

    /// Drops this guard without killing the processes in the group.
    pub fn release(mut self) {
        self.0 = None;
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            // Fails only if all processes of the group have ended.
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}

/// Sends SIGTERM to a child or, if `whole_group` is set, to its entire process group. In that case
/// the child must have been started with `process_group(0)`.
pub fn terminate(child: &Child, whole_group: bool) {
    // A child has no ID once it has been reaped.
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
        // Fails only if it has ended.
        let _ = if whole_group {
            kill_process_group(pid, Signal::TERM)
        } else {
            kill_process(pid, Signal::TERM)
        };
    }
}

/// A running child process.
#[derive(Debug)]
pub struct Running {
    child: Child,
    pid: Pid,
    /// Closed when this is dropped, which tells the child to stop.
    _stdin: Option<ChildStdin>,
}

impl Running {
    /// The process ID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.pid.as_raw_nonzero().get().cast_unsigned()
    }

    /// Sends a signal to the process, and to those that it has started.
    ///
    /// # Errors
    /// If the process has ended, or the system call fails.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        // After `wait` or `ended` has reaped the process, its ID may belong to another one.
        match self.child.id() {
            Some(_) => Ok(kill_process_group(self.pid, signal)?),
            None => Err(io::Error::new(
                io::ErrorKind::NotFound,
                "the process has ended",
            )),
        }
    }

    /// The exit status, if the process has ended.
    ///
    /// # Errors
    /// If the system call fails.
    pub fn ended(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Waits until the process has ended.
    ///
    /// # Errors
    /// If the system call fails.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        self.child.wait().await
    }

    /// Sends SIGKILL and waits until the process has ended.
    ///
    /// # Errors
    /// If the system call fails.
    pub async fn kill(&mut self) -> io::Result<()> {
        self.signal(Signal::KILL)?;
        self.wait().await.map(drop)
    }

    /// Kills the remaining processes in the process group of the child.
    pub fn kill_rest(&self) {
        // The process group is empty by now, unless the child was a wrapper such as a shell.
        let _ = kill_process_group(self.pid, Signal::KILL);
    }

    /// Like [`Running::kill`], but blocks the current thread.
    ///
    /// # Errors
    /// If the system call fails.
    pub fn kill_now(self) -> io::Result<()> {
        self.signal(Signal::KILL)?;
        // `NOWAIT` leaves it to tokio, which owns the child, to reap the process.
        waitid(
            WaitId::Pid(self.pid),
            WaitIdOptions::EXITED | WaitIdOptions::NOWAIT,
        )?;
        Ok(())
    }
}
