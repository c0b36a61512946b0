//! Prints the shell scripts of the container image. The Dockerfile extracts them from this binary,
//! because its build context may contain no other file.

use std::{env, process::ExitCode};

use kv_process::{errln, output};

/// Answers `quorate --image-script NAME`. Returns `None` for any other command line.
///
/// This bypasses clap, so that it stays out of the help, completions and suggestions.
pub(crate) fn print_if_requested() -> Option<ExitCode> {
    let mut arguments = env::args_os().skip(1);
    if arguments.next()? != "--image-script" {
        return None;
    }

    let script = match arguments.next()?.to_str()? {
        "entrypoint" => include_str!("../deploy/docker/entrypoint"),
        "instance-name" => include_str!("../deploy/docker/instance-name"),
        _ => return None,
    };

    if let Err(error) = output::print(script) {
        errln!("error: cannot write to standard output: {error}");
        return Some(ExitCode::FAILURE);
    }
    Some(ExitCode::SUCCESS)
}
