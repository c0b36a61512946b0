//! The client, when it is called as `etcdctl`. Probes and scripts that were written for etcd then
//! get etcdctl's exit codes, safety checks and default output formats.

use std::process::ExitCode;

use crate::args::{Action, Cli};
use crate::caller::Caller;
use crate::key_args::GetExtra;
use crate::lease::LeaseAction;
use crate::members::MemberAction;
use crate::run::run_and_report;
use crate::snapshot::SnapshotAction;
use crate::when::RevOrTime;
use crate::{Exit, LeaseCommand, MemberCommand, SnapshotCommand, WriteOut};

impl Cli {
    /// Runs the command like [`Cli::run`], but with the behavior of etcdctl.
    pub async fn run_as_etcdctl(mut self) -> ExitCode {
        self.global.transport.is_etcdctl = true;
        if let Some(Action::Snapshot(action)) = &mut self.action {
            action.use_etcdctl_defaults();
        }

        // These commands default to a table, where etcdctl prints lines.
        if let Some(
            Action::Member(MemberAction {
                command: MemberCommand::List,
                ..
            })
            | Action::Snapshot(SnapshotAction::Basic(SnapshotCommand::Status { .. })),
        ) = self.action
        {
            // `released` has the global flags whose struct is part of the published Rust API.
            self.global
                .released
                .write_out
                .get_or_insert(WriteOut::Simple);
        }

        // etcdctl exits with 0 for a missing key or lease, and for a failed comparison. Probes
        // often run `etcdctl get KEY` with a key that does not exist. A `get` with a time or with
        // `--raw` keeps its exit code, because etcdctl has neither.
        let tolerated_exit = match self.action {
            Some(
                Action::Get {
                    get: RevOrTime { time: None, .. },
                    extra: GetExtra { raw: false, .. },
                }
                | Action::Lease(LeaseAction::Basic(LeaseCommand::TimeToLive { .. })),
            ) => Exit::NotFound,
            Some(Action::Txn(_)) => Exit::CompareFailed,
            _ => Exit::Ok,
        };

        match run_and_report(self, Caller::Etcdctl).await {
            exit if exit == tolerated_exit => ExitCode::SUCCESS,
            exit => exit.into(),
        }
    }
}
