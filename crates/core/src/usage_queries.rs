//! Queries about prefix quotas and the space that keys use.

use bytes::Bytes;

use crate::quota::{QuotaChange, QuotaChangeError, QuotaStatus, QuotaViolation};
use crate::usage::KeyUsage;
use crate::{Command, KeyRange, Op, State, Txn};

impl State {
    /// Whether any prefix has a quota.
    pub fn has_quotas(&self) -> bool {
        !self.quotas.is_empty()
    }

    /// All quotas with their usage, ordered by prefix.
    pub fn quota_statuses(&self) -> Vec<QuotaStatus> {
        self.quotas.statuses(&self.index, self.compacted)
    }

    /// Checks whether the state would accept a change of a quota.
    ///
    /// # Errors
    /// The reason for a rejection. The command itself only fails with
    /// [`crate::AuthError::InvalidManagement`], because the errors of commands cannot be extended.
    pub fn check_quota_change(&self, change: &QuotaChange) -> Result<(), QuotaChangeError> {
        self.quotas.check_change(change)
    }

    /// The quota that caused the [`crate::Error::NoSpace`] that this state has returned for a
    /// command at `revision`. `None` if the whole store was full, or if the quota has since been
    /// removed.
    pub fn quota_violation(&self, command: &Command, revision: i64) -> Option<QuotaViolation> {
        // If an alarm forbids the command, the alarm caused the error, and not a quota.
        self.alarms.check(command).ok()?;
        let (_caller, command) = command.split();
        match command {
            Command::Put(put) => self.quotas.violation_since(&put.key, revision),
            Command::Txn(txn) => find_txn_violation(self, txn, revision),
            _ => None,
        }
    }

    /// The usage of the keys with a prefix. Takes logarithmic time, plus a visit to each key whose
    /// compacted writes are still in the index.
    pub fn prefix_usage(&self, prefix: &[u8]) -> KeyUsage {
        self.index.prefix_usage(prefix, self.compacted)
    }

    /// The bytes that the keys with a prefix would use after a compaction at `revision`. Visits
    /// each key that would lose a write.
    pub fn prefix_bytes_after_compaction(&self, prefix: &[u8], revision: i64) -> u64 {
        let compacted = revision.max(self.compacted);
        self.index.prefix_usage(prefix, compacted).bytes
    }

    /// The size of the last write that the quota of a prefix has rejected, if the reason was its
    /// limit on bytes and there has been no compaction since.
    pub fn rejected_write_bytes(&self, prefix: &[u8]) -> Option<u64> {
        self.quotas.rejected_write_bytes(prefix, self.compacted)
    }

    /// Visits up to `max_keys` keys from `from` on, including deleted ones that still have a
    /// history. Returns the key to continue with.
    pub fn visit_key_sizes(
        &self,
        from: &[u8],
        max_keys: usize,
        mut visit: impl FnMut(&[u8], KeySize),
    ) -> Option<Bytes> {
        self.visit_slice(KeyRange::From(from), max_keys, |key, history| {
            let size = KeySize {
                current_bytes: history.current_put().map(|entry| entry.bytes()),
                total_bytes: history.usage_bytes(self.compacted),
            };
            // The size is 0 for a deleted key whose writes are all compacted but not yet removed.
            if size.total_bytes > 0 {
                visit(key, size);
            }
        })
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

/// The size of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeySize {
    /// The length of the key and its value; `None` if the key is deleted.
    pub current_bytes: Option<u64>,
    /// What a quota counts for the key, including its history.
    pub total_bytes: u64,
}
