//! The end of every help text: exit codes, output formats and examples.
//!
//! The texts contain the name of the running program, because the `quorate` binary has the same
//! commands.

pub(crate) mod completion;
pub(crate) mod concise;
pub(crate) mod suggestions;

use clap::{Arg, Command, CommandFactory};

use super::args::Cli;
use super::global::output_alias;
use super::program::{CLIENT_PROGRAM, ETCDCTL};

/// The exit codes in short, for `-h`.
const EXIT_CODES_SHORT: &str = "\
Exit codes: 0 done, 1 rejected or other, 2 usage, 3 not found,
4 compare failed, 5 no quorum, 6 timeout, 7 outcome unknown.
See --help for details, and for the output formats.";

/// The exit codes in full, for `--help`.
pub(super) const EXIT_CODES: &str = "\
Exit codes:
  0  done
  1  the server rejected the request, it was partly done, or any other error
  2  invalid command line, or invalid text of a transaction; nothing was sent
  3  get: the key does not exist; lease: the lease does not exist
  4  txn: a compare was false, so the failure requests were run;
     conditional put, edit: the key was not as expected; nothing was written
  5  no endpoint reachable or no leader; nothing was executed
  6  a read or a login timed out; nothing was changed
  7  a write got no response: it may have been executed, or may still be.
     Repeat it only with a condition, or if a second execution does no harm";

/// The output formats.
const OUTPUT_FORMATS: &str = r#"Output:
  simple    Keys and values as text. Data that is not UTF-8 or contains control
            characters (other than newlines and tabs in values) is printed as
            base64 with the prefix "base64:".
  json      One line in etcdctl's format: keys and values are base64, IDs are
            decimal numbers, and zero fields are omitted. Durations and errors of
            endpoints are text.
  fields    One line per field, as etcdctl prints them.
  protobuf  The binary message, as etcdctl prints it: for leases, only the header.
            fields and protobuf are rejected for commands for which etcdctl does
            not support them."#;

const EXAMPLES: &str = "\
Examples:
  kv-client put greeting hello
  kv-client get greeting --print-value-only
  kv-client history greeting";

/// The text at the end of a program's `-h`.
#[must_use]
pub fn after_help() -> &'static str {
    EXIT_CODES_SHORT
}

/// The text at the end of a program's `--help`: exit codes, output formats, and examples that use
/// its name.
#[must_use]
pub fn after_long_help(program: &str) -> String {
    replace_program_name(
        &format!("{EXIT_CODES}\n\n{OUTPUT_FORMATS}\n\n{EXAMPLES}"),
        program,
    )
}

/// Replaces `kv-client` in a text with `program`.
fn replace_program_name(text: &str, program: &str) -> String {
    if program == CLIENT_PROGRAM {
        return text.to_owned();
    }
    text.replace(CLIENT_PROGRAM, program)
}

impl Cli {
    /// Builds the parser, with `program` as the name in its help texts. As with etcdctl, empty
    /// environment variables are ignored.
    #[must_use]
    pub fn parser(program: &str) -> Command {
        let parser = without_empty_variables(Cli::command())
            .name(program.to_owned())
            .bin_name(program.to_owned())
            .after_help(after_help())
            .after_long_help(after_long_help(program))
            .mut_subcommands(|command| with_help_footer(command, program));
        if program == ETCDCTL {
            // etcdctl does not accept `-o` and `--output` for `--write-out`.
            return parser.mut_args(output_alias::remove);
        }
        parser
    }
}

/// Makes `command` treat empty environment variables as missing, because Docker Compose passes an
/// unset variable as an empty one. Also hides from the help the values of variables that contain a
/// private key or a URL with a password.
#[must_use]
pub fn without_empty_variables(command: Command) -> Command {
    command
        .mut_args(sanitize_env_variable)
        .mut_subcommands(without_empty_variables)
}

/// Ignores an argument's environment variable if it is empty, and hides it if it contains a secret.
fn sanitize_env_variable(argument: Arg) -> Arg {
    let contains_secret = |text: &str| kv_tls::internals::redact_secrets(text) != text;
    match argument.get_env().and_then(std::env::var_os) {
        Some(value) if value.is_empty() => argument.env(None::<&'static str>),
        Some(value) if value.to_str().is_some_and(contains_secret) => {
            argument.hide_env_values(true)
        }
        _ => argument,
    }
}

/// Adds exit codes and output formats to the help of a command and its subcommands.
fn with_help_footer(command: Command, program: &str) -> Command {
    // `completion` only prints a script: exit codes and output formats do not apply.
    if command.get_name() == "completion" {
        return command;
    }

    let command_notes = command
        .get_after_help()
        .map(|text| replace_program_name(&format!("{text}\n\n"), program))
        .unwrap_or_default();
    command
        .after_help(format!("{command_notes}{EXIT_CODES_SHORT}"))
        .after_long_help(format!("{command_notes}{EXIT_CODES}\n\n{OUTPUT_FORMATS}"))
        .mut_subcommands(|command| with_help_footer(command, program))
}

#[cfg(test)]
mod tests {
    use clap::Command;

    use super::Cli;

    fn assert_help_is_complete(command: &mut Command) {
        let name = command.get_name().to_owned();
        if name == "help" {
            // clap generates this subcommand.
            return;
        }

        let short = command.render_help().to_string();
        let long = command.render_long_help().to_string();
        for help in [&short, &long] {
            assert!(
                !help.contains("kv-client") && !help.contains("kv-node"),
                "{name}: {help}"
            );
        }

        if name != "completion" {
            assert!(short.contains("Exit codes: 0 done"), "{name}: {short}");
            assert!(
                long.contains("\n  7  ") && long.contains("\n  json "),
                "{name}: {long}"
            );
        }

        command
            .get_subcommands_mut()
            .for_each(assert_help_is_complete);
    }

    #[test]
    fn help_shows_exit_codes_and_invoked_program_name() {
        let mut parser = Cli::parser("quorate");
        parser.build();
        parser.clone().debug_assert();
        assert_help_is_complete(&mut parser);

        let put = parser.find_subcommand_mut("put").unwrap();
        let help = put.render_long_help().to_string();
        assert!(help.contains("Usage: quorate put "), "{help}");
        assert!(help.contains("quorate put KEY < FILE"), "{help}");
    }
}
