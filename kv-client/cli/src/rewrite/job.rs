//! Builds the requests of a rewrite command: a single one, or one for each part.
//!
//! A `Spool` holds the sorted keys to import, with large data in a temporary file, and a `Dump` is
//! the share of them in one request's body.

use bytes::Bytes;
use kv_client::Rewrite;
use kv_core::KeySelector;
use kv_proto::rewrite::{DUMP_BYTES_MAX, Data, Dump};

use super::spool::Spool;
use crate::exit::Failure;

/// The change that `undo`, `revert` or `import` makes.
#[derive(Debug)]
pub(super) enum RewriteJob {
    Undo {
        revision: i64,
        conflict_policy: ConflictPolicy,
        /// Whether to undo all parts of the rewrite that wrote the revision.
        all_parts: bool,
    },
    Revert {
        keys: KeySelector,
        to: i64,
    },
    Import {
        spool: Spool,
        /// The keys that are deleted unless the import contains them.
        prune_selector: Option<KeySelector>,
        /// Whether each key also gets the lease that it has in `spool`, or loses its current lease
        /// if it has none there.
        restores_leases: bool,
    },
}

/// What an undo does with a key that has been written since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConflictPolicy {
    /// Fail the whole undo.
    Reject,
    /// Skip the key, so that it keeps the later change.
    Keep,
    /// Restore the key, discarding the later change.
    Overwrite,
}

/// The request for one part.
pub(super) struct PartRequest {
    pub(super) request: Rewrite,
    /// The key at which an import continues after this part. `None` for its last part, and for
    /// other jobs, whose parts the node delimits.
    pub(super) end_key: Option<Bytes>,
}

/// Replaces an empty prefix, which nodes accept only after a preview.
const ALL_KEYS_PATTERN: &[u8] = b"*";

impl RewriteJob {
    /// Whether the job reverts or prunes the empty prefix.
    pub(super) fn selects_all_keys(&self) -> bool {
        match self {
            RewriteJob::Revert { keys, .. }
            | RewriteJob::Import {
                prune_selector: Some(keys),
                ..
            } => keys.is_prefix && keys.text.is_empty(),
            _ => false,
        }
    }

    /// The request for one revision; `None` if that is certainly not enough. With `is_resumed`, a
    /// key that an earlier run has restored does not count as changed since.
    pub(super) fn single_request(&self, is_resumed: bool) -> Result<Option<Rewrite>, Failure> {
        Ok(match self {
            RewriteJob::Undo {
                all_parts: true, ..
            } => None,
            RewriteJob::Undo {
                conflict_policy: ConflictPolicy::Reject,
                ..
            } if is_resumed => Some(
                self.build_request(Dump::default())
                    .with_parameter("resume", ""),
            ),
            RewriteJob::Import { spool, .. } if spool.size_bytes() > DUMP_BYTES_MAX => None,
            RewriteJob::Import { spool, .. } => {
                let (start_key, bytes_max) = (b"", usize::MAX);
                let (dump, _) = spool.read_part(start_key, bytes_max)?;
                let request = self.build_request(dump);
                (request.body_bytes() <= DUMP_BYTES_MAX).then_some(request)
            }
            _ => Some(self.build_request(Dump::default())),
        })
    }

    /// The part of about `part_bytes` that begins with `start_key`. `base_revision` is the revision
    /// before the first part, which identifies the parts of one job in the history.
    pub(super) fn part_request(
        &self,
        base_revision: i64,
        start_key: &[u8],
        part_bytes: usize,
    ) -> Result<PartRequest, Failure> {
        let (dump, end_key) = match self {
            RewriteJob::Import { spool, .. } => spool.read_part(start_key, part_bytes)?,
            _ => (Dump::default(), None),
        };

        let request = self
            .build_request(dump)
            .with_parameter("part_of", base_revision.to_string())
            .with_parameter("from", start_key);
        // With `all_parts`, each request undoes one of the original parts, so it needs no size.
        let request = match (self, &end_key) {
            (
                RewriteJob::Undo {
                    all_parts: true, ..
                },
                _,
            ) => request.with_parameter("all_parts", ""),
            // The node counts the overwritten values too, so its limit is twice the size of the
            // data sent. If it stops before `end_key` anyway, the next part resends the rest.
            (_, Some(end_key)) => request
                .with_parameter("part_bytes", (2 * part_bytes).to_string())
                .with_parameter("before", end_key),
            (_, None) => request.with_parameter("part_bytes", part_bytes.to_string()),
        };

        Ok(PartRequest { request, end_key })
    }

    /// The job's request without the parameters of a part. Only an import uses `dump`. Flags that
    /// are not set are omitted, because earlier releases reject unknown parameters.
    fn build_request(&self, mut dump: Dump) -> Rewrite {
        let with_flag = |request: Rewrite, name, is_set| {
            if is_set {
                request.with_parameter(name, "")
            } else {
                request
            }
        };

        match self {
            RewriteJob::Revert { to, .. } if self.selects_all_keys() => {
                Rewrite::revert_prefix(ALL_KEYS_PATTERN, *to).with_parameter("glob", "")
            }
            RewriteJob::Undo {
                revision,
                conflict_policy,
                ..
            } => with_flag(
                Rewrite::undo(*revision, *conflict_policy == ConflictPolicy::Overwrite),
                "keep_later",
                *conflict_policy == ConflictPolicy::Keep,
            ),
            RewriteJob::Revert { keys, to } if keys.is_prefix => with_flag(
                Rewrite::revert_prefix(&keys.text, *to),
                "glob",
                keys.is_glob,
            ),
            RewriteJob::Revert { keys, to } => {
                with_flag(Rewrite::revert(&keys.text, *to), "glob", keys.is_glob)
            }
            RewriteJob::Import {
                prune_selector,
                restores_leases,
                ..
            } => {
                // The keys to prune are always sent as `prefix`. The parameter `exact` makes that a
                // single key, and `glob` makes it a pattern.
                dump.prefix = match prune_selector {
                    _ if self.selects_all_keys() => Some(Data(ALL_KEYS_PATTERN.into())),
                    keys => keys.as_ref().map(|keys| Data(keys.text.clone())),
                };
                let request = with_flag(
                    Rewrite::import(&dump, prune_selector.is_some()),
                    "restore",
                    *restores_leases,
                );
                let request = with_flag(
                    request,
                    "exact",
                    prune_selector.as_ref().is_some_and(|keys| !keys.is_prefix),
                );
                with_flag(
                    request,
                    "glob",
                    self.selects_all_keys()
                        || prune_selector.as_ref().is_some_and(|keys| keys.is_glob),
                )
            }
        }
    }
}
