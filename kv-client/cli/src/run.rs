//! Runs the command that the arguments select, and returns its exit code.

use std::io::IsTerminal;
use std::process::ExitCode;

use futures::future::LocalBoxFuture;
use kv_process::errln;

use super::{
    accounts::{AuthCommand, UserCommand},
    args::{Args, Command},
    check,
    command_line::{CommandLine, Other},
    commands::{Outcome, Session},
    exit::{Exit, Failure},
    global::{GlobalArgs, WriteOut},
    lease::LeaseCommand,
    members::MemberCommand,
    migrate, output,
    program::OWN_NAME,
    recover, repl,
    snapshot::{self, SnapshotCommand},
};
use crate::bench;

/// Runs a command. Its response goes to standard output, errors go to standard error.
///
/// Requires a multi-threaded tokio runtime with I/O and time; `bench` uses all of its threads.
pub fn run(args: Args) -> LocalBoxFuture<'static, ExitCode> {
    CommandLine::Args(args).run()
}

impl CommandLine {
    /// The same as [`run()`], for all commands.
    pub fn run(self) -> LocalBoxFuture<'static, ExitCode> {
        Box::pin(async { report(self).await.into() })
    }
}

/// Prints the completion script of any command line.
pub fn print_completion(shell: clap_complete::Shell, mut command: clap::Command) {
    let name = command.get_name().to_owned();
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, name, &mut script);
    // As with any output, it is not an error if the reader closes it early.
    let _ = output::print(script);
}

/// Runs a command and prints its error, if any.
fn report(mut line: CommandLine) -> LocalBoxFuture<'static, Exit> {
    Box::pin(async move {
        let outcome = match (line.global().ask_password(), &line) {
            (Err(failure), _) => Err(failure),
            (Ok(()), CommandLine::Args(args)) => dispatch(&args.global, args.command.as_ref()).await,
            (Ok(()), CommandLine::BenchKube(global, args)) => bench::run_kube(global, args).await,
            (Ok(()), CommandLine::Other(global, command)) => dispatch_other(global, &command.0).await,
        };
        outcome.unwrap_or_else(|failure| explain(line.global(), failure))
    })
}

async fn dispatch_other(global: &GlobalArgs, command: &Other) -> Outcome {
    let session = Session::new(global)?;
    match command {
        Other::PutWithTtl(args, ttl_s) => session.put(args, Some(*ttl_s)).await,
        Other::PreviewDel(args) => session.preview_del(args).await,
        Other::Rewrite(command) => Box::pin(session.rewrite_command(command)).await,
        Other::Archive(command) => Box::pin(crate::archive::run(global, command)).await,
        Other::Standby(command) => Box::pin(session.standby_command(command)).await,
        Other::History(args) => Box::pin(session.history(args)).await,
        Other::At(command, time) => {
            let command = session.at((**command).clone(), *time).await?;
            check_form(global.write_out, &command)?;
            Box::pin(in_session(&session, &command)).await
        }
    }
}

/// Prints a failure, and returns its exit code.
pub(super) fn explain(global: &GlobalArgs, mut failure: Failure) -> Exit {
    // The commands that the hints name log in as well.
    if failure.exit == Exit::NoQuorum && global.user.is_some() {
        failure.hint += "; --user needs a majority to log in, but a user certificate (--cert) does not";
    }
    errln!("error: {}", failure.what);
    errln!("hint: {}", failure.hint);
    failure.exit
}

async fn dispatch(global: &GlobalArgs, command: Option<&Command>) -> Outcome {
    if let Some(command) = command {
        check_form(global.write_out, command)?;
    }
    match command {
        None if std::io::stdin().is_terminal() => Box::pin(repl::run(global, report)).await,
        None => Err(Failure::usage(
            "no command given",
            "--help lists the commands, and repl reads them from standard input",
        )),
        Some(Command::Repl) => Box::pin(repl::run(global, report)).await,
        Some(Command::Completion { shell }) => {
            print_completion(*shell, CommandLine::command(OWN_NAME));
            Ok(Exit::Ok)
        }
        Some(Command::Version) => {
            output::print(format!(
                "version: {}\nAPI version: 3.5\n",
                env!("CARGO_PKG_VERSION")
            ))?;
            Ok(Exit::Ok)
        }
        Some(Command::Recover(args)) => recover::run(args).await,
        Some(Command::Bench(command)) => bench::run(global, command).await,
        Some(Command::Check(command)) => check::run(global, command).await,
        Some(Command::Snapshot(command)) => Box::pin(snapshot::run(global, command)).await,
        Some(Command::Migrate(args)) => Box::pin(migrate::run(global, args)).await,
        Some(command) => in_session(&Session::new(global)?, command).await,
    }
}

/// Runs the commands that need only a few calls.
async fn in_session(session: &Session, command: &Command) -> Outcome {
    match command {
        Command::Get(args) => session.get(args).await,
        Command::Put(args) => session.put(args, None).await,
        Command::Ls(args) => session.get(&args.get()).await,
        Command::Del(args) => session.del(args).await,
        Command::Txn(args) => session.txn(*args).await,
        Command::Compact(args) => session.compact(*args).await,
        Command::Status(args) => session.overview(*args).await,
        Command::Top(args) => Box::pin(session.top(*args)).await,
        Command::Endpoint(command) => session.endpoint(*command).await,
        Command::Watch(args) => session.watch(args).await,
        Command::Lease(command) => session.lease(*command).await,
        Command::Lock(args) => Box::pin(session.lock(args)).await,
        Command::Elect(args) => Box::pin(session.elect(args)).await,
        Command::Member(command) => session.member(command).await,
        Command::Cluster(command) => session.cluster(*command).await,
        Command::MoveLeader { id } => session.move_leader(*id).await,
        Command::Defrag(args) => session.defrag(*args).await,
        Command::Alarm(command) => session.alarm(*command).await,
        Command::User(command) => session.user(command).await,
        Command::Role(command) => session.role(command).await,
        Command::Auth(command) => session.auth(*command).await,
        Command::Completion { .. }
        | Command::Version
        | Command::Recover(_)
        | Command::Bench(_)
        | Command::Check(_)
        | Command::Snapshot(_)
        | Command::Migrate(_)
        | Command::Repl => unreachable!("handled by dispatch"),
    }
}

/// Rejects output formats that etcdctl does not support, with the same message, but before anything is sent.
fn check_form(write_out: Option<WriteOut>, command: &Command) -> Result<(), Failure> {
    let name = match write_out {
        Some(WriteOut::Fields) if lacks_fields(command) => "fields",
        Some(WriteOut::Protobuf) if lacks_protobuf(command) => "protobuf",
        _ => return Ok(()),
    };
    Err(Failure::usage(
        format!("{name} not supported as output format"),
        "nothing was sent; this command supports -w simple and -w json",
    ))
}

fn lacks_fields(command: &Command) -> bool {
    match command {
        Command::Member(command) => !matches!(command, MemberCommand::List),
        Command::User(UserCommand::Get { detail, .. }) => !detail,
        Command::User(UserCommand::List)
        | Command::Auth(AuthCommand::Status)
        | Command::MoveLeader { .. } => true,
        _ => false,
    }
}

fn lacks_protobuf(command: &Command) -> bool {
    matches!(
        command,
        Command::Status(_)
            | Command::Endpoint(_)
            | Command::Lease(LeaseCommand::Revoke { .. })
            | Command::Snapshot(SnapshotCommand::Status { .. })
    )
}
