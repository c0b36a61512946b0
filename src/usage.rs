//! Error messages and exit codes of servers.

use std::{
    io::{self, Write},
    process::ExitCode,
};

use clap::Command;
use kv_node::RunError;
use kv_process::{plain::escape_controls, words::format_with_causes};
use kv_tls::internals::redact_secrets;

/// Exit code for an invalid command line, the same as clap's.
pub(crate) const EXIT_CODE: u8 = 2;

/// An invalid flag, or an invalid environment variable that sets one. Nothing has been changed yet.
#[derive(Debug, thiserror::Error)]
#[error("{0:#}")]
pub(crate) struct UsageError(pub(crate) anyhow::Error);

/// Prints clap's error message, or the help that was requested, and ends the process.
pub(crate) fn print_and_exit(command: &Command, error: &clap::Error) -> ! {
    // clap's message quotes the invalid argument, which may be a private key or a URL with a
    // password.
    let text = error.to_string();
    let redacted = redact_secrets(&error.to_string());
    if error.use_stderr() && redacted != text {
        write_stderr(&format!("{}\n", redacted.trim_end()))
    } else {
        drop(error.print())
    }

    if error.use_stderr() {
        write_stderr(&environment_notes(command, &text));
    }
    std::process::exit(error.exit_code())
}

/// Prints why a server stopped, and returns the exit code.
pub(crate) fn report_error(command: &Command, error: &anyhow::Error) -> ExitCode {
    let text = redact_secrets(&format_with_causes(error.as_ref()));
    // Escape control characters line by line, because some errors list one problem per line.
    let text = text
        .split('\n')
        .map(escape_controls)
        .collect::<Vec<_>>()
        .join("\n");

    let report = format!("{text}\n{}", environment_notes(command, &text));
    let is_on_stderr = crate::logging::log_exit_reason(report.trim_end());
    if !is_on_stderr {
        write_stderr(&format!("error: {report}"));
    }

    if error.is::<UsageError>() || error.downcast_ref().is_some_and(RunError::is_usage) {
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
fn environment_notes(command: &Command, text: &str) -> String {
    let arguments: Vec<String> = std::env::args().collect();
    format_environment_notes(command, text, &arguments, |variable| {
        std::env::var_os(variable).is_some()
    })
}

fn format_environment_notes(
    command: &Command,
    text: &str,
    arguments: &[String],
    is_set: impl Fn(&str) -> bool,
) -> String {
    let mut notes = String::new();
    for arg in command.get_arguments() {
        let variable = arg.get_env().and_then(|name| name.to_str());
        let (Some(long), Some(variable)) = (arg.get_long(), variable) else {
            continue;
        };

        let flag = format!("--{long}");
        let is_on_command_line = arguments
            .iter()
            .any(|word| word.split('=').next() == Some(flag.as_str()));
        if mentions_flag(text, &flag) && !is_on_command_line && is_set(variable) {
            notes += &format!("note: {flag} comes from the environment variable {variable}\n");
        }
    }
    notes
}

/// Whether the text mentions the flag, and not only a longer one that begins with it.
fn mentions_flag(text: &str, flag: &str) -> bool {
    text.match_indices(flag).any(|(start, _)| {
        let rest = &text[start + flag.len()..];
        !rest.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '-')
    })
}

#[cfg(test)]
mod tests {
    use clap::Args;

    use super::*;

    #[test]
    fn note_names_the_variable_that_set_a_flag() {
        let command = kv_node::cli::Args::augment_args(Command::new("kv-node"));
        let text = "--election-timeout 20 is too short for --heartbeat-interval 50";
        let expected = "note: --election-timeout comes from the environment variable QUORATE_ELECTION_TIMEOUT\n";
        let is_set = |variable: &str| variable == "QUORATE_ELECTION_TIMEOUT";

        assert_eq!(
            format_environment_notes(&command, text, &[], is_set),
            expected
        );
        for argument in ["--election-timeout", "--election-timeout=20"] {
            assert_eq!(
                format_environment_notes(&command, text, &[argument.to_owned()], is_set),
                ""
            );
        }
        assert_eq!(
            format_environment_notes(&command, "--election-timeouts", &[], is_set),
            ""
        );
        assert_eq!(format_environment_notes(&command, text, &[], |_| false), "");
    }
}
