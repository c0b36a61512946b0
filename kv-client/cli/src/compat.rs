//! The public functions that parse and run commands. They convert the frozen public types into the
//! internal [`Cli`], and nothing else in the crate uses them.
//!
//! A new command needs no change here. After a flag is added to a released command or to the global
//! flags, this file does not compile until it states the flag's default value. A command line that
//! sets another value parses as [`CommandLine::Other`], so that no flag is ever dropped.

#[cfg(test)]
mod tests;
mod types;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};
use futures::future::LocalBoxFuture;
use kv_client::{Client, Error, When};

pub use self::types::{Args, Command, CommandLine, CompactArgs, EndpointCommand, OtherCommand};
use crate::args::{Action, BenchAction, Cli, EndpointAction};
use crate::exit::Exit;
use crate::global::{Global, GlobalArgs};
use crate::help::with_name_and_help;
use crate::key_args::{Consistency, GetExtra, PutExtra};
use crate::lease::LeaseAction;
use crate::member_ref::MemberRef;
use crate::members::MemberAction;
use crate::parse::parse_with_warnings;
use crate::snapshot::SnapshotAction;
use crate::transport::TransportArgs;
use crate::when::RevOrTime;

/// Generates the conversions between the public [`Command`] and the internal [`Action`] from rows
/// of `[Command variant] = [Action variant]`. Each side of a row is used both as a pattern and as
/// an expression, so the two directions cannot disagree.
macro_rules! define_conversions {
    ($([$($command:tt)+] = [$($action:tt)+])+) => {
        fn command_to_action(command: Command) -> Action {
            match command {
                $(Command::$($command)+ => Action::$($action)+,)+
            }
        }

        fn action_to_command(action: Action) -> Option<Command> {
            match action {
                $(Action::$($action)+ => Some(Command::$($command)+),)+
                _ => None,
            }
        }
    };
}

// A `Basic` variant wraps the subcommands that the public type has. `RevOrTime` extends the public
// arguments with a time that was given for `--rev`.
define_conversions! {
    [Get(args)] = [Get { get: RevOrTime { args, time: None }, extra: GetExtra::NONE }]
    [Put(args)]
        = [Put { args, extra: PutExtra { ttl_s: None, file: None, if_absent: false, if_revision: None, yes: false } }]
    [Ls(args)] = [Ls(args)]
    [Del(args)] = [Del { args, dry_run: false }]
    [Txn(args)] = [Txn(args)]
    [Compact(CompactArgs { revision, physical })]
        = [Compact { revision: When::Revision(revision), physical }]
    [Status(args)] = [Status { args, report: None, check: false }]
    [Top(args)] = [Top(args)]
    [Endpoint(EndpointCommand::Status(args))] = [Endpoint(EndpointAction::Status(args))]
    [Endpoint(EndpointCommand::Health(args))] = [Endpoint(EndpointAction::Health(args))]
    [Endpoint(EndpointCommand::HashKv { rev, endpoints })]
        = [Endpoint(EndpointAction::HashKv { rev: When::Revision(rev), endpoints })]
    [Watch(args)] = [Watch(RevOrTime { args, time: None })]
    [Lease(command)] = [Lease(LeaseAction::Basic(command))]
    [Lock(args)] = [Lock(args)]
    [Elect(args)] = [Elect(args)]
    [Member(command)]
        = [Member(MemberAction { command, name: None, consistency: Consistency::Linearizable })]
    [Cluster(command)] = [Cluster(command)]
    [MoveLeader { id }] = [MoveLeader { member: MemberRef::Number(id) }]
    [Defrag(args)] = [Defrag { args, erase_log: false }]
    [Alarm(command)] = [Alarm(command)]
    [User(command)] = [User(command)]
    [Role(command)] = [Role(command)]
    [Auth(command)] = [Auth(command)]
    [Check(command)] = [Check(command)]
    [Repl] = [Repl]
    [Snapshot(command)] = [Snapshot(SnapshotAction::Basic(command))]
    [Migrate(args)] = [Migrate(args)]
    [Recover(args)] = [Recover(args)]
    [Bench(command)] = [Bench(BenchAction::Basic(command))]
    [Version] = [Version]
    [Completion { shell }] = [Completion { shell }]
}

/// Extends the released global flags with the default values of those that were added later.
fn with_default_flags(released: GlobalArgs) -> Global {
    Global {
        released,
        hex: false,
        debug: false,
        transport: TransportArgs::default(),
        is_password_from_file: false,
    }
}

/// Converts `cli` into the public types. Returns `None` if it uses a command or a flag that they
/// cannot express.
fn to_public_command_line(cli: Cli) -> Option<CommandLine> {
    let Global {
        released: global,
        hex,
        debug,
        transport,
        is_password_from_file: _,
    } = cli.global;
    if hex || debug || transport != TransportArgs::default() {
        return None;
    }

    let command = match cli.action {
        Some(Action::Bench(BenchAction::Kube(args))) => {
            return Some(CommandLine::BenchKube(global, args));
        }
        Some(action) => Some(action_to_command(action)?),
        None => None,
    };
    Some(CommandLine::Args(Args { global, command }))
}

impl CommandLine {
    /// Builds the parser like [`command`], with all commands and flags.
    #[must_use]
    pub fn command(program: &str) -> clap::Command {
        Cli::parser(program)
    }

    /// Parses a command line like [`parse()`], with all commands.
    ///
    /// # Errors
    /// If the command line is invalid, or asks for help.
    pub fn parse(program: &str, arguments: &[OsString]) -> Result<CommandLine, clap::Error> {
        let cli = Cli::read(program, env!("CARGO_PKG_VERSION"), arguments)?;
        Ok(to_public_command_line(cli.clone())
            .unwrap_or_else(|| CommandLine::Other(cli.global.released.clone(), OtherCommand(cli))))
    }

    /// Runs the command like [`run()`], for all commands.
    pub fn run(self) -> LocalBoxFuture<'static, ExitCode> {
        self.into_cli().run()
    }

    fn into_cli(self) -> Cli {
        match self {
            CommandLine::Args(Args { global, command }) => Cli {
                global: with_default_flags(global),
                action: command.map(command_to_action),
            },
            CommandLine::BenchKube(global, args) => Cli {
                global: with_default_flags(global),
                action: Some(Action::Bench(BenchAction::Kube(args))),
            },
            CommandLine::Other(global, OtherCommand(mut cli)) => {
                // The caller may have changed the global flags.
                cli.global.released = global;
                cli
            }
        }
    }
}

/// The parser of [`Args`] under a program's name, with the full help for every command. As with
/// etcdctl, empty environment variables are ignored.
///
/// The parser rejects the flags for which `Args` has no field. If it ignored them, `del --dry-run`
/// would delete keys.
#[must_use]
pub fn command(program: &str) -> clap::Command {
    with_name_and_help(Args::command(), program)
}

/// Parses `arguments`, the first of which is the program. `program` is its name in help texts.
///
/// As with etcdutl, the flags of `snapshot restore` can precede the subcommand; Kubernetes' guide
/// puts `--data-dir` there.
///
/// # Errors
/// If the command line is invalid, or asks for help.
pub fn parse(program: &str, arguments: &[OsString]) -> Result<Args, clap::Error> {
    Args::from_arg_matches(&parse_with_warnings(&command(program), arguments)?)
}

/// Runs a command. Its response goes to standard output, errors go to standard error.
///
/// Requires a multi-threaded tokio runtime with I/O and time; `bench` uses all of its threads.
pub fn run(args: Args) -> LocalBoxFuture<'static, ExitCode> {
    CommandLine::Args(args).run()
}

/// The client that the flags describe. Prompts for a missing password.
///
/// # Errors
/// The exit code. The reason has been printed.
pub fn client(global: &mut GlobalArgs) -> Result<Client, Exit> {
    let mut all_flags = with_default_flags(global.clone());
    // Uses `--endpoints` as given, without resolving them from other flags.
    let client = all_flags.client_at_endpoints();
    // The caller keeps the password that was typed.
    *global = all_flags.released;
    client
}

/// Prints an error with a hint, and returns its exit code.
pub fn report(global: &GlobalArgs, error: Error) -> Exit {
    with_default_flags(global.clone()).report(error)
}
