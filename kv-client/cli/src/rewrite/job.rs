//! Builds the requests of a rewrite command: a single one, or one for each part.

use bytes::Bytes;
use kv_client::Rewrite;
use kv_core::internals::KeySelector;
use kv_proto::rewrite::{DUMP_BYTES_MAX, Data, Dump};

use super::spool::Spool;
use crate::exit::Failure;

/// What keys should become.
#[derive(Debug)]
pub(super) enum Job {
    Undo {
        revision: i64,
        later: Later,
        all_parts: bool,
    },
    Revert {
        keys: KeySelector,
        to: i64,
    },
    /// With `is_restore`, the keys also get their leases back, or lose those that they have got
    /// since.
    Import {
        spool: Spool,
        pruned: Option<KeySelector>,
        is_restore: bool,
    },
}

/// What an undo does with a key that has been written since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Later {
    Refuse,
    Keep,
    Overwrite,
}

/// The request for one part.
pub(super) struct Part {
    pub(super) request: Rewrite,
    /// The key at which the file continues after this part, if any.
    pub(super) end: Option<Bytes>,
}

impl Job {
    /// The request for one revision; `None` if that is certainly not enough. With `is_resumed`, a
    /// key that an earlier run has restored does not count as changed since.
    pub(super) fn whole(&self, is_resumed: bool) -> Result<Option<Rewrite>, Failure> {
        Ok(match self {
            Job::Undo {
                all_parts: true, ..
            } => None,
            Job::Undo {
                later: Later::Refuse,
                ..
            } if is_resumed => Some(self.request(Dump::default()).with_parameter("resume", "")),
            Job::Import { spool, .. } if spool.bytes() > DUMP_BYTES_MAX => None,
            Job::Import { spool, .. } => Some(self.request(spool.dump(&[], usize::MAX)?.0))
                .filter(|request| request.body_bytes() <= DUMP_BYTES_MAX),
            _ => Some(self.request(Dump::default())),
        })
    }

    /// The part of about `bytes` that begins with `from`.
    pub(super) fn part(&self, part_of: i64, from: &[u8], bytes: usize) -> Result<Part, Failure> {
        let (dump, end) = match self {
            Job::Import { spool, .. } => spool.dump(from, bytes)?,
            _ => Default::default(),
        };
        let request = self
            .request(dump)
            .with_parameter("part_of", part_of.to_string())
            .with_parameter("from", from);
        let request = match (self, &end) {
            (
                Job::Undo {
                    all_parts: true, ..
                },
                _,
            ) => request.with_parameter("all_parts", ""),
            // The node also counts the old values. If it ends the part earlier, the rest is sent
            // again.
            (_, Some(end)) => request
                .with_parameter("part_bytes", (2 * bytes).to_string())
                .with_parameter("before", end),
            (_, None) => request.with_parameter("part_bytes", bytes.to_string()),
        };
        Ok(Part { request, end })
    }

    /// Parameters are sent only if they are needed, because earlier releases refuse those that they
    /// do not know.
    fn request(&self, mut dump: Dump) -> Rewrite {
        let with = |request: Rewrite, name, is_set| {
            if is_set {
                request.with_parameter(name, "")
            } else {
                request
            }
        };
        match self {
            Job::Undo {
                revision, later, ..
            } => with(
                Rewrite::undo(*revision, *later == Later::Overwrite),
                "keep_later",
                *later == Later::Keep,
            ),
            Job::Revert { keys, to } if keys.is_prefix => with(
                Rewrite::revert_prefix(&keys.text, *to),
                "glob",
                keys.is_glob,
            ),
            Job::Revert { keys, to } => {
                with(Rewrite::revert(&keys.text, *to), "glob", keys.is_glob)
            }
            Job::Import {
                pruned, is_restore, ..
            } => {
                dump.prefix = pruned.as_ref().map(|keys| Data(keys.text.clone()));
                let request = with(
                    Rewrite::import(&dump, pruned.is_some()),
                    "restore",
                    *is_restore,
                );
                let request = with(
                    request,
                    "exact",
                    pruned.as_ref().is_some_and(|keys| !keys.is_prefix),
                );
                with(
                    request,
                    "glob",
                    pruned.as_ref().is_some_and(|keys| keys.is_glob),
                )
            }
        }
    }
}
