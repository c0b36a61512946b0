//! A command line with any command.
//!
//! Programs may match [`Command`](crate::Command) and its subcommands exhaustively, so those enums cannot grow. Commands that they
//! lack are added to the parser here.

use clap::{ArgMatches, CommandFactory, FromArgMatches};

use crate::{Args, GlobalArgs, bench::KubeArgs};

/// A parsed command line.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[allow(clippy::large_enum_variant)] // There is only one value, so its size does not matter.
pub enum CommandLine {
    /// A command that [`Args`] can express.
    Args(Args),
    /// `bench kube`.
    BenchKube(GlobalArgs, KubeArgs),
}

impl CommandLine {
    pub(crate) fn parser() -> clap::Command {
        Args::command().mut_subcommands(|command| match command.get_name() {
            "bench" => command.subcommand(KubeArgs::command()),
            _ => command,
        })
    }

    pub(crate) fn of(matches: &ArgMatches) -> Result<CommandLine, clap::Error> {
        let bench = matches.subcommand_matches("bench");
        Ok(match bench.and_then(|bench| bench.subcommand_matches("kube")) {
            Some(kube) => CommandLine::BenchKube(
                GlobalArgs::from_arg_matches(matches)?,
                KubeArgs::from_arg_matches(kube)?,
            ),
            None => CommandLine::Args(Args::from_arg_matches(matches)?),
        })
    }
}
