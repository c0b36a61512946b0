//! Runs other programs: commands of the user, and the commands of a node.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;

use kv_process::child::{Group, terminate};
use tokio::process::Command;

use super::exit::{Exit, Failure};
use super::interrupts::Interrupts;

/// The program's name as written in this crate's help texts. The name of the running binary
/// replaces it before they are printed.
pub(super) const CLIENT_PROGRAM: &str = "kv-client";

/// The name under which the client behaves like etcd's.
pub(super) const ETCDCTL: &str = "etcdctl";

/// The program with the commands of a node.
pub(super) const NODE_PROGRAM: &str = "quorate";

/// The command that starts a node, as a user would type it here: this program or, if it is only a
/// client, the one next to it.
pub(super) fn node_command() -> String {
    let mut program = std::env::args_os()
        .next()
        .map(PathBuf::from)
        .unwrap_or_default();
    if program
        .file_name()
        .is_some_and(|name| name == CLIENT_PROGRAM)
    {
        program.set_file_name(NODE_PROGRAM);
    }
    format!("{} node", kv_process::shell::shell_quote(&program))
}

/// The name and value of an environment variable.
type EnvVariable = (&'static str, OsString);

/// A command and its arguments.
#[derive(Clone, Debug)]
pub(super) struct Program {
    words: Vec<OsString>,
}

impl Program {
    /// A program with its arguments.
    pub(super) fn new(name: impl Into<OsString>, args: &[OsString]) -> Program {
        let words = [&[name.into()], args].concat();
        Program { words }
    }

    /// The program and arguments in these words, or `None` if there are none.
    pub(super) fn from_words(words: &[OsString]) -> Option<Program> {
        let (name, args) = words.split_first()?;
        Some(Program::new(name, args))
    }

    /// A shell that will run `line`.
    pub(super) fn from_shell_line(line: &OsString) -> Program {
        Program {
            words: vec!["/bin/sh".into(), "-c".into(), line.clone()],
        }
    }

    /// Runs the program with additional environment variables, and returns its exit code. If a
    /// signal ended it, the exit code is that of a shell (128 plus the signal). The program is
    /// killed if the future is dropped.
    pub(super) async fn run<const N: usize>(
        &self,
        variables: [EnvVariable; N],
    ) -> Result<u8, Failure> {
        let status = self.command(&variables).status().await;
        self.exit_code(status, &variables)
    }

    /// Like `run`, but forwards a stop signal to the program, and waits until it has exited.
    ///
    /// With `as_group`, the program's descendants are signalled and killed with it, because a shell
    /// script does its work in child processes. They get a separate process group, which signals
    /// from a terminal do not reach.
    pub(super) async fn run_forwarding_signals<const N: usize>(
        &self,
        variables: [EnvVariable; N],
        interrupts: &mut Interrupts,
        as_group: bool,
    ) -> Result<u8, Failure> {
        let mut command = self.command(&variables);
        if as_group {
            command.process_group(0);
        }
        let mut child = match command.spawn() {
            Ok(child) => child,
            Err(error) => return self.exit_code(Err(error), &variables),
        };
        // If this future is dropped, dropping `group` kills all its processes.
        let group = as_group.then(|| Group::of(&child));

        let status = loop {
            let stop_signal = async {
                if as_group {
                    interrupts.next().await
                } else {
                    // Ctrl-C in the terminal reaches the program itself.
                    interrupts.wait_for_sigterm().await
                }
            };
            tokio::select! {
                status = child.wait() => break status,
                () = stop_signal => terminate(&child, as_group),
            }
        };

        if let Some(group) = group {
            // The program has exited, so its background processes are no longer killed on drop.
            group.release();
        }
        self.exit_code(status, &variables)
    }

    fn command(&self, variables: &[EnvVariable]) -> Command {
        let mut command = Command::new(&self.words[0]);
        command
            .args(&self.words[1..])
            .envs(variables.iter().cloned())
            .kill_on_drop(true);
        command
    }

    /// The exit code as a shell reports it: 128 plus the signal, if one has ended the program.
    fn exit_code(
        &self,
        status: io::Result<ExitStatus>,
        variables: &[EnvVariable],
    ) -> Result<u8, Failure> {
        let status = status.map_err(|error| self.spawn_failure(&error, variables))?;
        let code = status.code().or(status.signal().map(|signal| 128 + signal));
        Ok(code
            .and_then(|code| u8::try_from(code).ok())
            .unwrap_or(u8::MAX))
    }

    /// Explains why the program has not started. The limits differ between systems, so they are not
    /// checked beforehand.
    fn spawn_failure(&self, error: &io::Error, variables: &[EnvVariable]) -> Failure {
        let message = |reason: &str| {
            format!(
                "{} cannot be run: {reason}",
                self.words[0].to_string_lossy()
            )
        };
        let words = self.words.iter().map(|word| ("an argument", word));
        let mut inputs = words.chain(variables.iter().map(|(name, value)| (*name, value)));

        if error.kind() == io::ErrorKind::ArgumentListTooLong
            && let Some((name, value)) = inputs.clone().max_by_key(|(_, value)| value.len())
        {
            let reason = format!(
                "{name} has {} bytes, which is too long for the operating system (Linux allows 128 KiB)",
                value.len()
            );
            let hint =
                "let the command read large keys and values from standard input, or with `get`";
            return Failure::new(Exit::Other, message(&reason), hint);
        }

        if let Some((name, _)) = inputs.find(|(_, value)| value.as_encoded_bytes().contains(&0)) {
            let reason =
                format!("{name} contains a NUL byte, which the operating system cannot pass on");
            return Failure::usage(message(&reason), "use a name or argument without it");
        }

        Failure::usage(
            message(&error.to_string()),
            "check the name of the command, and pass its arguments as separate words",
        )
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::AsyncReadExt;
    use tokio::net::unix::pipe;

    use super::*;

    #[tokio::test]
    async fn cancelled_script_kills_its_child_processes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pipe");
        let mkfifo_status = std::process::Command::new("mkfifo").arg(&path).status();
        assert!(mkfifo_status.unwrap().success());
        let mut pipe = pipe::OpenOptions::new().open_receiver(&path).unwrap();

        // The process in the background keeps the pipe open for as long as it runs.
        let line = format!("(echo; exec sleep 600) >{} & wait", path.display());
        let script = Program::from_shell_line(&line.into());
        let mut interrupts = Interrupts::listen().unwrap();
        let as_group = true;
        tokio::select! {
            code = script.run_forwarding_signals([], &mut interrupts, as_group) => panic!("ended: {code:?}"),
            started = pipe.read_u8() => assert_eq!(started.unwrap(), b'\n'),
        }

        let mut rest = Vec::new();
        let pipe_closed =
            tokio::time::timeout(Duration::from_secs(60), pipe.read_to_end(&mut rest));
        pipe_closed.await.expect("it still runs").unwrap();
    }
}
