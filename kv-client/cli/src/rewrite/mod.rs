//! `undo`, `revert`, `export` and `import`, and the preview of `del`.

mod args;
mod consent;
mod export;
mod file;
mod from_backup;
mod job;
mod parts;
mod report;
mod spool;

use bytes::Bytes;
use kv_client::HistoryRequest;
use kv_core::KeySelector;
use kv_proto::{
    etcdserverpb::{RangeRequest, RequestOp, TxnRequest, request_op::Request},
    rewrite::{Change, Data, Report},
};

pub(crate) use self::{args::RewriteCommand, parts::key_progress_bar};
use self::{
    args::{ConsentFlags, RevertArgs},
    job::{ConflictPolicy, RewriteJob},
};
use crate::{
    commands::{CommandResult, Session},
    exit::{Exit, Failure},
    global::WriteOut,
    key_args::DelArgs,
    scope::all_keys_failure,
    text::quoted,
    when::print_resolved_time,
};

/// Keys that `del --dry-run` lists, as many as the preview of a rewrite.
const LISTED_KEYS_MAX: i64 = 100;

impl ConsentFlags {
    /// Fails if an empty prefix would apply to all keys without a preview. Scripts pass `--yes`
    /// with every prefix, so it does not show that this one is meant to be empty.
    fn check_all_keys(self, action: &str, is_confirmed: bool) -> Result<(), Failure> {
        if self.yes && !self.dry_run && !is_confirmed {
            return Err(all_keys_failure(action, "--all-keys"));
        }
        Ok(())
    }
}

impl Session {
    pub(crate) async fn run_rewrite_command(&self, command: &RewriteCommand) -> CommandResult {
        self.check_report_format()?;
        // Before the preview of an undo or revert, show how a time argument was interpreted, so
        // that a wrong day or time zone is noticed.
        if let Some(when) = command.previewed_target() {
            print_resolved_time(when);
        }

        // `consent` holds the flags --yes, --dry-run and --in-parts.
        let (job, consent) = match command {
            RewriteCommand::Export { prefix, rev } => {
                return export::run(&self.client, prefix, self.revision_at(*rev).await?).await;
            }
            &RewriteCommand::Undo {
                revision,
                ref last,
                force,
                keep_later,
                all_parts,
                consent,
            } => {
                let revision = match revision {
                    Some(when) => self.revision_at(when).await?,
                    None => {
                        // Without a revision, clap requires `--last`.
                        self.last_revision_of(last.clone().unwrap_or_default())
                            .await?
                    }
                };
                let conflict_policy = match (force, keep_later) {
                    (true, _) => ConflictPolicy::Overwrite,
                    (_, true) => ConflictPolicy::Keep,
                    _ => ConflictPolicy::Reject,
                };
                (
                    RewriteJob::Undo {
                        revision,
                        conflict_policy,
                        all_parts,
                    },
                    consent,
                )
            }
            RewriteCommand::Revert(args) => (self.build_revert_job(args).await?, args.consent),
            RewriteCommand::Import {
                file,
                prune,
                prefix,
                all_keys,
                consent,
            } => {
                let job = file::build_import_job(file, *prune, prefix.as_ref())?;
                if job.selects_all_keys() {
                    consent.check_all_keys("prune", *all_keys)?;
                }
                (job, *consent)
            }
        };

        self.run_with_consent(job, consent).await
    }

    async fn last_revision_of(&self, key: Bytes) -> Result<i64, Failure> {
        if key.is_empty() {
            return Err(Failure::usage(
                "the key of --last is empty",
                "nothing was sent; name a key",
            ));
        }

        let mut request = HistoryRequest::key(key);
        request.limit = 1;
        let history = self.client.history(&request).await?;
        history.revisions.first().map(|last| last.revision).ok_or_else(|| {
            Failure::new(
                Exit::Other,
                format!("the history has no change of key {}", quoted(&request.key)),
                "nothing was changed; check the key. After a compaction, `revert --from` reads an archive or a backup",
            )
        })
    }

    async fn build_revert_job(&self, args: &RevertArgs) -> Result<RewriteJob, Failure> {
        let keys = KeySelector {
            text: args.key.clone(),
            is_prefix: args.prefix,
            is_glob: args.glob,
        };

        if args.prefix && args.key.is_empty() {
            args.consent.check_all_keys("revert", args.all_keys)?;
        }

        match (&args.from, args.to) {
            (Some(location), to) => {
                from_backup::build_job(&self.client, location, &args.read, keys, to).await
            }
            (None, Some(to)) if args.read.timeline.is_none() => Ok(RewriteJob::Revert {
                keys,
                to: self.revision_to_revert_to(to).await?,
            }),
            // Without `--from`, clap requires `--to`, so only `--timeline` leads here.
            (None, _) => Err(Failure::usage(
                "--timeline needs an archive",
                "specify it with --from",
            )),
        }
    }

    /// Shows what `del` would delete.
    pub(crate) async fn preview_del(&self, args: &DelArgs) -> CommandResult {
        self.check_report_format()?;

        let delete = args.request();
        let range = RangeRequest {
            key: delete.key.clone(),
            range_end: delete.range_end.clone(),
            limit: LISTED_KEYS_MAX,
            keys_only: true,
            ..RangeRequest::default()
        };
        let response = self.client.range(range).await?;

        // Check that the user may delete the keys. Without a comparison, the failure branch never
        // runs, but its permissions are checked all the same, also by etcd.
        let failure_branch = vec![RequestOp {
            request: Some(Request::RequestDeleteRange(delete)),
        }];
        self.client
            .txn(TxnRequest {
                failure: failure_branch,
                ..TxnRequest::default()
            })
            .await?;

        let mut report = Report::default();
        report.revision = response.header.map_or(0, |header| header.revision);
        report.deleted = usize::try_from(response.count).unwrap_or(0);
        for kv in response.kvs {
            let mut change = Change::default();
            change.action = "delete".to_owned();
            change.key = Data(kv.key);
            report.changes.push(change);
        }

        let with_changes = true;
        self.print_job_report(&report.into(), with_changes)?;
        Ok(Exit::Ok)
    }

    /// Rejects `-w fields` and `-w protobuf`, for commands whose reports have no such form.
    pub(crate) fn check_report_format(&self) -> Result<(), Failure> {
        match self.write_out {
            Some(WriteOut::Fields | WriteOut::Protobuf) => Err(Failure::usage(
                "this output format is not supported",
                "nothing was sent; this command supports -w simple and -w json",
            )),
            _ => Ok(()),
        }
    }
}
