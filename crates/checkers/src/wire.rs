//! Converts the requests of a history to etcd's messages, and parts of responses back. It is for
//! the harnesses that record histories, `quorate chaos` and the simulation; no checker uses it.

use kv_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_proto::etcdserverpb::request_op::Request as WireOp;
use kv_proto::etcdserverpb::response_op::Response as WireReply;
use kv_proto::etcdserverpb::{
    Compare as WireCompare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseOp,
    TxnRequest,
};
use kv_proto::mvccpb;

use crate::history::{Compare, KeyValue, Keys, Op, OpReply, RecordedCondition, Txn};

/// A read at `revision`, or of the current state if that is 0.
pub fn range(keys: &Keys, serializable: bool, revision: u64) -> RangeRequest {
    let (key, range_end) = key_and_range_end(keys);
    RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        serializable,
        revision: revision.cast_signed(),
        ..RangeRequest::default()
    }
}

/// A write of one key.
pub fn put(key: &str, value: &str, lease: Option<i64>) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        lease: lease.unwrap_or(0),
        ..PutRequest::default()
    }
}

/// A deletion of keys.
pub fn delete(keys: &Keys) -> DeleteRangeRequest {
    let (key, range_end) = key_and_range_end(keys);
    DeleteRangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        ..DeleteRangeRequest::default()
    }
}

/// A transaction that writes `value` if the key has the value `expected`. If `expected` is `None`,
/// the key must not exist.
pub fn compare_and_set(key: &str, expected: Option<&str>, value: &str) -> TxnRequest {
    let condition = match expected {
        Some(expected) => RecordedCondition::Value(expected.to_owned()),
        None => RecordedCondition::Version(0),
    };

    txn(&Txn {
        compares: vec![Compare {
            key: key.to_owned(),
            is: condition,
        }],
        then: vec![Op::Put {
            key: key.to_owned(),
            value: value.to_owned(),
            lease: None,
        }],
        otherwise: Vec::new(),
    })
}

/// A transaction.
pub fn txn(txn: &Txn) -> TxnRequest {
    TxnRequest {
        compare: txn.compares.iter().map(compare_to_wire).collect(),
        success: txn.then.iter().map(op_to_wire).collect(),
        failure: txn.otherwise.iter().map(op_to_wire).collect(),
    }
}

fn compare_to_wire(compare: &Compare) -> WireCompare {
    let (target, expected) = match &compare.is {
        RecordedCondition::Value(value) => (
            CompareTarget::Value,
            TargetUnion::Value(value.clone().into()),
        ),
        RecordedCondition::Version(version) => (
            CompareTarget::Version,
            TargetUnion::Version(version.cast_signed()),
        ),
        RecordedCondition::CreateRevision(revision) => (
            CompareTarget::Create,
            TargetUnion::CreateRevision(revision.cast_signed()),
        ),
        RecordedCondition::ModRevision(revision) => (
            CompareTarget::Mod,
            TargetUnion::ModRevision(revision.cast_signed()),
        ),
    };

    WireCompare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: compare.key.clone().into(),
        range_end: Vec::new().into(),
        target_union: Some(expected),
    }
}

fn op_to_wire(op: &Op) -> RequestOp {
    let request = match op {
        Op::Read(keys) => {
            let (serializable, revision) = (false, 0);
            WireOp::RequestRange(range(keys, serializable, revision))
        }
        Op::Put { key, value, lease } => WireOp::RequestPut(put(key, value, *lease)),
        Op::Delete(keys) => WireOp::RequestDeleteRange(delete(keys)),
    };
    RequestOp {
        request: Some(request),
    }
}

/// Converts keys to the format of a history.
pub fn key_values(kvs: Vec<mvccpb::KeyValue>) -> Vec<KeyValue> {
    kvs.into_iter().map(key_value).collect()
}

/// Converts a key to the format of a history.
pub fn key_value(kv: mvccpb::KeyValue) -> KeyValue {
    KeyValue {
        key: text(&kv.key),
        value: text(&kv.value),
        create_revision: kv.create_revision.cast_unsigned(),
        mod_revision: kv.mod_revision.cast_unsigned(),
        version: kv.version.cast_unsigned(),
        lease: (kv.lease != 0).then_some(kv.lease),
    }
}

/// Converts a key or value to text. All clients write valid UTF-8, so anything else is corruption,
/// which the checkers detect because the text differs.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The `key` and `range_end` fields with which an etcd request selects `keys`.
pub fn key_and_range_end(keys: &Keys) -> (Vec<u8>, Vec<u8>) {
    match keys {
        Keys::Key(key) => (key.clone().into_bytes(), Vec::new()),
        // In etcd this means all keys.
        Keys::Prefix(prefix) if prefix.is_empty() => (vec![0], vec![0]),
        Keys::Prefix(prefix) => {
            let mut end = prefix.clone().into_bytes();
            // The increment cannot overflow, because UTF-8 has no byte 0xff.
            if let Some(last) = end.last_mut() {
                *last += 1;
            }
            (prefix.clone().into_bytes(), end)
        }
    }
}

/// The result of an operation of a transaction; `None` if it is empty or is that of a nested
/// transaction, which histories do not contain.
pub fn op_reply(response: ResponseOp) -> Option<OpReply> {
    match response.response? {
        WireReply::ResponseRange(range) => Some(OpReply::Read(key_values(range.kvs))),
        WireReply::ResponsePut(_) => Some(OpReply::Put),
        WireReply::ResponseDeleteRange(range) => {
            Some(OpReply::Delete(range.deleted.cast_unsigned()))
        }
        WireReply::ResponseTxn(_) => None,
    }
}
