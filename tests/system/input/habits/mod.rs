//! The client in everyday shell use: mistakes, pasted hints, files and editors.

mod edit;
mod guards;
mod members;
mod values;

use std::os::unix::fs::symlink;
use std::process::Command;

use quorate_harness::{Execute, Finished, quorate_path};
use tempfile::TempDir;

use crate::etcdctl::target::Target;

/// A directory with `./kv` and `./etcdctl`, which connect to a store.
struct Shell {
    /// The server under test.
    target: Target,
    dir: TempDir,
}

impl Shell {
    fn new(target: Target) -> Shell {
        let dir = tempfile::tempdir().unwrap();
        for name in ["kv", "etcdctl"] {
            symlink(quorate_path(), dir.path().join(name)).unwrap();
        }
        Shell { target, dir }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("sh");
        command
            .args(["-ec", line])
            .current_dir(self.dir.path())
            .env_remove("VISUAL")
            .env("TMPDIR", self.dir.path())
            .env("ETCDCTL_ENDPOINTS", self.target.endpoint())
            .env("ETCDCTL_DIAL_TIMEOUT", "60s")
            .env("ETCDCTL_COMMAND_TIMEOUT", "60s");
        command
    }

    /// Runs a command line that may fail.
    fn run(&self, line: &str) -> Finished {
        self.command(line).run()
    }

    /// Runs a command line that must succeed, and returns its standard output.
    #[track_caller]
    fn output(&self, line: &str) -> String {
        self.run(line).assert_success()
    }

    /// Runs the command that was printed after `label`, and returns its standard output.
    /// `ETCDCTL_ENDPOINTS` is invalid, so the command must contain the store's address.
    #[track_caller]
    fn run_suggested_command(&self, output: &Finished, label: &str) -> String {
        let text = output.stderr_text();
        let found = text.lines().find_map(|line| line.split_once(label));
        let (_, line) = found.unwrap_or_else(|| panic!("no {label:?}: {output:?}"));
        self.command(line)
            .env("ETCDCTL_ENDPOINTS", "not an address")
            .run()
            .assert_success()
    }
}
