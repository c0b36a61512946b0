//! Marks the data directory of a restore whose command line is invalid, as any other failed restore
//! does. The mark keeps a node from starting on the empty directory.
//!
//! The line is parsed again without checking values. If that fails too, the directory is not known:
//! an unknown flag may be a misspelled `--data-dir`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{
    Arg, ArgMatches, Command, Id,
    builder::{Resettable, ValueParser},
};

use super::member::DEFAULT_NAME;
use super::restore::{default_data_dir, mark_restore_unfinished};

/// Makes a parser accept any value or none, except for the flags that select the directory.
pub(crate) fn make_lenient(parser: Command) -> Command {
    let relax = |arg: Arg| {
        // Ignore environment variables and dependencies between flags, which could also fail.
        let arg = arg.env(None::<&str>).requires(Resettable::<Id>::Reset);
        if !arg.get_action().takes_values() || matches!(arg.get_id().as_str(), "data_dir" | "name")
        {
            return arg;
        }
        arg.value_parser(ValueParser::os_string())
            .required(false)
            .num_args(0..=1)
            .allow_negative_numbers(true)
    };

    parser
        .mut_args(relax)
        .mut_subcommand("snapshot", |snapshot| {
            snapshot.mut_subcommand("restore", |restore| restore.mut_args(relax))
        })
}

/// Marks the directory, if these matches of a [`make_lenient`] parser are those of a restore.
pub(crate) fn mark_restore_target(matches: &ArgMatches, is_etcdctl: bool) {
    if let Some(dir) = restore_target_dir(matches, is_etcdctl) {
        mark_restore_unfinished(&dir);
    }
}

fn restore_target_dir(matches: &ArgMatches, is_etcdctl: bool) -> Option<PathBuf> {
    let restore = matches
        .subcommand_matches("snapshot")?
        .subcommand_matches("restore")?;

    // A script that finds no backup passes no file, and may then want to start a new cluster in the
    // directory. It says so with `--must-exist=false`.
    let has_backup = restore
        .get_one::<OsString>("file")
        .is_some_and(|file| !file.is_empty());
    let may_be_missing = restore
        .get_one::<OsString>("must_exist")
        .map_or(is_etcdctl, |value| value == "false");
    if !has_backup && may_be_missing {
        return None;
    }

    let name = restore
        .get_one::<String>("name")
        .map_or(DEFAULT_NAME, String::as_str);
    let data_dir = restore.get_one::<PathBuf>("data_dir").cloned();
    Some(data_dir.unwrap_or_else(|| default_data_dir(name)))
}
