//! A wrapper that runs the `quorate` binary in its own directory under the name `kv-client`.
//!
//! It takes the place of a symbolic link, which `cargo build` and `cargo install` cannot create. A
//! separate client binary would take minutes to link.

use std::env;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

fn main() -> ExitCode {
    let reason = exec_quorate();

    // There is no other place to report to if standard error is closed.
    let _ = writeln!(
        io::stderr(),
        "error: {}\nhint: keep kv-client and quorate in the same directory; in a checkout, scripts/build builds both",
        reason
    );
    ExitCode::FAILURE
}

/// Replaces this process, so that signals and the exit code need no forwarding. Returns only the
/// reason for a failure.
fn exec_quorate() -> String {
    let executable = match env::current_exe().and_then(|executable| executable.canonicalize()) {
        Ok(executable) => executable,
        Err(error) => return format!("cannot find the path of this binary: {error}"),
    };
    let quorate = executable.with_file_name("quorate");
    if quorate
        .canonicalize()
        .is_ok_and(|quorate| quorate == executable)
    {
        return format!("{} is kv-client under another name", quorate.display());
    }

    // `quorate` chooses its behavior by the file name in argv[0], and repeats the path in its
    // hints, so the original is kept if possible. Only these two names select the client.
    let mut arg0 = PathBuf::from(env::args_os().next().unwrap_or_default());
    if !arg0.ends_with("kv-client") && !arg0.ends_with("etcdctl") {
        arg0 = executable.with_file_name("kv-client");
    }

    let error = Command::new(&quorate)
        .arg0(arg0)
        .args(env::args_os().skip(1))
        .exec();
    format!("cannot run {}: {error}", quorate.display())
}
