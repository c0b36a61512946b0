//! Error messages and exit codes of servers.

use std::{
    io::{self, Write},
    process::ExitCode,
};

use clap::Command;
use kv_node::RunError;
use kv_process::words::with_causes;
use kv_tls::secrets::hide;

/// Exit code for an invalid command line, the same as clap's.
pub(crate) const EXIT_CODE: u8 = 2;

/// An invalid flag, or an invalid environment variable that sets one. Nothing has been changed yet.
#[derive(Debug, thiserror::Error)]
#[error("{0:#}")]
pub(crate) struct Usage(pub(crate) anyhow::Error);

/// Prints clap's error message, or the help that was requested, and ends the process.
pub(crate) fn exit(command: &Command, error: &clap::Error) -> ! {
    // clap repeats what it refuses, which may be a key or a URL with a password.
    let text = error.to_string();
    let hidden = hide(&error.to_string());
    if error.use_stderr() && hidden != text {
        write_stderr(&format!("{}\n", hidden.trim_end()))
    } else {
        drop(error.print())
    }
    if error.use_stderr() {
        write_stderr(&origins(command, &text));
    }
    std::process::exit(error.exit_code())
}

/// Prints why a server stopped, and returns the exit code.
pub(crate) fn report(command: &Command, error: &anyhow::Error) -> ExitCode {
    // Some errors list several problems, each on its own line.
    let text = hide(&with_causes(error.as_ref()));
    let text = text
        .split('\n')
        .map(kv_process::plain::plain)
        .collect::<Vec<_>>()
        .join("\n");
    let report = format!("{text}\n{}", origins(command, &text));
    if !crate::logging::log_failure(report.trim_end()) {
        write_stderr(&format!("error: {report}"));
    }
    if error.is::<Usage>() || error.downcast_ref().is_some_and(RunError::is_usage) {
        ExitCode::from(EXIT_CODE)
    } else {
        ExitCode::FAILURE
    }
}

/// Writes to standard error. Errors are ignored: there is no other place to report them.
fn write_stderr(text: &str) {
    let _ = io::stderr().write_all(text.as_bytes());
}

/// A note for each flag that the text mentions and whose value came from the environment.
fn origins(command: &Command, text: &str) -> String {
    let given: Vec<String> = std::env::args().collect();
    lines(command, text, &given, |variable| {
        std::env::var_os(variable).is_some()
    })
}

fn lines(command: &Command, text: &str, given: &[String], is_set: impl Fn(&str) -> bool) -> String {
    let flags = command.get_arguments().filter_map(|arg| {
        let long = arg.get_long()?;
        let variable = arg.get_env()?.to_str()?;
        let flag = format!("--{long}");
        let is_given = given
            .iter()
            .any(|word| word.split_once('=').map_or(word.as_str(), |(flag, _)| flag) == flag);
        (speaks_of(text, &flag) && !is_given && is_set(variable))
            .then(|| format!("note: {flag} comes from the environment variable {variable}\n"))
    });
    flags.collect()
}

/// Whether the text mentions the flag, and not only a longer one that begins with it.
fn speaks_of(text: &str, flag: &str) -> bool {
    let continues_flag = |c: char| c.is_ascii_alphanumeric() || c == '-';
    text.match_indices(flag)
        .any(|(at, _)| !text[at + flag.len()..].starts_with(continues_flag))
}

#[cfg(test)]
mod tests {
    use clap::Args;

    use super::*;

    #[test]
    fn the_variable_is_named_that_a_flag_came_from() {
        let command = kv_node::cli::Args::augment_args(Command::new("kv-node"));
        let text = "--election-timeout 20 is too short for --heartbeat-interval 50";
        let timeout = "note: --election-timeout comes from the environment variable QUORATE_ELECTION_TIMEOUT\n";
        let set = |variable: &str| variable == "QUORATE_ELECTION_TIMEOUT";
        assert_eq!(lines(&command, text, &[], set), timeout);
        for given in ["--election-timeout", "--election-timeout=20"] {
            assert_eq!(lines(&command, text, &[given.to_owned()], set), "");
        }
        assert_eq!(lines(&command, "--election-timeouts", &[], set), "");
        assert_eq!(lines(&command, text, &[], |_| false), "");
    }
}
