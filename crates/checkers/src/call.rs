//! A common form for KV operations: each request is a transaction, and each response is that of a
//! transaction.
//!
//! The operations come from a recorded history, in which a `Record` is a request with its outcome.
//! A set consists of the keys under one prefix, one key for each element.

use std::borrow::Cow;

use crate::history::{KeyValue, Keys, Op, OpReply, Record, RecordedCondition, Reply, Request};

/// A KV operation as a transaction. It executes `then` if each key in `compares` meets its
/// condition, and `otherwise` if not.
pub(crate) struct KvCall<'a> {
    pub(crate) compares: Vec<(&'a str, Condition<'a>)>,
    pub(crate) then: Vec<CallOp<'a>>,
    pub(crate) otherwise: Vec<CallOp<'a>>,
}

/// A property of a key, and the value that it must equal.
#[derive(Clone, Copy)]
pub(crate) enum Condition<'a> {
    Value(&'a str),
    Version(u64),
    CreateRevision(u64),
    ModRevision(u64),
}

/// One operation of a transaction.
pub(crate) enum CallOp<'a> {
    Read(KeySpan<'a>),
    Put {
        key: Cow<'a, str>,
        value: &'a str,
        lease: Option<i64>,
    },
    Delete(KeySpan<'a>),
}

/// One key or a range of keys.
#[derive(Clone, Copy)]
pub(crate) enum KeySpan<'a> {
    Key(&'a str),
    Prefix(&'a str),
}

/// The response to a [`KvCall`].
pub(crate) struct CallResponse<'a> {
    pub(crate) succeeded: bool,
    pub(crate) results: Vec<OpResponse<'a>>,
}

/// The response to a [`CallOp`].
pub(crate) enum OpResponse<'a> {
    Kvs(&'a [KeyValue]),
    /// The keys of a set, without its prefix.
    Elements(&'a [String]),
    Put,
    Deleted(u64),
}

impl<'a> KvCall<'a> {
    /// `None` if the request is not a KV operation.
    pub(crate) fn from_request(request: &'a Request) -> Option<KvCall<'a>> {
        let single_op = |op| KvCall {
            compares: Vec::new(),
            then: vec![op],
            otherwise: Vec::new(),
        };

        Some(match request {
            Request::Read { keys, .. } => single_op(CallOp::Read(keys.into())),
            Request::SetRead { set, .. } => single_op(CallOp::Read(KeySpan::Prefix(set))),
            Request::Put { key, value, lease } => single_op(put_op(key, value, *lease)),
            Request::SetAdd { set, element } => single_op(CallOp::Put {
                key: Cow::Owned(format!("{set}{element}")),
                value: element,
                lease: None,
            }),
            Request::Delete { keys } => single_op(CallOp::Delete(keys.into())),
            Request::CompareAndSet {
                key,
                expected,
                value,
            } => {
                let key_is_absent = Condition::Version(0);
                let condition = expected.as_deref().map_or(key_is_absent, Condition::Value);
                let lease = None;
                KvCall {
                    compares: vec![(key, condition)],
                    then: vec![put_op(key, value, lease)],
                    otherwise: Vec::new(),
                }
            }
            Request::Txn(txn) => KvCall {
                compares: txn
                    .compares
                    .iter()
                    .map(|compare| (&*compare.key, (&compare.is).into()))
                    .collect(),
                then: txn.then.iter().map(CallOp::from).collect(),
                otherwise: txn.otherwise.iter().map(CallOp::from).collect(),
            },
            _ => return None,
        })
    }

    /// Whether it could change a key.
    pub(crate) fn may_write(&self) -> bool {
        self.then
            .iter()
            .chain(&self.otherwise)
            .any(|op| !matches!(op, CallOp::Read(_)))
    }
}

impl<'a> CallResponse<'a> {
    /// The response to a KV operation; `None` if there was none, or if its type does not match the
    /// request.
    pub(crate) fn from_record(record: &'a Record) -> Option<CallResponse<'a>> {
        let single_result = |result| CallResponse {
            succeeded: true,
            results: vec![result],
        };

        Some(match (&record.request, &record.answer()?.reply) {
            (Request::Read { .. }, Reply::Read(kvs)) => single_result(OpResponse::Kvs(kvs)),
            (Request::SetRead { .. }, Reply::SetRead(elements)) => {
                single_result(OpResponse::Elements(elements))
            }
            (Request::Put { .. }, Reply::Put) | (Request::SetAdd { .. }, Reply::SetAdd) => {
                single_result(OpResponse::Put)
            }
            (Request::Delete { .. }, Reply::Delete { deleted }) => {
                single_result(OpResponse::Deleted(*deleted))
            }
            (Request::CompareAndSet { .. }, Reply::CompareAndSet { succeeded }) => CallResponse {
                succeeded: *succeeded,
                results: if *succeeded {
                    vec![OpResponse::Put]
                } else {
                    Vec::new()
                },
            },
            (Request::Txn(_), Reply::Txn(reply)) => CallResponse {
                succeeded: reply.succeeded,
                results: reply.results.iter().map(OpResponse::from).collect(),
            },
            _ => return None,
        })
    }

    /// Whether the operation changed something, and so created the revision in the response.
    pub(crate) fn has_written(&self) -> bool {
        self.results.iter().any(|result| match result {
            OpResponse::Put => true,
            OpResponse::Deleted(count) => *count > 0,
            OpResponse::Kvs(_) | OpResponse::Elements(_) => false,
        })
    }
}

fn put_op<'a>(key: &'a str, value: &'a str, lease: Option<i64>) -> CallOp<'a> {
    CallOp::Put {
        key: Cow::Borrowed(key),
        value,
        lease,
    }
}

impl<'a> From<&'a Op> for CallOp<'a> {
    fn from(op: &'a Op) -> CallOp<'a> {
        match op {
            Op::Read(keys) => CallOp::Read(keys.into()),
            Op::Put { key, value, lease } => put_op(key, value, *lease),
            Op::Delete(keys) => CallOp::Delete(keys.into()),
        }
    }
}

impl<'a> From<&'a Keys> for KeySpan<'a> {
    fn from(keys: &'a Keys) -> KeySpan<'a> {
        match keys {
            Keys::Key(key) => KeySpan::Key(key),
            Keys::Prefix(prefix) => KeySpan::Prefix(prefix),
        }
    }
}

impl<'a> From<&'a RecordedCondition> for Condition<'a> {
    fn from(condition: &'a RecordedCondition) -> Condition<'a> {
        match condition {
            RecordedCondition::Value(value) => Condition::Value(value),
            RecordedCondition::Version(version) => Condition::Version(*version),
            RecordedCondition::CreateRevision(revision) => Condition::CreateRevision(*revision),
            RecordedCondition::ModRevision(revision) => Condition::ModRevision(*revision),
        }
    }
}

impl<'a> From<&'a OpReply> for OpResponse<'a> {
    fn from(reply: &'a OpReply) -> OpResponse<'a> {
        match reply {
            OpReply::Read(kvs) => OpResponse::Kvs(kvs),
            OpReply::Put => OpResponse::Put,
            OpReply::Delete(count) => OpResponse::Deleted(*count),
        }
    }
}
