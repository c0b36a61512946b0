//! The client, when it is called as `etcdctl`. Probes and scripts that were written for etcd then get etcdctl's exit codes,
//! and lines where we would print a table.

use std::process::ExitCode;

use kv_cli::{Args, Command, Exit, LeaseCommand, MemberCommand, SnapshotCommand, WriteOut};

/// The name of the link.
pub(crate) const NAME: &str = "etcdctl";

/// Runs one of the client's commands.
pub(crate) async fn run(mut args: Args) -> ExitCode {
    if let Some(Command::Member(MemberCommand::List) | Command::Snapshot(SnapshotCommand::Status { .. })) =
        args.command
    {
        args.global.write_out.get_or_insert(WriteOut::Simple);
    }
    // For etcdctl, these are answers. `etcdctl get KEY` is a common probe, although the key does not exist.
    let no_failure = match args.command {
        Some(Command::Get(_) | Command::Lease(LeaseCommand::TimeToLive { .. })) => Exit::NotFound,
        Some(Command::Txn(_)) => Exit::CompareFailed,
        _ => Exit::Ok,
    };
    match kv_cli::run(args).await {
        code if code == no_failure.into() => ExitCode::SUCCESS,
        code => code,
    }
}
