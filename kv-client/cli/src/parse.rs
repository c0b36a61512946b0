//! Parses a command line, also in the order in which guides write a restore.

use std::{any::TypeId, ffi::OsString, path::PathBuf};

use clap::{Arg, ArgMatches, CommandFactory, FromArgMatches, error::ErrorKind};
use kv_process::{errln, settings};

use super::help::{concise::with_concise_help, suggestions::with_safe_suggestions};
use super::{args::Cli, groups::with_grouped_help, program::OWN_NAME, snapshot::rejected};

impl Cli {
    /// Parses `arguments`, the first of which is the program. `program` is its name in help texts,
    /// and `--version` prints `version`.
    ///
    /// # Errors
    /// If the command line is invalid, or asks for help.
    pub fn read(program: &str, version: &str, arguments: &[OsString]) -> Result<Cli, clap::Error> {
        let parser =
            with_concise_help(with_grouped_help(Cli::parser(program))).version(version.to_owned());
        Cli::from_arg_matches(&matches(&parser, arguments)?)
    }

    /// For `arguments` that [`Cli::read`] has rejected: if they are a restore, keeps nodes from
    /// starting on its empty directory.
    pub fn mark_rejected_restore(arguments: &[OsString]) {
        let parser = rejected::lenient(Cli::parser(OWN_NAME));
        if let Ok(matches) = in_either_order(&parser, arguments, &mut Vec::new()) {
            rejected::mark_target(&matches);
        }
    }
}

/// Parses a command line, and prints the warnings about it.
pub(super) fn matches(
    parser: &clap::Command,
    arguments: &[OsString],
) -> Result<ArgMatches, clap::Error> {
    let mut warnings = misspelled_variables();
    let matches = in_either_order(parser, arguments, &mut warnings);
    warnings
        .iter()
        .for_each(|warning| errln!("warning: {warning}"));
    matches.map_err(|error| {
        with_safe_suggestions(error, parser, arguments.get(1..).unwrap_or_default())
    })
}

/// As with etcdutl, the flags of `snapshot restore` can come before these words; Kubernetes' guide
/// puts `--data-dir` there.
fn in_either_order(
    parser: &clap::Command,
    arguments: &[OsString],
    warnings: &mut Vec<String>,
) -> Result<ArgMatches, clap::Error> {
    let mut matches = |arguments: &[OsString]| {
        settings::matches(parser.clone(), arguments, is_setting, &mut |warning| {
            warnings.push(warning)
        })
    };
    matches(arguments).or_else(|error| match restore_first(arguments) {
        Some(reordered) if error.kind() == ErrorKind::UnknownArgument => {
            matches(&reordered).or(Err(error))
        }
        _ => Err(error),
    })
}

/// Whether a flag has a variable, a list or a path. Others may have keys and values, in which every
/// character counts.
fn is_setting(arg: &Arg) -> bool {
    arg.get_env().is_some()
        || arg.get_value_delimiter().is_some()
        || arg.get_value_parser().type_id() == TypeId::of::<PathBuf>()
}

/// Warnings about variables that are nearly one that is missing. Others, such as `ETCDCTL_API`, are
/// there for etcdctl.
fn misspelled_variables() -> Vec<String> {
    let set = settings::variable_names("ETCDCTL_");
    if set.is_empty() {
        return Vec::new();
    }
    let command = Cli::command();
    let known = command
        .get_arguments()
        .filter_map(|arg| arg.get_env()?.to_str());
    let known: Vec<_> = known.map(str::to_owned).collect();
    let warning = |name: &String| {
        let meant = settings::similar_variable(name, &known)?;
        let is_missing = !set.iter().any(|name| name == meant);
        is_missing.then(|| {
            format!(
                "{} has no effect (did you mean {meant}?)",
                name.escape_debug()
            )
        })
    };
    set.iter().filter_map(warning).collect()
}

/// The command line with `snapshot restore` at its beginning, if it has these words later.
fn restore_first(arguments: &[OsString]) -> Option<Vec<OsString>> {
    let (program, rest) = arguments.split_at_checked(1)?;
    let at = rest
        .windows(2)
        .position(|pair| pair == ["snapshot", "restore"])?;
    Some([program, &rest[at..at + 2], &rest[..at], &rest[at + 2..]].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<String, ErrorKind> {
        let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let args = Cli::read("q", "1", &arguments).map_err(|error| error.kind())?;
        Ok(format!("{args:?}"))
    }

    #[test]
    fn flags_of_a_restore_can_come_first() {
        let usual = parsed("q snapshot restore file --data-dir d --name n").unwrap();
        assert_eq!(
            parsed("q --data-dir d snapshot restore file --name n"),
            Ok(usual)
        );
        assert!(
            parsed("q -w json put snapshot restore")
                .unwrap()
                .contains("Put")
        );
        for wrong in ["q --data-dir d defrag", "q --unknown snapshot restore file"] {
            assert_eq!(parsed(wrong), Err(ErrorKind::UnknownArgument), "{wrong}");
        }
    }
}
