//! The help for the terminal: one line per option, and global options only in the program's own
//! help.
//!
//! clap uses three or more lines for every option as soon as a command has any long help text, so
//! this module removes the long texts. They remain in the man pages and the reference, and
//! `help options` prints those of the global options.

use clap::{Arg, Command, builder::Resettable::Reset};

use super::{EXAMPLES, EXIT_CODES, EXIT_CODES_SHORT, OUTPUT_FORMATS, replace_program_name};
use crate::{args::Cli, global::output_alias};

const PROGRAM_FOOTER: &str = "\
See 'kv-client help COMMAND' for a command, and 'kv-client help options' for
global options, their ETCDCTL_* variables, exit codes and output formats.";

const COMMAND_FOOTER: &str = "\
See 'kv-client help options' for global options (--endpoints, --user, -w, ...),
exit codes and output formats.";

/// clap's default template, with `before_help` in place of the summary.
const DESCRIPTION_TEMPLATE: &str = "{before-help}{usage-heading} {usage}\n\n{all-args}{after-help}";

/// Shortens the help of a program, and of those of its commands that take the client's global
/// options.
#[must_use]
pub fn with_concise_help(program: Command) -> Command {
    let name = program.get_name().to_owned();
    // A program that is only a client has the global options itself. In one that also runs servers,
    // only the client's commands have them.
    let is_client_only = has_client_options(&program);

    let footer = replace_program_name(COMMAND_FOOTER, &name);
    let program = program.after_long_help(Reset).mut_subcommands(|command| {
        if is_client_only || has_client_options(&command) {
            shorten_command(command, &footer)
        } else {
            command
        }
    });

    let after_help = replace_program_name(&format!("{EXAMPLES}\n\n{PROGRAM_FOOTER}"), &name);
    if !is_client_only {
        return program.after_help(after_help);
    }

    let options = render_global_options(&program);
    program
        .mut_args(shorten_option)
        .override_usage(format!("{name} [OPTIONS] [COMMAND]"))
        .after_help(format!("{options}\n{after_help}"))
}

/// The output of `help options`. Like all of clap's help, it is returned as an error.
pub(super) fn options_help(program: &str) -> Option<clap::Error> {
    Command::new("options")
        .args(Cli::parser(program).get_arguments())
        .override_usage(format!("{program} [OPTIONS] COMMAND [OPTIONS]"))
        .after_help(format!("{EXIT_CODES}\n\n{OUTPUT_FORMATS}"))
        .try_get_matches_from([program, "--help"])
        .err()
}

fn has_client_options(command: &Command) -> bool {
    command
        .get_arguments()
        .any(|option| option.is_global_set() && option.get_id() == "endpoints")
}

/// The section that lists the global options.
fn render_global_options(program: &Command) -> String {
    // clap allows `hide_possible_values` only on an option that takes a value.
    let rows = program.get_arguments().map(|option| {
        option
            .clone()
            .hide_short_help(false)
            .hide_env(true)
            .hide_possible_values(option.get_action().takes_values())
    });

    let section = Command::new("section")
        .args(rows)
        .disable_help_flag(true)
        .help_template("{all-args}");
    // The aliases of `--write-out` get a row of their own.
    output_alias::split_into_flag(section)
        .render_help()
        .ansi()
        .to_string()
}

fn shorten_command(mut command: Command, footer: &str) -> Command {
    // The long description moves to `before_help`. It cannot replace the one-line summary, which
    // the parent command lists.
    if let Some(description) = command.get_long_about().cloned() {
        command = command
            .long_about(Reset)
            .before_help(description)
            .help_template(DESCRIPTION_TEMPLATE);
    }

    // The footer replaces the exit codes, which `Cli::parser` has appended to `after_help`.
    if let Some(notes) = command.get_after_help().map(ToString::to_string) {
        let command_notes = notes.trim_end_matches(EXIT_CODES_SHORT).trim_end();
        let after_help = format!("{command_notes}\n\n{footer}");
        command = command.after_help(after_help.trim_start_matches('\n').to_owned());
    }

    command
        .after_long_help(Reset)
        .mut_args(shorten_option)
        .mut_subcommands(|command| shorten_command(command, footer))
}

/// Hides a global option, and removes the long help of any other.
fn shorten_option(option: Arg) -> Arg {
    if option.is_global_set() {
        return option.hide(true);
    }

    let option = option.long_help(Reset);
    let mut values = option.get_possible_values();
    values.retain(|value| !value.is_hide_set());
    let has_value_descriptions = values.iter().any(|value| value.get_help().is_some());
    if option.is_hide_possible_values_set() || !has_value_descriptions {
        return option;
    }

    // clap describes possible values only in the long help. Values such as `l` and `s` of
    // `--consistency` need their descriptions, so these are appended to the short help.
    let mut help = option
        .get_help()
        .map(ToString::to_string)
        .unwrap_or_default();
    if let [default] = option.get_default_values() {
        help += &format!(" [default: {}]", default.display());
    }
    for value in values {
        let description = value.get_help().cloned().unwrap_or_default();
        help += &format!("\n  {}: {description}", value.get_name());
    }

    option
        .help(help)
        .hide_possible_values(true)
        .hide_default_value(true)
}
