//! Queries about prefix quotas and the space that keys use. They are functions, because methods of
//! [`State`] would become part of its public interface.

use bytes::Bytes;

use crate::quota::{QuotaChange, QuotaChangeError, QuotaStatus, QuotaViolation};
use crate::usage::KeyUsage;
use crate::{Command, KeyRange, Op, State, Txn};

/// Whether any prefix has a quota.
pub fn has_quotas(state: &State) -> bool {
    !state.quotas.is_empty()
}

/// All quotas with their usage, ordered by prefix.
pub fn quota_statuses(state: &State) -> Vec<QuotaStatus> {
    state.quotas.statuses(&state.index, state.compacted)
}

/// Checks whether the state would accept a change of a quota.
///
/// # Errors
/// The reason for a rejection. The command itself only fails with
/// [`crate::AuthError::InvalidManagement`], because the errors of commands cannot be extended.
pub fn check_quota_change(state: &State, change: &QuotaChange) -> Result<(), QuotaChangeError> {
    state.quotas.check_change(change)
}

/// The quota that caused the [`crate::Error::NoSpace`] that this state has returned for a command
/// at `revision`. `None` if the whole store was full, or if the quota has since been removed.
pub fn quota_violation(state: &State, command: &Command, revision: i64) -> Option<QuotaViolation> {
    // If an alarm forbids the command, the alarm caused the error, and not a quota.
    state.alarms.check(command).ok()?;
    let (_caller, command) = command.split();
    match command {
        Command::Put(put) => state.quotas.violation_since(&put.key, revision),
        Command::Txn(txn) => find_txn_violation(state, txn, revision),
        _ => None,
    }
}

fn find_txn_violation(state: &State, txn: &Txn, revision: i64) -> Option<QuotaViolation> {
    let mut ops = txn.success.iter().chain(&txn.failure);
    ops.find_map(|op| match op {
        Op::Put(put) => state.quotas.violation_since(&put.key, revision),
        Op::Txn(inner) => find_txn_violation(state, inner, revision),
        Op::Range(_) | Op::DeleteRange(_) => None,
    })
}

/// The usage of the keys with a prefix. Takes logarithmic time, plus a visit to each key whose
/// compacted writes are still in the index.
pub fn prefix_usage(state: &State, prefix: &[u8]) -> KeyUsage {
    state.index.prefix_usage(prefix, state.compacted)
}

/// The bytes that the keys with a prefix would use after a compaction at `revision`. Visits each
/// key that would lose a write.
pub fn prefix_bytes_after_compaction(state: &State, prefix: &[u8], revision: i64) -> u64 {
    let compacted = revision.max(state.compacted);
    state.index.prefix_usage(prefix, compacted).bytes
}

/// The size of the last write that the quota of a prefix has rejected, if the reason was its limit
/// on bytes and there has been no compaction since.
pub fn rejected_write_bytes(state: &State, prefix: &[u8]) -> Option<u64> {
    state.quotas.rejected_write_bytes(prefix, state.compacted)
}

/// The size of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeySize {
    /// The length of the key and its value; `None` if the key is deleted.
    pub current_bytes: Option<u64>,
    /// What a quota counts for the key, including its history.
    pub total_bytes: u64,
}

/// Visits up to `max_keys` keys from `from` on, including deleted ones that still have a history.
/// Returns the key to continue with.
pub fn visit_key_sizes(
    state: &State,
    from: &[u8],
    max_keys: usize,
    mut visit: impl FnMut(&[u8], KeySize),
) -> Option<Bytes> {
    state.visit_slice(KeyRange::From(from), max_keys, |key, history| {
        let size = KeySize {
            current_bytes: history.current_put().map(|entry| entry.bytes()),
            total_bytes: history.usage_bytes(state.compacted),
        };
        // The size is 0 for a deleted key whose writes are all compacted but not yet removed.
        if size.total_bytes > 0 {
            visit(key, size);
        }
    })
}
