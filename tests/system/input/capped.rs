//! Runs client commands with caps on memory and file size, to simulate a small machine.

use std::io::Read;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_harness::{Execute, Finished, quorate_path};

/// Builds `quorate ARGS`, limited to 600 MiB of memory and 64 MiB per file. `dir` is its working
/// directory and also holds its temporary files.
pub(super) fn command(dir: &Path, args: &[&str]) -> Command {
    let mut command = Command::new("bash");
    command.args(["-c", r#"ulimit -c 0 -d 614400 -f 65536 && exec "$0" "$@""#]);
    command.arg(quorate_path()).args(args);
    // Thread stacks count toward the memory cap, so their number must not depend on the machine.
    command.env("TOKIO_WORKER_THREADS", "2");
    command.current_dir(dir).env("TMPDIR", dir);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Runs a [`command`] to completion. If it exceeds a cap, a signal ends it.
pub(super) fn run(dir: &Path, args: &[&str], input: impl Read + Send) -> Finished {
    command(dir, args).run_with_input(input)
}
