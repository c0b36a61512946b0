//! Numbers all keys of a history in key order, so that keys with a common prefix have consecutive
//! numbers.

use std::collections::HashSet;
use std::ops::Range;

use crate::call::{CallOp, KeySpan, KvCall};
use crate::history::{KeyValue, Keys, OpReply, Record, Reply, Request};

/// The number of a key.
pub(crate) type KeyId = u32;

/// All keys, sorted.
pub(crate) struct KeyIndex(Vec<Box<str>>);

impl KeyIndex {
    pub(crate) fn from_history(history: &[Record]) -> KeyIndex {
        let mut keys = HashSet::new();
        for record in history {
            for_each_key(record, &mut |key| {
                if !keys.contains(key) {
                    keys.insert(Box::from(key));
                }
            });
        }

        let mut keys: Vec<Box<str>> = keys.into_iter().collect();
        keys.sort_unstable();
        KeyIndex(keys)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn key(&self, id: KeyId) -> &str {
        &self.0[id as usize]
    }

    /// The number of a key; `None` if no request puts it and no response contains it.
    pub(crate) fn id(&self, key: &str) -> Option<KeyId> {
        self.0
            .binary_search_by(|candidate| (**candidate).cmp(key))
            .ok()
            .map(|index| index as KeyId)
    }

    /// The numbers of all keys in `span`.
    pub(crate) fn ids(&self, span: KeySpan<'_>) -> Range<KeyId> {
        match span {
            KeySpan::Key(key) => self.id(key).map_or(0..0, |id| id..id + 1),
            KeySpan::Prefix(prefix) => {
                let first = self.0.partition_point(|key| **key < *prefix);
                let count = self.0[first..].partition_point(|key| key.starts_with(prefix));
                first as KeyId..(first + count) as KeyId
            }
        }
    }

    /// Like [`Self::ids`], for the key or prefix of a recorded request.
    pub(crate) fn ids_matching(&self, keys: &Keys) -> Range<KeyId> {
        self.ids(keys.into())
    }
}

impl KvCall<'_> {
    /// All keys that are read, compared or written.
    pub(crate) fn key_ranges(&self, key_index: &KeyIndex) -> Vec<Range<KeyId>> {
        let compared = self
            .compares
            .iter()
            .map(|(key, _)| key_index.ids(KeySpan::Key(key)));
        let accessed = self.then.iter().chain(&self.otherwise).map(|op| match op {
            CallOp::Read(span) | CallOp::Delete(span) => key_index.ids(*span),
            CallOp::Put { key, .. } => key_index.ids(KeySpan::Key(key)),
        });
        compared.chain(accessed).collect()
    }
}

/// The key that exists while the client with this lease waits for the lock `name` or holds it.
pub(crate) fn lock_owner_key(name: &str, lease: i64) -> String {
    format!("{name}/{lease:x}")
}

/// Calls `visit` for every key that the request may create or that the response contains. A key
/// that is only read, compared or deleted never exists, and needs no number.
fn for_each_key(record: &Record, visit: &mut impl FnMut(&str)) {
    if let Some(call) = KvCall::from_request(&record.request) {
        for op in call.then.iter().chain(&call.otherwise) {
            if let CallOp::Put { key, .. } = op {
                visit(key);
            }
        }
    }
    if let Request::LockAcquire {
        name,
        lease: Some(lease),
    } = &record.request
    {
        visit(&lock_owner_key(name, *lease));
    }

    let mut visit_all = |kvs: &[KeyValue]| kvs.iter().for_each(|kv| visit(&kv.key));
    match record.answer().map(|answer| &answer.reply) {
        Some(Reply::Read(kvs)) => visit_all(kvs),
        Some(Reply::Txn(reply)) => {
            for result in &reply.results {
                if let OpReply::Read(kvs) = result {
                    visit_all(kvs);
                }
            }
        }
        Some(Reply::Lock { key, .. }) => visit(key),
        Some(Reply::Watch { responses, .. }) => {
            for event in responses.iter().flat_map(|response| &response.events) {
                visit(event.key());
            }
        }
        _ => {}
    }
}
