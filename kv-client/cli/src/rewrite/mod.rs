//! `undo`, `revert`, `export` and `import`, and the preview of `del`.

mod args;
mod consent;
mod copy;
mod export;
mod file;
mod job;
mod parts;
mod show;
mod spool;

use bytes::Bytes;
use kv_client::HistoryRequest;
use kv_core::internals::KeySelector;
use kv_process::errln;
use kv_proto::{
    etcdserverpb::{RangeRequest, RequestOp, TxnRequest, request_op::Request},
    rewrite::{Change, Data, Report},
};

pub(crate) use self::args::RewriteCommand;
use self::{
    args::RevertArgs,
    job::{Job, Later},
};
use crate::{
    all_keys::warn_of_empty_prefix,
    commands::{CommandResult, Session},
    exit::{Exit, Failure},
    global::WriteOut,
    key_args::DelArgs,
    text::quoted,
    when::note_moment,
};

/// Keys that `del --dry-run` lists, as many as the preview of a rewrite.
const LISTED_KEYS: i64 = 100;

impl Session {
    pub(crate) async fn rewrite_command(&self, command: &RewriteCommand) -> CommandResult {
        self.check_report_form()?;
        if let Some(when) = command.previewed_target() {
            note_moment(when);
        }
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
                        self.last_revision_of(last.clone().unwrap_or_default())
                            .await?
                    }
                };
                let later = match (force, keep_later) {
                    (true, _) => Later::Overwrite,
                    (_, true) => Later::Keep,
                    _ => Later::Refuse,
                };
                (
                    Job::Undo {
                        revision,
                        later,
                        all_parts,
                    },
                    consent,
                )
            }
            RewriteCommand::Revert(args) => (self.revert(args).await?, args.consent),
            RewriteCommand::Import {
                file,
                prune,
                prefix,
                consent,
            } => (file::import(file, *prune, prefix.as_ref())?, *consent),
        };

        if let Job::Revert { keys, .. }
        | Job::Import {
            pruned: Some(keys), ..
        } = &job
            && keys.is_prefix
            && keys.text.is_empty()
        {
            warn_of_empty_prefix("this command");
        }
        self.with_consent(job, consent).await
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

    async fn revert(&self, args: &RevertArgs) -> Result<Job, Failure> {
        let keys = KeySelector {
            text: args.key.clone(),
            is_prefix: args.prefix,
            is_glob: args.glob,
        };
        if !args.glob && args.key.contains(&b'*') {
            errln!("note: without --glob, * is an ordinary character");
        }
        if !args.prefix && args.key.ends_with(b"/") {
            errln!(
                "note: without --prefix, this matches only {}",
                if keys.is_range() {
                    "one key"
                } else {
                    "keys that end with /"
                }
            );
        }
        match (&args.from, args.to) {
            (Some(place), to) => copy::read(&self.client, place, &args.read, keys, to).await,
            (None, Some(to)) if args.read.timeline.is_none() => Ok(Job::Revert {
                keys,
                to: self.revision_at(to).await?,
            }),
            (None, _) => Err(Failure::usage(
                "--timeline needs an archive",
                "specify it with --from",
            )),
        }
    }

    /// Shows what `del` would delete.
    pub(crate) async fn preview_del(&self, args: &DelArgs) -> CommandResult {
        self.check_report_form()?;
        let delete = args.request();
        let range = RangeRequest {
            key: delete.key.clone(),
            range_end: delete.range_end.clone(),
            limit: LISTED_KEYS,
            keys_only: true,
            ..RangeRequest::default()
        };
        let found = self.client.range(range).await?;
        // Without a comparison, this branch never runs. Its permissions are checked all the same,
        // also by etcd.
        let failure = vec![RequestOp {
            request: Some(Request::RequestDeleteRange(delete)),
        }];
        self.client
            .txn(TxnRequest {
                failure,
                ..TxnRequest::default()
            })
            .await?;
        let mut report = Report::default();
        report.revision = found.header.map_or(0, |header| header.revision);
        report.deleted = usize::try_from(found.count).unwrap_or(0);
        for kv in found.kvs {
            let mut change = Change::default();
            change.action = "delete".to_owned();
            change.key = Data(kv.key);
            report.changes.push(change);
        }
        self.show_total(&report.into(), true)?;
        Ok(Exit::Ok)
    }

    pub(crate) fn check_report_form(&self) -> Result<(), Failure> {
        match self.write_out {
            Some(WriteOut::Fields | WriteOut::Protobuf) => Err(Failure::usage(
                "this output format is not supported",
                "nothing was sent; this command supports -w simple and -w json",
            )),
            _ => Ok(()),
        }
    }
}
