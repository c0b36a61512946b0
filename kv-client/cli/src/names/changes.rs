//! Writes many small changes in few revisions, and tells the user how to undo them.
//!
//! Each change is a transaction of its own with one condition, so a name that has changed since it
//! was read is skipped without affecting the others. Nesting lets one revision hold far more of
//! them than the limit on a transaction's operations.

use std::io::IsTerminal;

use futures::FutureExt;
use kv_process::errln;
use kv_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RequestOp, ResponseOp, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};
use prost::Message;

use crate::{
    caller::Caller,
    commands::Session,
    exit::{Exit, Failure},
    interrupts::Interrupts,
};

/// The changes in a group, and the groups in a revision. Their sum, plus the operations of one
/// change, must not exceed `--max-txn-ops`, which is 128 by default.
const GROUP_LEN: usize = 32;
/// A revision is written once it has this size. By default, a request can have 1.5 MiB.
const REVISION_BYTES_MAX: usize = 512 << 10;
/// The modification revision of a key that does not exist.
pub(super) const ABSENT: i64 = 0;

/// Operations that take effect together, unless a key has changed since it was read.
pub(super) struct Change(TxnRequest);

impl Change {
    /// An empty change, on the condition that `key` still has this modification revision.
    pub(super) fn if_unchanged(key: impl Into<String>, mod_revision: i64) -> Change {
        Change(TxnRequest {
            compare: vec![Compare {
                result: CompareResult::Equal as i32,
                target: CompareTarget::Mod as i32,
                key: key.into().into(),
                target_union: Some(TargetUnion::ModRevision(mod_revision)),
                ..Compare::default()
            }],
            ..TxnRequest::default()
        })
    }

    pub(super) fn delete(mut self, keys: impl IntoIterator<Item = String>) -> Change {
        let deletions = keys.into_iter().map(|key| {
            to_op(Request::RequestDeleteRange(DeleteRangeRequest {
                key: key.into(),
                ..DeleteRangeRequest::default()
            }))
        });
        self.0.success.extend(deletions);
        self
    }

    pub(super) fn put(mut self, key: String, value: Vec<u8>) -> Change {
        self.0.success.push(to_op(Request::RequestPut(PutRequest {
            key: key.into(),
            value: value.into(),
            ..PutRequest::default()
        })));
        self
    }
}

fn to_op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// A transaction that runs all of these.
fn combine(transactions: impl Iterator<Item = TxnRequest>) -> TxnRequest {
    TxnRequest {
        success: transactions.map(Request::RequestTxn).map(to_op).collect(),
        ..TxnRequest::default()
    }
}

/// The responses of the transactions that are nested in another.
fn nested(responses: &[ResponseOp]) -> impl Iterator<Item = &[ResponseOp]> {
    responses.iter().filter_map(|op| match &op.response {
        Some(Response::ResponseTxn(txn)) => Some(txn.responses.as_slice()),
        _ => None,
    })
}

/// Whether an operation has written anything. Deleting a key that does not exist has not.
fn has_written(op: &ResponseOp) -> bool {
    match &op.response {
        Some(Response::ResponseDeleteRange(deletion)) => deletion.deleted > 0,
        Some(Response::ResponsePut(_)) => true,
        _ => false,
    }
}

/// Collects changes, and writes them whenever they fill a revision.
pub(super) struct ChangeWriter<'a> {
    session: &'a Session,
    interrupts: Interrupts,
    pending: Vec<TxnRequest>,
    pending_bytes: usize,
    /// The number of changes that have taken effect.
    pub(super) applied: usize,
    /// The revisions that they have created.
    pub(super) revisions: Vec<i64>,
}

impl<'a> ChangeWriter<'a> {
    pub(super) fn new(session: &'a Session) -> Result<ChangeWriter<'a>, Failure> {
        Ok(ChangeWriter {
            session,
            interrupts: Interrupts::listen()?,
            pending: Vec::new(),
            pending_bytes: 0,
            applied: 0,
            revisions: Vec::new(),
        })
    }

    pub(super) async fn push(&mut self, change: Change) -> Result<(), Failure> {
        self.pending_bytes += change.0.encoded_len();
        self.pending.push(change.0);

        if self.pending.len() == GROUP_LEN * GROUP_LEN || self.pending_bytes >= REVISION_BYTES_MAX {
            self.flush().await?;
        }
        Ok(())
    }

    /// Writes the pending changes in one revision.
    pub(super) async fn flush(&mut self) -> Result<(), Failure> {
        self.check_interrupts()?;
        let changes = std::mem::take(&mut self.pending);
        self.pending_bytes = 0;
        if changes.is_empty() {
            return Ok(());
        }

        let groups = changes.chunks(GROUP_LEN);
        let request = combine(groups.map(|group| combine(group.iter().cloned())));
        let response = self.session.client.txn(request).await?;

        let changes = nested(&response.responses).flat_map(nested);
        let applied = changes.filter(|ops| ops.iter().any(has_written)).count();
        self.applied += applied;
        if let Some(header) = response.header.filter(|_| applied > 0) {
            self.revisions.push(header.revision);
        }
        Ok(())
    }

    /// Fails after a signal. The command stops only between requests, so that it can still say how
    /// to undo what it has written.
    pub(super) fn check_interrupts(&mut self) -> Result<(), Failure> {
        match self.interrupts.next().now_or_never() {
            Some(()) => Err(Failure::new(
                Exit::Other,
                "interrupted",
                "nothing was changed",
            )),
            None => Ok(()),
        }
    }

    /// Corrects the failure of a command that has already written revisions. The usual hints say
    /// that nothing was changed, which is true only of the last request.
    pub(super) fn explain(&self, mut failure: Failure) -> Failure {
        if self.revisions.is_empty() {
            return failure;
        }

        if matches!(failure.exit, Exit::NoQuorum | Exit::Timeout) {
            failure.exit = Exit::Other;
        }
        failure.message = format!("stopped halfway: {}", failure.message);
        "run the command again for the rest".clone_into(&mut failure.hint);
        failure
    }

    /// Prints `introduction` and a command that reverses all written revisions, if there are any.
    pub(super) fn print_undo_hint(&self, introduction: &str) {
        let hints = self.session.hint_builder();
        let is_terminal = std::io::stdin().is_terminal();
        let revisions: Vec<String> = self.revisions.iter().map(i64::to_string).collect();

        // A name that has been registered again must not prevent the undo of the others.
        let undo = |revision: &str, asks: bool| {
            let yes_flag = if asks { "" } else { " --yes" };
            hints.command(&format!("undo {revision} --keep-later{yes_flag}"))
        };
        match revisions.as_slice() {
            [] => {}
            [revision] => errln!("{introduction}: {}", undo(revision, is_terminal)),
            _ if self.session.caller == Caller::Prompt => errln!(
                "{introduction}: {}, for each of {}",
                undo("REVISION", false),
                revisions.join(" ")
            ),
            _ => errln!(
                "{introduction}: for revision in {}; do {}; done",
                revisions.join(" "),
                undo("$revision", false)
            ),
        }
    }
}
