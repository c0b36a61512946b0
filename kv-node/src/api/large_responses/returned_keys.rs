//! The keys that a write returns: previous values, and the ranges of a transaction.

use bytes::Bytes;
use kv_core::{Caller, Command, DeleteRange, Op, Range, Request, Txn};
use kv_store::Store;

/// Writes that return at most this many keys never wait for memory. These include Kubernetes'
/// updates and etcd's locks.
const UNRESERVED_KEYS_MAX: usize = 4;

/// Whether a command can return more than a few keys, whatever the store contains.
pub(in crate::api) fn may_return_many_keys(command: &Command) -> bool {
    weigh_command(command, &key_count_max) > UNRESERVED_KEYS_MAX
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
    if store.authorize(caller, Request::Command(command)).is_err() {
        return 0;
    }

    weigh_command(command, &|range| {
        store.with_state(|state| state.plan(range).map_or(0, |plan| plan.memory_bytes()))
    })
}

/// Sums `weight`, a number of keys or of bytes, over the ranges that a command returns. Of the two
/// branches of a transaction, the heavier one counts.
fn weigh_command(command: &Command, weight: &dyn Fn(&Range) -> usize) -> usize {
    match command {
        Command::DeleteRange(delete) => weigh_delete(delete, weight),
        Command::Txn(txn) => weigh_txn(txn, weight),
        // A put returns at most one key, so it never waits for memory.
        _ => 0,
    }
}

fn weigh_txn(txn: &Txn, weight: &dyn Fn(&Range) -> usize) -> usize {
    let weigh_branch = |ops: &[Op]| {
        ops.iter()
            .map(|op| weigh_op(op, weight))
            .fold(0, usize::saturating_add)
    };
    weigh_branch(&txn.success).max(weigh_branch(&txn.failure))
}

fn weigh_op(op: &Op, weight: &dyn Fn(&Range) -> usize) -> usize {
    match op {
        Op::Range(range) if !range.count_only => weight(range),
        Op::Put(put) if put.prev_kv => weight(&unlimited_range(&put.key, &Bytes::new())),
        Op::Range(_) | Op::Put(_) => 0,
        Op::DeleteRange(delete) => weigh_delete(delete, weight),
        Op::Txn(inner) => weigh_txn(inner, weight),
    }
}

fn weigh_delete(delete: &DeleteRange, weight: &dyn Fn(&Range) -> usize) -> usize {
    if delete.prev_kv {
        weight(&unlimited_range(&delete.key, &delete.range_end))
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
        let list = |limit, count_only| {
            vec![Op::Range(Range {
                limit,
                count_only,
                ..unlimited_range(&"a".into(), &"b".into())
            })]
        };
        let delete = |prev_kv| DeleteRange {
            key: "a".into(),
            range_end: "b".into(),
            prev_kv,
        };

        assert!(!may_return_many(vec![get_one(); 4], vec![get_one(); 4]));
        assert!(!may_return_many(list(1, false), list(0, true)));
        assert!(!may_return_many_keys(&Command::DeleteRange(delete(false))));

        assert!(may_return_many_keys(&Command::DeleteRange(delete(true))));
        assert!(may_return_many(vec![], vec![get_one(); 5]));
        assert!(may_return_many(list(-1, false), vec![]));
        assert!(may_return_many(
            vec![get_one(), Op::Txn(txn(vec![], list(4, false)))],
            vec![]
        ));
        assert!(may_return_many(
            vec![Op::DeleteRange(delete(true)); 2],
            vec![]
        ));
    }
}
