//! Parses a command line. The flags of `snapshot restore` may also precede the subcommand.

use std::{any::TypeId, ffi::OsString, path::PathBuf};

use clap::{Arg, ArgMatches, Args, FromArgMatches, error::ErrorKind};
use kv_process::{errln, settings};

use super::help::{concise::with_concise_help, suggestions::with_safe_suggestions};
use super::ignored_settings::{
    misspelled_variable_warnings, refuse_ignored_settings, uses_endpoints,
};
use super::program::{CLIENT_PROGRAM, ETCDCTL};
use super::{args::Cli, global::Global, groups::with_grouped_help, snapshot::rejected};

impl Cli {
    /// Parses `arguments`, the first of which is the program. `program` is its name in help texts,
    /// and `--version` prints `version`.
    ///
    /// # Errors
    /// If the command line is invalid, or asks for help.
    pub fn read(program: &str, version: &str, arguments: &[OsString]) -> Result<Cli, clap::Error> {
        let parser = Cli::parser(program).version(version.to_owned());
        let with_help = |parser| with_concise_help(with_grouped_help(parser));
        let matches = parse_with_lazy_help(parser, with_help, arguments)?;
        let cli = Cli::from_arg_matches(&matches)?;

        let flags = global_flags();
        if program != ETCDCTL && uses_endpoints(cli.action.as_ref()) {
            refuse_ignored_settings(&flags, &matches)?;
        }
        print_warnings(&misspelled_variable_warnings(&flags));
        Ok(cli)
    }

    /// For `arguments` that [`Cli::read`] has rejected: if they are a `snapshot restore`, marks
    /// its data directory as unfinished, so that no node starts an empty cluster there.
    pub fn mark_rejected_restore(arguments: &[OsString], is_etcdctl: bool) {
        let parser = rejected::make_lenient(Cli::parser(CLIENT_PROGRAM));
        if let Ok(matches) = parse_in_either_order(&parser, arguments, &mut Vec::new()) {
            rejected::mark_restore_target(&matches, is_etcdctl);
        }
    }
}

/// A command with only the global flags, which is far quicker to build than the whole parser.
fn global_flags() -> clap::Command {
    Global::augment_args(clap::Command::new(CLIENT_PROGRAM))
}

/// Like [`parse_with_warnings`]. `with_help` renders parts of the help, which would slow down every
/// command, so it is only applied if the line is invalid or asks for help.
fn parse_with_lazy_help(
    parser: clap::Command,
    with_help: impl FnOnce(clap::Command) -> clap::Command,
    arguments: &[OsString],
) -> Result<ArgMatches, clap::Error> {
    let mut warnings = Vec::new();
    let Ok(matches) = parse_in_either_order(&parser, arguments, &mut warnings) else {
        return parse_with_warnings(&with_help(parser), arguments);
    };

    print_warnings(&warnings);
    Ok(matches)
}

fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        errln!("warning: {warning}");
    }
}

/// Parses a command line, and prints the warnings about it.
fn parse_with_warnings(
    parser: &clap::Command,
    arguments: &[OsString],
) -> Result<ArgMatches, clap::Error> {
    let mut warnings = Vec::new();
    let matches = parse_in_either_order(parser, arguments, &mut warnings);
    print_warnings(&warnings);

    // Replaces clap's suggestions, so that a typing error never leads to a dangerous command.
    matches.map_err(|error| {
        with_safe_suggestions(error, parser, arguments.get(1..).unwrap_or_default())
    })
}

/// Parses `arguments` as given or, if a flag is unknown there, with `snapshot restore` moved to the
/// front. etcdutl accepts flags before the subcommand, and Kubernetes' guide puts `--data-dir`
/// there.
fn parse_in_either_order(
    parser: &clap::Command,
    arguments: &[OsString],
    warnings: &mut Vec<String>,
) -> Result<ArgMatches, clap::Error> {
    let mut try_parse = |arguments: &[OsString]| {
        let mut on_warning = |warning| warnings.push(warning);
        settings::matches(
            parser.clone(),
            arguments,
            should_trim_value,
            &mut on_warning,
        )
    };

    try_parse(arguments).or_else(|error| match move_restore_to_front(arguments) {
        Some(reordered) if error.kind() == ErrorKind::UnknownArgument => {
            try_parse(&reordered).or(Err(error))
        }
        _ => Err(error),
    })
}

/// Whether stray spaces and quotes around a flag's value are removed. They are if the flag has an
/// environment variable, or takes a list or a path. Other flags may take keys and values, in which
/// every character counts.
fn should_trim_value(arg: &Arg) -> bool {
    arg.get_env().is_some()
        || arg.get_value_delimiter().is_some()
        || arg.get_value_parser().type_id() == TypeId::of::<PathBuf>()
}

/// The command line with `snapshot restore` at its beginning, if it has these words later.
fn move_restore_to_front(arguments: &[OsString]) -> Option<Vec<OsString>> {
    let (program, rest) = arguments.split_at_checked(1)?;
    let index = rest
        .windows(2)
        .position(|pair| pair == ["snapshot", "restore"])?;
    Some(
        [
            program,
            &rest[index..index + 2],
            &rest[..index],
            &rest[index + 2..],
        ]
        .concat(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_to_debug_string(line: &str) -> Result<String, ErrorKind> {
        let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let args = Cli::read("q", "1", &arguments).map_err(|error| error.kind())?;
        Ok(format!("{args:?}"))
    }

    #[test]
    fn flags_of_a_restore_can_come_first() {
        let usual = parse_to_debug_string("q snapshot restore file --data-dir d --name n").unwrap();
        assert_eq!(
            parse_to_debug_string("q --data-dir d snapshot restore file --name n"),
            Ok(usual)
        );

        assert!(
            parse_to_debug_string("q -w json put snapshot restore")
                .unwrap()
                .contains("Put")
        );

        for invalid in ["q --data-dir d defrag", "q --unknown snapshot restore file"] {
            assert_eq!(
                parse_to_debug_string(invalid),
                Err(ErrorKind::UnknownArgument),
                "{invalid}"
            );
        }
    }

    #[test]
    fn help_is_rendered_only_if_it_is_needed() {
        let no_help = |_| panic!("the help was rendered");
        let valid = ["q", "get", "key"].map(OsString::from);
        assert!(parse_with_lazy_help(Cli::parser("q"), no_help, &valid).is_ok());

        let help = Cli::read("q", "1", &["q", "--help"].map(OsString::from)).unwrap_err();
        let help = help.to_string();
        for text in ["\nKeys:\n", "--endpoints", "q help options"] {
            assert!(help.contains(text), "{text}: {help}");
        }
    }
}
