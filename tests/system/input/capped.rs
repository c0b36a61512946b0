//! Runs commands of the client under caps on memory and on the size of files, which stand for a
//! small machine.

use std::io::Read;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_harness::{Execute, Finished, quorate_path};

/// `quorate ARGS` in a directory that is also the one for temporary files, with 600 MB of memory
/// and 64 MB for each file.
pub(super) fn command(dir: &Path, args: &[&str]) -> Command {
    let mut command = Command::new("bash");
    command.args(["-c", r#"ulimit -c 0 -d 614400 -f 65536 && exec "$0" "$@""#]);
    command.arg(quorate_path()).args(args);
    // The stacks of threads count as memory.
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
