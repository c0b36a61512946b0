//! Undo, revert and import: writes that give many keys the values of an earlier revision or a file, in one new revision.
//!
//! The node that is asked compares the keys with what they should be, and proposes the difference as one ordinary transaction,
//! which is exempt from `--max-txn-ops`. The transaction compares the revision of every key that was looked at, so it has no effect if
//! any has changed meanwhile. Permissions, leases, the quota and watches need nothing new that way. The price is that all values go
//! through the log, which limits their size.

mod draft;
mod plan;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use kv_core::{Caller, Command, Request, Response};
use kv_proto::rewrite::{Dump, Report};

use self::draft::{RewriteError, Scope};
pub(super) use self::draft::{excerpt, too_large};
use super::{accounting::Purpose, calls::Consistency, errors::ApiError, problem::Problem, session::Session};
use crate::format::protocol::Feature;

/// What keys should become.
#[derive(Debug)]
pub(super) enum Rewrite {
    /// The keys of this revision become what they were before it. With `force`, also if they have changed since.
    Undo { revision: i64, force: bool },
    /// A key, or all keys that begin with it, become what they were at a revision.
    Revert { key: Bytes, is_prefix: bool, to: i64 },
    /// The keys get these values. With `prune`, other keys with their prefix are deleted, unless they have a lease. With `exact`
    /// as well, that concerns only the key that is the prefix.
    Import { dump: Dump, prune: bool, exact: bool },
}

impl Rewrite {
    /// Its name in the audit log.
    fn action(&self) -> &'static str {
        match self {
            Rewrite::Undo { .. } => "undo",
            Rewrite::Revert { .. } => "revert",
            Rewrite::Import { .. } => "import",
        }
    }

    /// What it is about, for the audit log. A refusal can come before the keys are known.
    fn subject(&self) -> String {
        match self {
            Rewrite::Undo { revision, .. } => format!("revision {revision}"),
            Rewrite::Revert { key, is_prefix, to } => {
                let kind = if *is_prefix { "prefix" } else { "key" };
                format!("{kind} {} to revision {to}", draft::quoted(key))
            }
            Rewrite::Import { dump, .. } => format!("{} keys", dump.keys.len()),
        }
    }
}

/// How to run a rewrite.
#[derive(Debug, Clone, Copy)]
pub(super) struct Options {
    /// Only report what would change.
    pub(super) dry_run: bool,
    /// The revision of a preview. Nothing is changed if one of the keys has been written since.
    pub(super) previewed: Option<i64>,
}

/// Runs a rewrite with the permissions of the caller.
pub(super) async fn run(session: &Session, rewrite: &Rewrite, options: Options) -> Result<Report, Problem> {
    let subject = rewrite.subject();
    let purpose = Purpose {
        action: rewrite.action(),
        detail: &subject,
    };
    let prepared = prepare(session, rewrite, options).await.map_err(Problem::from);
    let (caller, command, scope, mut report) = prepared.inspect_err(|problem| {
        session.account().log(purpose.action, None, |line| {
            // Nothing has been proposed yet.
            (line.outcome, line.error) = ("refused", Some(problem.name()));
            line.detail = Some(subject.clone());
        });
    })?;
    if options.dry_run || report.changed() == 0 {
        // A preview shows values.
        session.account().read("preview", scope.range(), None);
        return Ok(report);
    }
    match session.propose_by(caller, Some(purpose), command).await? {
        (revision, Response::Txn { succeeded: true, .. }) => {
            (report.revision, report.applied) = (revision, true);
            Ok(report)
        }
        (_, Response::Txn { .. }) => {
            let unchanged = session
                .scan(|| plan::check_unchanged(session.node().store(), &scope, report.revision))
                .await;
            Err(match unchanged {
                Err(changed @ RewriteError::Changed { .. }) => changed.into(),
                // The history that names the key is compacted, or has not reached this node yet.
                _ => RewriteError::Overtaken.into(),
            })
        }
        _ => Err(ApiError::WrongAnswer.into()),
    }
}

/// Finds out what has to change, and whether the caller may do that.
async fn prepare(
    session: &Session,
    rewrite: &Rewrite,
    options: Options,
) -> Result<(Caller, Command, Scope, Report), RewriteError> {
    session.wait_until_readable(Consistency::Linearizable).await?;
    if !session.node().may_use(Feature::Rewrites) {
        return Err(RewriteError::NotUpgraded);
    }
    let (caller, store) = (session.caller().await?, session.node().store());
    let plan = || plan::plan(store, &caller, rewrite, options.previewed);
    let (txn, scope, report) = session.scan(plan).await?.finish();
    let command = Command::Txn(txn);
    // Applying checks this again. A preview should not promise what the caller may not do.
    session
        .scan(|| store.authorize(&caller, Request::Command(&command)))
        .await?;
    Ok((caller, command, scope, report))
}
