//! Collects the transaction of a rewrite and its report, key by key.

use std::collections::BTreeSet;

use bytes::Bytes;
use http::StatusCode;
use kv_core::{Compare, CompareResult, CompareTarget, DeleteRange, KeyRange, KeyValue, Op, Put, Txn};
use kv_proto::rewrite::{Change, Data, OPERATION_BYTES, REWRITE_BYTES_MAX, Report};

use crate::api::{errors::ApiError, problem::Problem};
use crate::node::features::NOT_UPGRADED;

/// Maximum number of keys that a report lists …
const REPORTED_KEYS_MAX: usize = 100;
/// … and how much it shows of each key and value.
const REPORTED_BYTES_MAX: usize = 2 << 10;

/// Why a rewrite has changed nothing.
#[derive(Debug)]
pub(super) enum RewriteError {
    Api(ApiError),
    /// A key was written at the revision `at`. Without `is_since_undone`, that was after the preview.
    Changed {
        key: Bytes,
        at: i64,
        is_since_undone: bool,
    },
    /// Some key was written while the transaction was on its way.
    Overtaken,
    Compacted {
        oldest: i64,
    },
    TooLarge,
    /// The keys of an import contradict each other or their prefix.
    BadImport(String),
    NotUpgraded,
}

impl<E: Into<ApiError>> From<E> for RewriteError {
    fn from(error: E) -> RewriteError {
        RewriteError::Api(error.into())
    }
}

impl From<RewriteError> for Problem {
    fn from(error: RewriteError) -> Problem {
        let changed = |message| Problem::new(StatusCode::CONFLICT, "changed", message);
        match error {
            RewriteError::Api(error) => error.into(),
            RewriteError::Changed {
                key,
                at,
                is_since_undone,
            } => {
                let since = if is_since_undone {
                    "the revision to undo"
                } else {
                    "the preview"
                };
                changed(format!(
                    "key {} has changed since {since}, at revision {at}",
                    quoted(&key)
                ))
            }
            RewriteError::Overtaken => changed("a key has changed since the preview".to_owned()),
            RewriteError::Compacted { oldest } => {
                let message = format!(
                    "the history that this needs has been compacted: the oldest revision left is {oldest}"
                );
                Problem::new(StatusCode::GONE, "history_compacted", message)
            }
            RewriteError::TooLarge => too_large(),
            RewriteError::BadImport(why) => Problem::bad_request("bad_import", why),
            RewriteError::NotUpgraded => Problem::new(StatusCode::CONFLICT, "not_upgraded", NOT_UPGRADED),
        }
    }
}

/// The error for a rewrite beyond its limit.
pub(in crate::api) fn too_large() -> Problem {
    let message = format!(
        "too much for one revision: its keys and values exceed {} MiB",
        REWRITE_BYTES_MAX >> 20
    );
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "too_many_changes", message)
}

/// A key for a message.
pub(super) fn quoted(key: &[u8]) -> String {
    let key = excerpt(key, REPORTED_BYTES_MAX).0;
    match str::from_utf8(&key) {
        Ok(text) => format!("{text:?}"),
        Err(_) => format!("\"{}\"", key.escape_ascii()),
    }
}

/// A copy of the beginning of some bytes. Text is not cut within a character.
pub(in crate::api) fn excerpt(bytes: &[u8], bytes_max: usize) -> Data {
    let mut end = bytes.len().min(bytes_max);
    if let Err(error) = str::from_utf8(&bytes[..end])
        && end < bytes.len()
        && error.error_len().is_none()
    {
        end = error.valid_up_to();
    }
    Data(Bytes::copy_from_slice(&bytes[..end]))
}

/// The keys that a rewrite depends on.
#[derive(Debug)]
pub(super) enum Scope {
    /// All keys of a range, including those that do not exist yet.
    Range { key: Bytes, range_end: Bytes },
    /// The keys that are added to the draft.
    Keys(BTreeSet<Bytes>),
}

impl Scope {
    /// Its range, or its first key.
    pub(super) fn range(&self) -> KeyRange<'_> {
        match self {
            Scope::Range { key, range_end } => KeyRange::new(key, range_end),
            Scope::Keys(keys) => keys.first().map_or(KeyRange::Nothing, |key| KeyRange::One(key)),
        }
    }

    pub(super) fn contains(&self, wanted: &[u8]) -> bool {
        match self {
            Scope::Range { key, range_end } => KeyRange::new(key, range_end).contains(wanted),
            Scope::Keys(keys) => keys.contains(wanted),
        }
    }
}

/// What a key should become.
#[derive(Debug)]
pub(super) enum Target {
    Absent,
    /// Without a lease, the key keeps the one that it has.
    Value {
        value: Bytes,
        lease: Option<i64>,
    },
    /// It stays as it is, which is not worth reporting.
    Same,
    /// It stays as it is, because the lease of its earlier value has ended.
    LeftOut,
}

/// A rewrite in the making.
#[derive(Debug)]
pub(super) struct Draft {
    txn: Txn,
    scope: Scope,
    report: Report,
    bytes: usize,
}

impl Draft {
    /// For keys as they are at `revision`.
    pub(super) fn new(scope: Scope, revision: i64) -> Draft {
        let (mut txn, mut report, mut bytes) = (Txn::default(), Report::default(), 0);
        report.revision = revision;
        if let Scope::Range { key, range_end } = &scope {
            // Notices new keys. Deleted ones need a comparison each.
            txn.compare.push(Compare {
                key: key.clone(),
                range_end: range_end.clone(),
                result: CompareResult::Less,
                target: CompareTarget::Mod(revision + 1),
            });
            bytes = key.len() + range_end.len();
        }
        Draft {
            txn,
            scope,
            report,
            bytes,
        }
    }

    pub(super) fn scope(&self) -> &Scope {
        &self.scope
    }

    /// Adds a key, which is `now` and should become `target`. No key may be added twice.
    pub(super) fn add(
        &mut self,
        key: &[u8],
        now: Option<&KeyValue>,
        target: Target,
    ) -> Result<(), RewriteError> {
        // A key from the store shares its memory with the value.
        let key = Bytes::copy_from_slice(key);
        self.compare(&key, now)?;
        match (now, target) {
            (_, Target::Same) | (None, Target::Absent) => {}
            (_, Target::LeftOut) => {
                self.report.left_out += 1;
                self.list("leave_out", &key, now, None);
            }
            (Some(_), Target::Absent) => {
                self.count(key.len())?;
                self.report.deleted += 1;
                self.list("delete", &key, now, None);
                self.txn.success.push(Op::DeleteRange(DeleteRange {
                    key,
                    ..DeleteRange::default()
                }));
            }
            (_, Target::Value { value, lease }) => {
                let lease = lease.or(now.map(|now| now.lease)).unwrap_or(0);
                if now.is_none_or(|now| now.value != value || now.lease != lease) {
                    self.put(
                        Put {
                            key,
                            value,
                            lease,
                            ..Put::default()
                        },
                        now,
                    )?;
                }
            }
        }
        Ok(())
    }

    fn compare(&mut self, key: &Bytes, now: Option<&KeyValue>) -> Result<(), RewriteError> {
        // Also without a comparison. A record is larger than its put, and a standby must fit those of a revision into its log.
        self.count(key.len())?;
        match &mut self.scope {
            Scope::Range { .. } if now.is_none() => return Ok(()),
            Scope::Range { .. } => {}
            Scope::Keys(keys) => drop(keys.insert(key.clone())),
        }
        self.txn.compare.push(Compare {
            key: key.clone(),
            range_end: Bytes::new(),
            result: CompareResult::Equal,
            target: CompareTarget::Mod(now.map_or(0, |now| now.mod_revision)),
        });
        Ok(())
    }

    fn put(&mut self, put: Put, now: Option<&KeyValue>) -> Result<(), RewriteError> {
        self.count(put.key.len() + put.value.len())?;
        let (action, count) = match now {
            Some(_) => ("update", &mut self.report.updated),
            None => ("create", &mut self.report.created),
        };
        *count += 1;
        self.list(action, &put.key, now, Some(&put.value));
        self.txn.success.push(Op::Put(put));
        Ok(())
    }

    fn count(&mut self, bytes: usize) -> Result<(), RewriteError> {
        self.bytes += bytes + OPERATION_BYTES;
        match self.bytes > REWRITE_BYTES_MAX {
            true => Err(RewriteError::TooLarge),
            false => Ok(()),
        }
    }

    fn list(&mut self, action: &str, key: &[u8], now: Option<&KeyValue>, after: Option<&[u8]>) {
        if self.report.changes.len() == REPORTED_KEYS_MAX {
            return;
        }
        let before = now.map(|now| &now.value[..]);
        let mut change = Change::default();
        change.action = action.to_owned();
        let excerpt = |bytes| excerpt(bytes, REPORTED_BYTES_MAX);
        (change.key, change.before, change.after) = (excerpt(key), before.map(excerpt), after.map(excerpt));
        change.cut = [Some(key), before, after]
            .into_iter()
            .flatten()
            .any(|bytes| bytes.len() > REPORTED_BYTES_MAX);
        self.report.changes.push(change);
    }

    pub(super) fn finish(self) -> (Txn, Scope, Report) {
        (self.txn, self.scope, self.report)
    }
}
