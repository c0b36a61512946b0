//! A *rewrite* is an undo, a revert or an import: a write that gives many keys the values of an
//! earlier revision or a file, in one new revision.
//!
//! The receiving node compares the keys with their target state, and proposes the difference
//! as one ordinary transaction, which is exempt from `--max-txn-ops`. The transaction compares
//! every key that the result depends on, so it has no effect if any has changed meanwhile.
//! Permissions, leases, the quota and watches treat it like any other transaction. The price is
//! that all values go through the log, which limits their size.
//!
//! Beyond that limit, the client asks for one *part* after another: the next keys in order, each in
//! a revision of its own. No node remembers anything between two parts, and a part writes only keys
//! that still differ. So any node can continue, and a part whose outcome is unknown can be sent
//! again.
//!
//! `select` finds the keys in the index, `plan` determines their target state, `implicit_lease`
//! chooses the leases of keys with a TTL, `draft` builds the transaction, and `report` builds the
//! response.

mod draft;
mod error;
mod implicit_lease;
pub(super) mod mark;
mod plan;
mod report;
mod request;
mod select;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod ttl_tests;
pub(super) mod upload;

use std::pin::pin;

use futures::{StreamExt, TryStreamExt};
use kv_core::{AccessRequest, Command, Error, LeaseGrant, Response};
use kv_proto::rewrite::Report;
use tokio::time::Instant;

use self::{error::RewriteError, implicit_lease::RestoredLease, plan::RewritePlan};
pub(super) use self::{
    error::too_large,
    report::{REPORTED_KEYS_MAX, describe_values, excerpt},
    request::{ConflictPolicy, Options, Part, Rewrite},
};
use super::{
    errors::ApiError,
    request::{accounting::TxnPurpose, calls::Consistency, session::Session},
    web::problem::Problem,
};
use crate::{format::protocol::Feature, runtime::blocking::poll_in_place};

/// Maximum number of attempts at a rewrite that conflicts with concurrent writes.
const ATTEMPTS_MAX: usize = 10;
/// How many leases one rewrite grants at the same time.
const CONCURRENT_GRANTS_MAX: usize = 256;

/// Runs a rewrite with the permissions of the caller. A `Problem` is an HTTP error response.
pub(super) async fn run(
    session: &Session,
    rewrite: &Rewrite,
    options: &Options,
) -> Result<Report, Problem> {
    // Even encoding or dropping a large transaction would delay this node's heartbeats.
    let may_take_long = true;
    poll_in_place(may_take_long, pin!(run_attempts(session, rewrite, options))).await
}

async fn run_attempts(
    session: &Session,
    rewrite: &Rewrite,
    options: &Options,
) -> Result<Report, Problem> {
    let audit_detail = rewrite.audit_detail();
    // The new revision is marked as a rewrite by a suffix of its author's address, as in
    // `10.0.0.9;undo=1433`.
    let mark = mark::address_suffix(rewrite, options);
    let purpose = TxnPurpose {
        action: rewrite.action(),
        detail: &audit_detail,
        address_suffix: &mark,
    };

    let deadline = session.deadline();
    let mut first_attempt_revision = None;
    let mut conflicting_key = None;
    for _ in 0..ATTEMPTS_MAX {
        let plan = prepare(session, rewrite, options, first_attempt_revision)
            .await
            .map_err(|error| log_rejection(session, purpose, Problem::from(error)))?;
        let RewritePlan {
            txn,
            grants,
            mut report,
            latest_write,
        } = plan;

        // A write since the first attempt is the likely cause of the retry. Keep its key for the
        // error message.
        if let Some(write) = latest_write
            && first_attempt_revision.is_some_and(|first| write.revision > first)
        {
            conflicting_key = Some(write.key);
        }
        first_attempt_revision.get_or_insert(report.revision);

        let has_changes = report.changed() > 0;
        if !options.dry_run && has_changes {
            Box::pin(grant_again(session, grants)).await?;
            match session
                .propose_as_caller(session.caller().await?, Some(purpose), txn)
                .await
            {
                Ok((
                    revision,
                    Response::Txn {
                        succeeded: true, ..
                    },
                )) => {
                    report.revision = revision;
                    report.applied = true;
                }
                // A key has changed or a lease has ended since the plan was made, so plan again.
                Ok((_, Response::Txn { .. })) | Err(ApiError::Refused(Error::LeaseNotFound))
                    if Instant::now() < deadline =>
                {
                    continue;
                }
                // A key has changed, and no time is left for another attempt.
                Ok((_, Response::Txn { .. })) => break,
                Ok(_) => return Err(ApiError::UnexpectedResponse.into()),
                Err(error) => return Err(error.into()),
            }
        }

        // The report shows values of these keys, so it is audited like a read.
        let reported_keys = report.changes.iter().map(|change| &change.key.0[..]);
        session
            .audit_context()
            .record_shown_keys("preview", purpose.detail, reported_keys);
        return Ok(report);
    }

    Err(RewriteError::RetriesExhausted(conflicting_key).into())
}

/// Grants leases that writes have ended, while a member cannot derive them from the transaction. If
/// the rewrite then fails, the next attempt uses them, or they run out. The limit on leases without
/// keys does not apply, because they are about to get their keys.
async fn grant_again(session: &Session, leases: Vec<RestoredLease>) -> Result<(), ApiError> {
    let grants = futures::stream::iter(leases).map(|lease| async move {
        let grant = LeaseGrant {
            id: lease.id,
            ttl_s: lease.ttl_s,
            // Set by the leader.
            now_ms: 0,
        };
        match session.propose(Command::LeaseGrant(grant)).await {
            Ok(_) | Err(ApiError::Refused(Error::LeaseExists)) => Ok(()),
            Err(error) => Err(error),
        }
    });
    grants
        .buffer_unordered(CONCURRENT_GRANTS_MAX)
        .try_collect()
        .await
}

/// Writes an audit log line for a rewrite that was rejected before it was proposed.
fn log_rejection(session: &Session, purpose: TxnPurpose<'_>, problem: Problem) -> Problem {
    let api_error = None;
    session
        .audit_context()
        .log(purpose.action, api_error, |line| {
            line.outcome = "refused";
            line.error = Some(problem.name());
            line.detail = Some(purpose.detail.to_owned());
        });
    problem
}

/// Finds out what has to change, and whether the caller may do that. On a retry,
/// `first_attempt_revision` is the revision at which the first attempt was planned.
async fn prepare(
    session: &Session,
    rewrite: &Rewrite,
    options: &Options,
    first_attempt_revision: Option<i64>,
) -> Result<RewritePlan, RewriteError> {
    session
        .wait_until_readable(Consistency::Linearizable)
        .await?;
    if !session.node().may_use(Feature::Rewrites) {
        return Err(RewriteError::NotUpgraded);
    }

    let caller = session.caller().await?;
    let store = session.node().store();
    let now_ms = session.node().unix_ms();
    let derives_leases = session.node().may_use(Feature::DerivedLeases);
    session
        // Planning may read many keys, so it waits for this client's turn among such reads.
        .run_scan(|| {
            let plan = plan::plan(
                store,
                &caller,
                rewrite,
                options,
                first_attempt_revision,
                now_ms,
                derives_leases,
            )?;
            // The state machine checks this too, but a dry run never gets there.
            store.authorize(&caller, AccessRequest::Command(&plan.txn))?;
            Ok(plan)
        })
        .await
}
