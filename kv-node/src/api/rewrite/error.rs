//! Errors of a rewrite, none of which has changed any key.

use bytes::Bytes;
use http::StatusCode;
use kv_proto::rewrite::REWRITE_BYTES_MAX;

use crate::{
    api::{errors::ApiError, web::problem::Problem},
    node::features::NOT_UPGRADED,
};

/// Maximum number of bytes of a key that an error message quotes.
const QUOTED_BYTES_MAX: usize = 2 << 10;

#[derive(Debug)]
pub(super) enum RewriteError {
    Api(ApiError),
    /// A key was written at the revision `at`. Without `is_since_undone`, that was after the preview.
    Changed {
        key: Bytes,
        at: i64,
        is_since_undone: bool,
    },
    /// An earlier run of this undo has written a key at the revision `at`.
    Repeated {
        key: Bytes,
        at: i64,
        is_part: bool,
    },
    /// Every attempt conflicted with a concurrent write. Holds a key that may have caused the conflict.
    Overtaken(Option<Bytes>),
    Compacted {
        oldest: i64,
    },
    TooLarge,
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
            RewriteError::Repeated { key, at, is_part } => changed(format!(
                "key {} has changed at revision {at}, which is {}",
                quoted(&key),
                if is_part {
                    "a part of the same undo"
                } else {
                    "the same undo"
                }
            )),
            RewriteError::Overtaken(key) => {
                let key = key.map_or("a key".to_owned(), |key| format!("key {}", quoted(&key)));
                changed(format!(
                    "{key} keeps being written while the change is on its way"
                ))
            }
            RewriteError::Compacted { oldest } => {
                let message = format!(
                    "the history that this needs has been compacted: the oldest revision left is {oldest}"
                );
                Problem::new(StatusCode::GONE, "history_compacted", message)
            }
            RewriteError::TooLarge => too_large(),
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

/// Quotes a key for an error message.
pub(super) fn quoted(key: &[u8]) -> String {
    let key = &key[..key.len().min(QUOTED_BYTES_MAX)];
    match str::from_utf8(key) {
        Ok(text) => format!("{text:?}"),
        Err(_) => format!("\"{}\"", key.escape_ascii()),
    }
}
