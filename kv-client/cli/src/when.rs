//! Times in place of revisions.
//!
//! The arguments of commands have numbers for revisions, and programs construct them. So a time stays beside its command, and is
//! replaced by its revision before the command runs.

use clap::{Arg, ArgMatches};
use kv_client::When;

use crate::{
    Command, EndpointCommand,
    commands::Session,
    exit::Failure,
    when_text::{parse, parse_or_zero},
};

/// What the help of an argument adds.
const OR_TIME: &str = "; or a time, such as 10m (ago) or 2026-03-01T14:30:00Z";

/// Lets the argument with the revision accept a time as well, if the command has one.
pub(crate) fn accept_times(command: clap::Command) -> clap::Command {
    // The number of a time is never used.
    let number = |when| match when {
        When::Revision(revision) => revision,
        _ => 1,
    };
    let widen = move |arg: Arg, parse: fn(&str) -> Result<When, String>| {
        let help = format!(
            "{}{OR_TIME}",
            arg.get_help().map(ToString::to_string).unwrap_or_default()
        );
        arg.value_parser(move |text: &str| parse(text).map(number))
            .help(help)
    };
    match command.get_name() {
        "get" => command.mut_arg("rev", |arg| widen(arg, parse_or_zero).visible_alias("at")),
        "watch" | "hashkv" => command.mut_arg("rev", |arg| widen(arg, parse_or_zero)),
        "compact" => command.mut_arg("revision", |arg| widen(arg, parse)),
        "endpoint" => command.mut_subcommands(accept_times),
        _ => command,
    }
}

/// The time that such a command was given.
pub(crate) fn time_of(matches: &ArgMatches) -> Option<When> {
    let raw = match matches.subcommand()? {
        ("get" | "watch" | "hashkv", own) => own.get_raw("rev"),
        ("compact", own) => own.get_raw("revision"),
        ("endpoint", own) => return time_of(own),
        _ => None,
    };
    let when = parse_or_zero(raw?.next_back()?.to_str()?).ok()?;
    (!matches!(when, When::Revision(_))).then_some(when)
}

impl Session {
    /// The revision that was current at a time. A revision stands for itself, also with etcd.
    pub(crate) async fn revision_at(&self, when: When) -> Result<i64, Failure> {
        match when {
            When::Revision(revision) => Ok(revision),
            time => {
                let revision = self.client.revision_at(time).await?.revision;
                if revision == kv_core::State::FIRST_REVISION {
                    kv_process::errln!("note: that time is before the first write, when the store was empty");
                }
                Ok(revision)
            }
        }
    }

    /// The command with the revision of a time.
    pub(crate) async fn at(&self, mut command: Command, time: When) -> Result<Command, Failure> {
        let revision = self.revision_at(time).await?;
        match &mut command {
            Command::Get(args) => args.range.rev = revision,
            Command::Watch(args) => args.rev = revision + 1,
            Command::Compact(args) => args.revision = revision,
            Command::Endpoint(EndpointCommand::HashKv { rev, .. }) => *rev = revision,
            _ => unreachable!("only these commands accept a time"),
        }
        Ok(command)
    }
}
