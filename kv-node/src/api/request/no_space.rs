//! Distinguishes an exceeded prefix quota from a full store. The state machine returns
//! [`Error::NoSpace`] for both, because its errors are a released format that cannot be extended.

use std::time::Duration;

use kv_core::{AlarmKind, Command, Error};
use tokio::time::Instant;

use crate::{api::errors::ApiError, node::Node};

/// How long to wait until this node has applied the rejected entry. It is well below the usual
/// timeout of clients, which would otherwise not learn that their write was rejected.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The error for a command that was rejected with [`Error::NoSpace`] at `revision`.
pub(super) async fn identify_cause(node: &Node, command: &Command, revision: i64) -> ApiError {
    let is_store_full = node
        .store()
        .with_state(|state| state.alarms().any(|alarm| alarm.kind == AlarmKind::NoSpace));
    let without_caller = command.bare();
    let is_subject_to_quotas = matches!(without_caller, Command::Put(_) | Command::Txn(_));
    if is_store_full || !is_subject_to_quotas {
        return Error::NoSpace.into();
    }

    // A follower receives a rejection before it has applied the entry. If it cannot catch up, the
    // write is still rejected, only with the less precise error.
    let _ = node.read_barrier(Instant::now() + CATCH_UP_TIMEOUT).await;

    let violation = node
        .store()
        .with_state(|state| state.quota_violation(command, revision));
    match violation {
        Some(violation) => ApiError::PrefixQuotaExceeded(Box::new(violation)),
        None => Error::NoSpace.into(),
    }
}
