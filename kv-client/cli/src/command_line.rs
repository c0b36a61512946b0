//! A command line with any command.
//!
//! Programs may match [`Command`] and its subcommands exhaustively, and construct their arguments, so those types cannot grow. Commands
//! and flags that they lack are added to the parser here.

use clap::{Arg, ArgAction, ArgMatches, CommandFactory, FromArgMatches, Subcommand};

use crate::{
    Args, Command, DelArgs, GlobalArgs, PutArgs, archive::ArchiveCommand, bench::KubeArgs,
    history::HistoryArgs, rewrite::RewriteCommand, standby::StandbyCommand, values::parse_ttl, when,
};

/// A parsed command line.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[allow(clippy::large_enum_variant)] // There is only one value, so its size does not matter.
pub enum CommandLine {
    /// A command that [`Args`] can express.
    Args(Args),
    /// `bench kube`.
    BenchKube(GlobalArgs, KubeArgs),
    /// Any other command.
    Other(GlobalArgs, OtherCommand),
}

/// A command that can only be parsed and run.
#[derive(Clone, Debug)]
pub struct OtherCommand(pub(crate) Other);

#[derive(Clone, Debug)]
pub(crate) enum Other {
    /// With the TTL in seconds.
    PutWithTtl(PutArgs, i64),
    PreviewDel(DelArgs),
    Rewrite(RewriteCommand),
    History(HistoryArgs),
    Archive(ArchiveCommand),
    Standby(StandbyCommand),
    /// With a time in place of its revision.
    At(Box<Command>, kv_client::When),
}

impl CommandLine {
    pub(crate) fn parser() -> clap::Command {
        let ttl = Arg::new("ttl")
            .long("ttl")
            .value_name("TIME")
            .value_parser(parse_ttl)
            .conflicts_with_all(["lease", "ignore_lease"])
            .help("Delete the key after this time, such as 30s: it gets a lease of its own");
        let dry_run = Arg::new("dry_run")
            .long("dry-run")
            .action(ArgAction::SetTrue)
            .help("Only show what would be deleted");
        let parser = Args::command().mut_subcommands(|command| match command.get_name() {
            "bench" => command.subcommand(KubeArgs::command()),
            "put" => command.arg(ttl.clone()),
            "del" => command.arg(dry_run.clone()),
            _ => when::accept_times(command),
        });
        RewriteCommand::augment_subcommands(parser.subcommand(HistoryArgs::command()))
            .subcommands([ArchiveCommand::command(), StandbyCommand::command()])
    }

    pub(crate) fn of(matches: &ArgMatches) -> Result<CommandLine, clap::Error> {
        let global = GlobalArgs::from_arg_matches(matches)?;
        let other = match matches.subcommand() {
            Some(("bench", bench)) => match bench.subcommand_matches("kube") {
                Some(kube) => return Ok(CommandLine::BenchKube(global, KubeArgs::from_arg_matches(kube)?)),
                None => None,
            },
            Some(("put", put)) => match put.get_one("ttl") {
                Some(ttl_s) => Some(Other::PutWithTtl(PutArgs::from_arg_matches(put)?, *ttl_s)),
                None => None,
            },
            Some(("del", del)) if del.get_flag("dry_run") => {
                Some(Other::PreviewDel(DelArgs::from_arg_matches(del)?))
            }
            Some((name, _)) if RewriteCommand::has_subcommand(name) => {
                Some(Other::Rewrite(RewriteCommand::from_arg_matches(matches)?))
            }
            Some(("archive", own)) => Some(Other::Archive(ArchiveCommand::from_arg_matches(own)?)),
            Some(("standby", own)) => Some(Other::Standby(StandbyCommand::from_arg_matches(own)?)),
            Some(("history", history)) => Some(Other::History(HistoryArgs::from_arg_matches(history)?)),
            _ => match when::time_of(matches) {
                Some(time) => Some(Other::At(Box::new(Command::from_arg_matches(matches)?), time)),
                None => None,
            },
        };
        Ok(match other {
            Some(other) => CommandLine::Other(global, OtherCommand(other)),
            None => CommandLine::Args(Args::from_arg_matches(matches)?),
        })
    }

    pub(crate) fn global(&mut self) -> &mut GlobalArgs {
        match self {
            CommandLine::Args(args) => &mut args.global,
            CommandLine::BenchKube(global, _) | CommandLine::Other(global, _) => global,
        }
    }

    /// The command, if [`Args`] can express it.
    pub(crate) fn as_command(&self) -> Option<&Command> {
        match self {
            CommandLine::Args(args) => args.command.as_ref(),
            CommandLine::Other(_, OtherCommand(Other::At(command, _))) => Some(command),
            CommandLine::BenchKube(..) | CommandLine::Other(..) => None,
        }
    }
}
