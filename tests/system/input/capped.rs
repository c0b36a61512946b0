//! Runs commands of the client under caps on memory and on the size of files, which stand for a small machine.

use std::io::{self, Read};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::harness::QUORATE;

/// How a command has ended.
#[derive(Debug)]
pub(super) struct Ended {
    /// `None` if a signal has ended it, as each of the caps does.
    pub(super) code: Option<i32>,
    pub(super) out: String,
    pub(super) err: String,
}

impl Ended {
    #[track_caller]
    pub(super) fn assert_ok(self) -> String {
        assert_eq!(self.code, Some(0), "{self:?}");
        self.out
    }

    #[track_caller]
    pub(super) fn assert_refused(&self, code: i32, cause: &str) {
        assert!(
            self.code == Some(code) && self.err.contains(cause),
            "{cause}: {self:?}"
        );
    }
}

/// `quorate ARGS` in a directory that is also the one for temporary files, with 600 MB of memory and 64 MB for each file.
pub(super) fn command(dir: &Path, args: &[&str]) -> Command {
    let mut command = Command::new("bash");
    command.args(["-c", r#"ulimit -c 0 -d 614400 -f 65536 && exec "$0" "$@""#]);
    command.arg(QUORATE).args(args);
    // The stacks of threads count as memory.
    command.env("TOKIO_WORKER_THREADS", "2");
    command.current_dir(dir).env("TMPDIR", dir);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Runs a [`command`] to its end. The input may have none.
pub(super) fn run(dir: &Path, args: &[&str], mut input: impl Read + Send) -> Ended {
    let mut child = command(dir, args).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let output = std::thread::scope(|scope| {
        // The command does not have to read all of it.
        scope.spawn(move || io::copy(&mut input, &mut stdin));
        child.wait_with_output().unwrap()
    });
    Ended {
        code: output.status.code(),
        out: String::from_utf8_lossy(&output.stdout).into_owned(),
        err: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}
