//! The keys that a write returns: previous values, and the ranges of a transaction.

use bytes::Bytes;
use kv_core::{AccessRequest, Caller, Command, DeleteRange, Op, Range, Txn};
use kv_store::Store;

/// Writes that return at most this many keys never wait for memory. These include Kubernetes'
/// updates and etcd's locks.
const UNRESERVED_KEYS_MAX: usize = 4;

/// Whether a command can return more than a few keys, whatever the store contains.
pub(in crate::api) fn may_return_many_keys(command: &Command) -> bool {
    returned_size_of_command(command, &key_count_max) > UNRESERVED_KEYS_MAX
}

/// The largest number of keys that a range can return.
fn key_count_max(range: &Range) -> usize {
    if range.range_end.is_empty() {
        return 1;
    }
    match usize::try_from(range.limit) {
        Ok(limit @ 1..) => limit,
        // As in etcd, a limit of 0 or less means no limit.
        _ => usize::MAX,
    }
}

/// The memory for the keys that a command would return in this node's state. 0 if the caller lacks
/// permission there, so that it cannot make others wait.
pub(in crate::api) fn memory_bytes(store: &Store, caller: &Caller, command: &Command) -> usize {
    if store
        .authorize(caller, AccessRequest::Command(command))
        .is_err()
    {
        return 0;
    }

    returned_size_of_command(command, &|range| {
        store.with_state(|state| state.plan(range).map_or(0, |plan| plan.memory_bytes()))
    })
}

/// Sums `range_size`, a number of keys or of bytes, over the ranges that a command returns. Of the
/// two branches of a transaction, the larger one counts.
fn returned_size_of_command(command: &Command, range_size: &dyn Fn(&Range) -> usize) -> usize {
    match command {
        Command::DeleteRange(delete) => returned_size_of_delete(delete, range_size),
        Command::Txn(txn) => returned_size_of_txn(txn, range_size),
        // A put returns at most one key, so it never waits for memory.
        _ => 0,
    }
}

fn returned_size_of_txn(txn: &Txn, range_size: &dyn Fn(&Range) -> usize) -> usize {
    let size_of_branch = |ops: &[Op]| {
        ops.iter()
            .map(|op| returned_size_of_op(op, range_size))
            .fold(0, usize::saturating_add)
    };
    size_of_branch(&txn.success).max(size_of_branch(&txn.failure))
}

fn returned_size_of_op(op: &Op, range_size: &dyn Fn(&Range) -> usize) -> usize {
    match op {
        Op::Range(range) if !range.count_only => range_size(range),
        Op::Put(put) if put.prev_kv => range_size(&unlimited_range(&put.key, &Bytes::new())),
        Op::Range(_) | Op::Put(_) => 0,
        Op::DeleteRange(delete) => returned_size_of_delete(delete, range_size),
        Op::Txn(inner) => returned_size_of_txn(inner, range_size),
    }
}

fn returned_size_of_delete(delete: &DeleteRange, range_size: &dyn Fn(&Range) -> usize) -> usize {
    if delete.prev_kv {
        range_size(&unlimited_range(&delete.key, &delete.range_end))
    } else {
        0
    }
}

fn unlimited_range(key: &Bytes, range_end: &Bytes) -> Range {
    Range {
        key: key.clone(),
        range_end: range_end.clone(),
        ..Range::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn txn(success: Vec<Op>, failure: Vec<Op>) -> Txn {
        Txn {
            compare: Vec::new(),
            success,
            failure,
        }
    }

    #[test]
    fn only_writes_that_can_return_many_keys_wait() {
        let may_return_many =
            |success, failure| may_return_many_keys(&Command::Txn(txn(success, failure)));
        let get_one = || Op::Range(unlimited_range(&"a".into(), &Bytes::new()));
        let count = || {
            vec![Op::Range(Range {
                count_only: true,
                ..unlimited_range(&"a".into(), &"b".into())
            })]
        };
        let list_with_limit = |limit| {
            vec![Op::Range(Range {
                limit,
                ..unlimited_range(&"a".into(), &"b".into())
            })]
        };
        let delete = || DeleteRange {
            key: "a".into(),
            range_end: "b".into(),
            prev_kv: false,
        };
        let delete_with_prev_kv = || DeleteRange {
            prev_kv: true,
            ..delete()
        };

        assert!(!may_return_many(vec![get_one(); 4], vec![get_one(); 4]));
        assert!(!may_return_many(list_with_limit(1), count()));
        assert!(!may_return_many_keys(&Command::DeleteRange(delete())));

        assert!(may_return_many_keys(&Command::DeleteRange(
            delete_with_prev_kv()
        )));
        assert!(may_return_many(vec![], vec![get_one(); 5]));
        assert!(may_return_many(list_with_limit(-1), vec![]));
        assert!(may_return_many(
            vec![get_one(), Op::Txn(txn(vec![], list_with_limit(4)))],
            vec![]
        ));
        assert!(may_return_many(
            vec![Op::DeleteRange(delete_with_prev_kv()); 2],
            vec![]
        ));
    }
}
