//! The client, when it is called as `etcdctl`. Probes and scripts that were written for etcd then
//! get etcdctl's exit codes and guards, and lines where we would print a table.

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
    /// Like [`Cli::run`], as etcdctl would.
    pub async fn run_as_etcdctl(mut self) -> ExitCode {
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

        // For etcdctl, these are not failures. `etcdctl get KEY` is a common probe, although the
        // key does not exist.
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
