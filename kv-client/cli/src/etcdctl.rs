//! The client, when it is called as `etcdctl`. Probes and scripts that were written for etcd then
//! get etcdctl's exit codes, safety checks and default output formats.

use std::process::ExitCode;

use crate::args::{Action, Cli};
use crate::caller::Caller;
use crate::lease::LeaseCommand;
use crate::members::MemberCommand;
use crate::run::run_and_report;
use crate::snapshot::SnapshotCommand;
use crate::{Exit, WriteOut};

impl Cli {
    /// Runs the command like [`Cli::run`], but with the behavior of etcdctl.
    pub async fn run_as_etcdctl(mut self) -> ExitCode {
        self.global.transport.is_etcdctl = true;
        if let Some(Action::Snapshot(command)) = &mut self.action {
            command.use_etcdctl_defaults();
        }

        // These commands default to a table, where etcdctl prints lines.
        if let Some(
            Action::Member(MemberCommand::List { .. })
            | Action::Snapshot(SnapshotCommand::Status { .. }),
        ) = self.action
        {
            self.global.write_out.get_or_insert(WriteOut::Simple);
        }

        // etcdctl exits with 0 for a missing key or lease, and for a failed comparison. Probes
        // often run `etcdctl get KEY` with a key that does not exist. A `get` with a time or with
        // `--raw` keeps its exit code, because etcdctl has neither.
        let tolerated_exit = match &self.action {
            Some(Action::Get(get)) if get.time.is_none() && !get.args.raw => Exit::NotFound,
            Some(Action::Lease(LeaseCommand::TimeToLive { .. })) => Exit::NotFound,
            Some(Action::Txn(_)) => Exit::CompareFailed,
            _ => Exit::Ok,
        };

        match run_and_report(self, Caller::Etcdctl).await {
            exit if exit == tolerated_exit => ExitCode::SUCCESS,
            exit => exit.into(),
        }
    }
}
