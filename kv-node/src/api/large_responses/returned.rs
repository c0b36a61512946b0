//! The keys that a write returns: previous values, and the ranges of a transaction.

use bytes::Bytes;
use kv_core::{Caller, Command, DeleteRange, Op, Range, Request, State, Txn};
use kv_store::Store;

/// Writes that return at most this many keys never wait for memory. These include Kubernetes'
/// updates and etcd's locks.
const FEW_KEYS: usize = 4;

/// Whether a command can return more than a few keys, whatever the store contains.
pub(in crate::api) fn may_be_many(command: &Command) -> bool {
    let keys_max = |range: &Range| match usize::try_from(range.limit) {
        _ if range.range_end.is_empty() => 1,
        Ok(limit @ 1..) => limit,
        _ => usize::MAX,
    };
    weigh(command, &keys_max) > FEW_KEYS
}

/// The memory for the keys that a command would return in this node's state. 0 if the caller lacks
/// permission there, so that it cannot make others wait.
pub(in crate::api) fn memory_bytes(store: &Store, caller: &Caller, command: &Command) -> usize {
    if store.authorize(caller, Request::Command(command)).is_err() {
        return 0;
    }
    let bytes =
        |state: &State, range: &Range| state.plan(range).map_or(0, |plan| plan.memory_bytes());
    weigh(command, &|range| {
        store.with_state(|state| bytes(state, range))
    })
}

/// Sums up the weights of the ranges that a command returns. Of two branches, the heavier one
/// counts.
fn weigh(command: &Command, weight: &dyn Fn(&Range) -> usize) -> usize {
    match command {
        Command::DeleteRange(delete) => weigh_delete(delete, weight),
        Command::Txn(txn) => weigh_txn(txn, weight),
        _ => 0,
    }
}

fn weigh_txn(txn: &Txn, weight: &dyn Fn(&Range) -> usize) -> usize {
    let weigh_op = |op: &Op| match op {
        Op::Range(range) if !range.count_only => weight(range),
        Op::Put(put) if put.prev_kv => weight(&whole(&put.key, &Bytes::new())),
        Op::Range(_) | Op::Put(_) => 0,
        Op::DeleteRange(delete) => weigh_delete(delete, weight),
        Op::Txn(inner) => weigh_txn(inner, weight),
    };
    let branch = |ops: &[Op]| ops.iter().map(weigh_op).fold(0, usize::saturating_add);
    branch(&txn.success).max(branch(&txn.failure))
}

fn weigh_delete(delete: &DeleteRange, weight: &dyn Fn(&Range) -> usize) -> usize {
    if delete.prev_kv {
        weight(&whole(&delete.key, &delete.range_end))
    } else {
        0
    }
}

fn whole(key: &Bytes, range_end: &Bytes) -> Range {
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
        let is_many = |success, failure| may_be_many(&Command::Txn(txn(success, failure)));
        let one = || Op::Range(whole(&"a".into(), &Bytes::new()));
        let list = |limit, count_only| {
            vec![Op::Range(Range {
                limit,
                count_only,
                ..whole(&"a".into(), &"b".into())
            })]
        };
        let delete = |prev_kv| DeleteRange {
            key: "a".into(),
            range_end: "b".into(),
            prev_kv,
        };
        assert!(!is_many(vec![one(); 4], vec![one(); 4]));
        assert!(!is_many(list(1, false), list(0, true)));
        assert!(!may_be_many(&Command::DeleteRange(delete(false))));
        assert!(may_be_many(&Command::DeleteRange(delete(true))));
        assert!(is_many(vec![], vec![one(); 5]));
        assert!(is_many(list(-1, false), vec![]));
        assert!(is_many(
            vec![one(), Op::Txn(txn(vec![], list(4, false)))],
            vec![]
        ));
        assert!(is_many(vec![Op::DeleteRange(delete(true)); 2], vec![]));
    }
}
