//! The parameters of an undo, revert or import.
//!
//! The history labels each revision of these operations with a mark, which names the rewrite that
//! has written it.

use bytes::Bytes;
use kv_core::KeySelector;

use super::error::quote_key;

/// The operation, which defines the target state of the keys.
#[derive(Debug)]
pub(in crate::api) enum Rewrite {
    /// The keys that this revision wrote return to their state before it.
    Undo {
        revision: i64,
        on_conflict: ConflictPolicy,
    },
    /// The selected keys return to their state at a revision.
    Revert { keys: KeySelector, to: i64 },
    /// The keys get these values. Other keys in `prune_scope` are deleted, unless they have a
    /// lease.
    Import {
        /// Ordered by key, and without duplicates.
        entries: Vec<ImportEntry>,
        /// `None` if no keys are deleted.
        prune_scope: Option<KeySelector>,
        /// Whether the entries come from a backup or an archive.
        is_restore: bool,
    },
}

/// What an undo does with a key that has been written since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::api) enum ConflictPolicy {
    /// The whole undo fails.
    Reject,
    /// Like `Reject`, unless the key already is what it should be: an earlier attempt may have
    /// written it.
    RejectUnlessRestored,
    /// The key keeps the later change.
    KeepLaterChange,
    /// The key is restored, and the later change is overwritten.
    Overwrite,
}

impl Rewrite {
    /// The name of the operation in the audit log and the history. An import from a backup or an
    /// archive counts as a revert.
    pub(super) fn action(&self) -> &'static str {
        match self {
            Rewrite::Undo { .. } => "undo",
            Rewrite::Revert { .. }
            | Rewrite::Import {
                is_restore: true, ..
            } => "revert",
            Rewrite::Import { .. } => "import",
        }
    }

    /// Describes the target of the rewrite for the audit log. It relies only on the request,
    /// because a rewrite can be rejected before its keys are known.
    pub(super) fn audit_detail(&self) -> String {
        match self {
            Rewrite::Undo { revision, .. } => format!("revision {revision}"),
            Rewrite::Revert { keys, to } => {
                let has_wildcard = !keys.is_range();
                let kind = if has_wildcard {
                    "pattern"
                } else if keys.is_prefix {
                    "prefix"
                } else {
                    "key"
                };
                format!("{kind} {} to revision {to}", quote_key(&keys.text))
            }
            Rewrite::Import { entries, .. } => format!("{} keys", entries.len()),
        }
    }
}

/// How to run a rewrite.
#[derive(Debug, Clone, Default)]
pub(in crate::api) struct Options {
    /// Only report what would change.
    pub(in crate::api) dry_run: bool,
    /// The revision of a preview. Nothing is changed if a key that would be written has been
    /// written since.
    pub(in crate::api) preview_revision: Option<i64>,
    /// How many keys the report lists, besides those with a later change.
    pub(in crate::api) listed_keys_max: usize,
    /// Identifies the rewrite that this part belongs to, by the revision before its first part. See
    /// [`kv_proto::history::Mark::part_of`].
    pub(in crate::api) part_of: Option<i64>,
    /// When all parts of a multi-part rewrite are undone: the revision that the client asked to
    /// undo. The mark names it instead of the revision of each part.
    pub(in crate::api) requested_undo_revision: Option<i64>,
    /// Restricts the rewrite to one part of the keys.
    pub(in crate::api) part: Option<Part>,
}

/// The keys of one part of a rewrite.
#[derive(Debug, Clone, Default)]
pub(in crate::api) struct Part {
    pub(in crate::api) start_key: Bytes,
    /// Exclusive; `None` if only `bytes_max` ends the part.
    pub(in crate::api) end_key: Option<Bytes>,
    /// The approximate limit for the keys with their old and new values.
    pub(in crate::api) bytes_max: usize,
}

/// A key of an import.
#[derive(Debug)]
pub(in crate::api) struct ImportEntry {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    /// The lease to attach. With `None`, the key keeps its current lease.
    pub(super) lease: Option<i64>,
}
