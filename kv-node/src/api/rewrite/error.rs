//! Errors of a rewrite, none of which has changed any key.
//!
//! A client can preview a rewrite with a dry run. Errors reach the client as a `Problem`, the JSON
//! error response of the HTTP API.

use bytes::Bytes;
use kv_proto::{internals::messages, rewrite::REWRITE_BYTES_MAX};

use crate::{
    api::{errors::ApiError, web::problem::Problem},
    node::features::NOT_UPGRADED,
};

/// Maximum number of bytes of a key that an error message quotes.
const QUOTED_BYTES_MAX: usize = 2 << 10;

#[derive(Debug)]
pub(super) enum RewriteError {
    Api(ApiError),
    /// A key has changed since the revision to undo, or since the preview.
    Changed {
        key: Bytes,
        written_at_revision: i64,
        /// False if the change only conflicts with the preview.
        conflicts_with_undo: bool,
    },
    /// An earlier run of this undo has already written a key.
    AlreadyUndone {
        key: Bytes,
        written_at_revision: i64,
        /// Whether that run was one part of a multi-part undo.
        is_part: bool,
    },
    /// Every attempt conflicted with a concurrent write. Holds a key that may have caused the
    /// conflict.
    RetriesExhausted(Option<Bytes>),
    /// The rewrite needs a revision before `oldest`, the oldest one that is still available.
    Compacted {
        oldest: i64,
    },
    /// The rewrite needs a revision that was skipped.
    Skipped {
        revision: i64,
    },
    TooLarge,
    /// Not all members support this request yet.
    NotUpgraded,
}

impl<E: Into<ApiError>> From<E> for RewriteError {
    fn from(error: E) -> RewriteError {
        RewriteError::Api(error.into())
    }
}

impl From<RewriteError> for Problem {
    fn from(error: RewriteError) -> Problem {
        let conflict = |message| Problem::changed(message);
        match error {
            RewriteError::Api(error) => error.into(),
            RewriteError::Changed {
                key,
                written_at_revision: revision,
                conflicts_with_undo,
            } => {
                let reason = if conflicts_with_undo {
                    messages::CHANGED_SINCE_REVISION_TO_UNDO
                } else {
                    messages::CHANGED_SINCE_PREVIEW
                };
                conflict(format!(
                    "key {} {reason}, at revision {revision}",
                    quote_key(&key)
                ))
            }
            RewriteError::AlreadyUndone {
                key,
                written_at_revision: revision,
                is_part,
            } => conflict(format!(
                "key {} has changed at revision {revision}, which {}",
                quote_key(&key),
                if is_part {
                    messages::PARTLY_UNDONE
                } else {
                    messages::ALREADY_UNDONE
                }
            )),
            RewriteError::RetriesExhausted(key) => {
                let key = key.map_or("a key".to_owned(), |key| format!("key {}", quote_key(&key)));
                conflict(format!(
                    "{key} {} while the change is on its way",
                    messages::REPEATED_WRITE_CONFLICTS
                ))
            }
            RewriteError::Compacted { oldest } => {
                let message = format!(
                    "{}: the oldest revision left is {oldest}",
                    messages::HISTORY_COMPACTED
                );
                Problem::history_compacted(message)
            }
            RewriteError::Skipped { revision } => Problem::history_compacted(format!(
                "{}: revision {revision} was skipped when the cluster continued from an earlier copy",
                messages::HISTORY_COMPACTED
            )),
            RewriteError::TooLarge => too_large(),
            RewriteError::NotUpgraded => Problem::not_upgraded(NOT_UPGRADED),
        }
    }
}

/// The error for a rewrite that exceeds [`REWRITE_BYTES_MAX`].
pub(in crate::api) fn too_large() -> Problem {
    let message = format!(
        "{}: its keys and values exceed {} MiB",
        messages::TOO_MANY_CHANGES,
        REWRITE_BYTES_MAX >> 20
    );
    Problem::too_many_changes(message)
}

/// Quotes a key for an error message.
pub(super) fn quote_key(key: &[u8]) -> String {
    let key = &key[..key.len().min(QUOTED_BYTES_MAX)];
    match str::from_utf8(key) {
        Ok(text) => format!("{text:?}"),
        Err(_) => format!("\"{}\"", key.escape_ascii()),
    }
}
