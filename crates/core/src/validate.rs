//! Validates requests without the state, before they are proposed.
//!
//! The checks, their order and their errors follow etcd 3.5, because clients and their tests see
//! the first error.

use std::collections::BTreeSet;

use crate::intervals::DeletedKeys;
use crate::{Command, DeleteRange, Error, LeaseGrant, LeaseTerm, NESTING_MAX, Op, Put, Range, Txn};

/// How deeply transactions can be nested within the outermost one. The `Command::As` around it
/// takes up one of the levels that can be decoded.
const TXN_DEPTH_MAX: usize = NESTING_MAX - 1;

/// Limits of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum length of each list of a transaction: `compare`, `success` and `failure`. For
    /// a nested transaction, the limit is reduced by the length of the longest of these lists.
    pub max_txn_ops: usize,
}

impl Default for Limits {
    /// etcd's default.
    fn default() -> Self {
        Limits { max_txn_ops: 128 }
    }
}

impl Command {
    /// Checks whether the command is well formed.
    ///
    /// # Errors
    /// The first error, in etcd's order.
    pub fn validate(&self, limits: &Limits) -> Result<(), Error> {
        match self {
            Command::Put(put) => put.validate(),
            Command::DeleteRange(delete) => delete.validate(),
            Command::Txn(txn) => txn.validate(limits),
            Command::LeaseGrant(grant) => grant.validate(),
            Command::Compact(_)
            | Command::Auth(_)
            | Command::LeaseRevoke(_)
            | Command::LeaseRenew(_)
            | Command::LeaseExpire(_)
            | Command::Alarm(_)
            | Command::Standby(_) => Ok(()),
            // `As` wraps a command with its caller, and `bare` unwraps it.
            Command::As { .. } => self.bare().validate(limits),
        }
    }
}

impl Range {
    /// Checks whether the read is well formed. (Sort options are checked when a request is
    /// converted to a [`Range`], which cannot hold invalid ones. As in etcd, an empty key must be
    /// reported first.)
    ///
    /// # Errors
    /// [`Error::EmptyKey`].
    pub fn validate(&self) -> Result<(), Error> {
        require_key(&self.key)
    }
}

impl Put {
    fn validate(&self) -> Result<(), Error> {
        require_key(&self.key)?;
        if self.ignore_value && !self.value.is_empty() {
            return Err(Error::ValueProvided);
        }
        if self.ignore_lease && self.lease != 0 {
            return Err(Error::LeaseProvided);
        }
        Ok(())
    }
}

impl LeaseGrant {
    fn validate(&self) -> Result<(), Error> {
        if self.ttl_s > LeaseTerm::TTL_S_MAX {
            return Err(Error::LeaseTtlTooLarge);
        }
        Ok(())
    }
}

impl DeleteRange {
    fn validate(&self) -> Result<(), Error> {
        require_key(&self.key)
    }
}

impl Txn {
    /// Checks whether the transaction is well formed, like [`Command::validate`].
    ///
    /// # Errors
    /// The first error, in etcd's order.
    pub fn validate(&self, limits: &Limits) -> Result<(), Error> {
        self.check_ops(limits.max_txn_ops, TXN_DEPTH_MAX)?;
        for branch in [&self.success, &self.failure] {
            check_duplicate_writes(branch)?;
        }
        Ok(())
    }

    fn check_ops(&self, max_ops: usize, max_depth: usize) -> Result<(), Error> {
        let longest_list = self
            .compare
            .len()
            .max(self.success.len())
            .max(self.failure.len());
        let remaining_ops = max_ops.checked_sub(longest_list).ok_or(Error::TooManyOps)?;

        for compare in &self.compare {
            require_key(&compare.key)?;
        }
        for op in self.success.iter().chain(&self.failure) {
            match op {
                Op::Range(range) => range.validate()?,
                Op::Put(put) => put.validate()?,
                Op::DeleteRange(delete) => delete.validate()?,
                Op::Txn(inner) => {
                    let max_depth = max_depth.checked_sub(1).ok_or(Error::NestedTooDeep)?;
                    inner.check_ops(remaining_ops, max_depth)?;
                }
            }
        }
        Ok(())
    }
}

fn require_key(key: &[u8]) -> Result<(), Error> {
    if key.is_empty() {
        Err(Error::EmptyKey)
    } else {
        Ok(())
    }
}

/// The keys written by one list of operations, including nested transactions.
#[derive(Default)]
struct WriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: DeletedKeys<'a>,
}

impl<'a> WriteSet<'a> {
    fn add_put(&mut self, key: &'a [u8]) -> Result<(), Error> {
        if self.deletes.contains(key) || !self.puts.insert(key) {
            return Err(Error::DuplicateKey);
        }
        Ok(())
    }

    /// Adds a nested transaction. Only one of its branches will run, so both may put the same key.
    fn add_txn(&mut self, txn: &'a Txn) -> Result<(), Error> {
        let success = check_duplicate_writes(&txn.success)?;
        let failure = check_duplicate_writes(&txn.failure)?;

        for &key in &success.puts {
            self.add_put(key)?;
        }
        for key in failure.puts {
            // Keys that both branches put were checked above.
            if !success.puts.contains(key) {
                self.add_put(key)?;
            }
        }

        self.deletes.extend(success.deletes);
        self.deletes.extend(failure.deletes);
        Ok(())
    }
}

/// Rejects a list that puts a key twice, or puts a key that it deletes. Returns the list's writes.
///
/// The passes are in etcd's order: deletions, nested transactions, puts. Each put is checked
/// against the writes collected so far, so a nested put before a nested deletion is not detected.
fn check_duplicate_writes(ops: &[Op]) -> Result<WriteSet<'_>, Error> {
    let mut write_set = WriteSet::default();
    for op in ops {
        if let Op::DeleteRange(delete) = op {
            write_set.deletes.insert(delete);
        }
    }

    for op in ops {
        if let Op::Txn(txn) = op {
            write_set.add_txn(txn)?;
        }
    }

    for op in ops {
        if let Op::Put(put) = op {
            write_set.add_put(&put.key)?;
        }
    }
    Ok(write_set)
}
