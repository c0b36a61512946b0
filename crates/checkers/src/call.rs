//! A common form for KV operations: each request is a transaction, and each response is that of a
//! transaction.

use std::borrow::Cow;

use crate::history::{KeyValue, Keys, Op, OpReply, Record, Reply, Request, Test};

/// A KV operation.
pub(crate) struct Call<'a> {
    pub(crate) compares: Vec<(&'a str, Guard<'a>)>,
    pub(crate) then: Vec<CallOp<'a>>,
    pub(crate) otherwise: Vec<CallOp<'a>>,
}

/// A condition of a transaction.
#[derive(Clone, Copy)]
pub(crate) enum Guard<'a> {
    Value(&'a str),
    Version(u64),
    CreateRevision(u64),
    ModRevision(u64),
}

/// One operation of a transaction.
pub(crate) enum CallOp<'a> {
    Read(Span<'a>),
    Put {
        key: Cow<'a, str>,
        value: &'a str,
        lease: Option<i64>,
    },
    Delete(Span<'a>),
}

/// One key or a range of keys.
#[derive(Clone, Copy)]
pub(crate) enum Span<'a> {
    Key(&'a str),
    Prefix(&'a str),
}

/// The response to a [`Call`].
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

impl<'a> Call<'a> {
    /// `None` if the request is not a KV operation.
    pub(crate) fn of(request: &'a Request) -> Option<Call<'a>> {
        let step = |act| Call {
            compares: Vec::new(),
            then: vec![act],
            otherwise: Vec::new(),
        };
        Some(match request {
            Request::Read { keys, .. } => step(CallOp::Read(keys.into())),
            Request::SetRead { set, .. } => step(CallOp::Read(Span::Prefix(set))),
            Request::Put { key, value, lease } => step(put(key, value, *lease)),
            Request::SetAdd { set, element } => step(CallOp::Put {
                key: Cow::Owned(format!("{set}{element}")),
                value: element,
                lease: None,
            }),
            Request::Delete { keys } => step(CallOp::Delete(keys.into())),
            Request::CompareAndSet {
                key,
                expected,
                value,
            } => Call {
                compares: vec![(
                    key,
                    expected.as_deref().map_or(Guard::Version(0), Guard::Value),
                )],
                then: vec![put(key, value, None)],
                otherwise: Vec::new(),
            },
            Request::Txn(txn) => Call {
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
            .any(|act| !matches!(act, CallOp::Read(_)))
    }
}

impl<'a> CallResponse<'a> {
    /// The response to a KV operation; `None` if there was none, or if its type does not match the
    /// request.
    pub(crate) fn of(record: &'a Record) -> Option<CallResponse<'a>> {
        let one = |saw| CallResponse {
            succeeded: true,
            results: vec![saw],
        };
        Some(match (&record.request, &record.answer()?.reply) {
            (Request::Read { .. }, Reply::Read(kvs)) => one(OpResponse::Kvs(kvs)),
            (Request::SetRead { .. }, Reply::SetRead(elements)) => {
                one(OpResponse::Elements(elements))
            }
            (Request::Put { .. }, Reply::Put) | (Request::SetAdd { .. }, Reply::SetAdd) => {
                one(OpResponse::Put)
            }
            (Request::Delete { .. }, Reply::Delete { deleted }) => {
                one(OpResponse::Deleted(*deleted))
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
    pub(crate) fn wrote(&self) -> bool {
        self.results.iter().any(|saw| match saw {
            OpResponse::Put => true,
            OpResponse::Deleted(count) => *count > 0,
            OpResponse::Kvs(_) | OpResponse::Elements(_) => false,
        })
    }
}

fn put<'a>(key: &'a str, value: &'a str, lease: Option<i64>) -> CallOp<'a> {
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
            Op::Put { key, value, lease } => put(key, value, *lease),
            Op::Delete(keys) => CallOp::Delete(keys.into()),
        }
    }
}

impl<'a> From<&'a Keys> for Span<'a> {
    fn from(keys: &'a Keys) -> Span<'a> {
        match keys {
            Keys::Key(key) => Span::Key(key),
            Keys::Prefix(prefix) => Span::Prefix(prefix),
        }
    }
}

impl<'a> From<&'a Test> for Guard<'a> {
    fn from(test: &'a Test) -> Guard<'a> {
        match test {
            Test::Value(value) => Guard::Value(value),
            Test::Version(version) => Guard::Version(*version),
            Test::CreateRevision(revision) => Guard::CreateRevision(*revision),
            Test::ModRevision(revision) => Guard::ModRevision(*revision),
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
