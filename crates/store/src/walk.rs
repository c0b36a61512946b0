//! Iterates over an engine's keys and blocks without stopping at unreadable values.
//!
//! The engine is the ordered key-value storage below the store. `Engine::lengths` visits its keys
//! with the lengths of their values, without reading the values. A block holds neighbouring records
//! (puts and deletions) under the revision of the first one.

use std::ops::{Bound, Range};

use bytes::Bytes;
use kv_core::Revision;

use crate::{
    codec::Key,
    engine::{Engine, EngineError, KeyRange},
    error::StoreFault,
};

/// Consecutive revisions.
pub type RevisionSpan = Range<Revision>;

/// A revision above that of every record.
pub(crate) const REVISION_END: Revision = Revision {
    main: i64::MAX,
    sub: 0,
};

/// The span that contains only this revision.
pub(crate) fn span_of_revision(revision: Revision) -> RevisionSpan {
    let sub = revision.sub.saturating_add(1);
    revision..Revision { sub, ..revision }
}

/// The first revision after all sub-revisions of the main revision `main`.
pub(crate) fn revision_after(main: i64) -> Revision {
    Revision {
        main: main.saturating_add(1),
        sub: 0,
    }
}

/// Whether one of these ascending spans overlaps another span.
pub(crate) fn overlaps_any(spans: &[RevisionSpan], other: &RevisionSpan) -> bool {
    let next = spans.partition_point(|span| span.end <= other.start);
    spans.get(next).is_some_and(|span| span.start < other.end)
}

/// The revision range and size of a block, which are known even if the block is unreadable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BlockExtent {
    /// From the block's key to the next block's key.
    pub(crate) span: RevisionSpan,
    pub(crate) stored_bytes: u64,
}

impl BlockExtent {
    pub(crate) fn key(&self) -> Bytes {
        Key::Block(self.span.start).to_bytes()
    }
}

/// The blocks that overlap any of the ascending `spans`. The last block of the store is taken to
/// end at `end`. Visits the keys of all blocks.
pub(crate) fn block_extents(
    engine: &dyn Engine,
    spans: &[RevisionSpan],
    end: Revision,
) -> Result<Vec<BlockExtent>, EngineError> {
    let mut extents = Vec::new();
    let mut push_if_overlapping = |previous: Option<(Revision, u64)>, end| {
        if let Some((start, stored_bytes)) = previous
            && overlaps_any(spans, &(start..end))
        {
            extents.push(BlockExtent {
                span: start..end,
                stored_bytes,
            });
        }
    };

    // A block ends where the next one begins.
    let mut previous = None;
    let from = Key::FIRST_BLOCK.to_bytes();
    engine.lengths(
        (Bound::Included(&from), Bound::Unbounded),
        &mut |key, bytes| {
            if let Ok(Key::Block(first)) = Key::from_bytes(key) {
                push_if_overlapping(previous, first);
                previous = Some((first, bytes));
            }
        },
    )?;
    push_if_overlapping(previous, end);
    Ok(extents)
}

/// The first key of a range.
pub(crate) fn first_key(
    engine: &dyn Engine,
    range: KeyRange<'_>,
) -> Result<Option<Bytes>, EngineError> {
    let mut first = None;
    engine.lengths(range, &mut |key, _| {
        first.get_or_insert_with(|| Bytes::copy_from_slice(key));
    })?;
    Ok(first)
}

/// The last key of a range.
pub(crate) fn last_key(
    engine: &dyn Engine,
    range: KeyRange<'_>,
) -> Result<Option<Bytes>, EngineError> {
    match engine.last(range) {
        // `last` also reads the value. If that is damaged, list the keys instead, which is slower.
        Err(EngineError::Corrupt(_)) => {
            let mut last = None;
            engine.lengths(range, &mut |key, _| {
                last = Some(Bytes::copy_from_slice(key))
            })?;
            Ok(last)
        }
        pair => Ok(pair?.map(|(key, _)| key)),
    }
}

/// Like [`Engine::scan`], but yields an unreadable value as an error beside its key, and continues.
pub(crate) fn scan_past_damage(
    engine: &dyn Engine,
    mut from: Bound<Bytes>,
    last_key: Bytes,
) -> impl Iterator<Item = Result<(Bytes, Result<Bytes, StoreFault>), EngineError>> {
    let mut scan = None;
    std::iter::from_fn(move || {
        let range = (
            from.as_ref().map(|key| &key[..]),
            Bound::Included(&last_key[..]),
        );

        let pair = match scan.get_or_insert_with(|| engine.scan(range)).next()? {
            Ok((key, value)) => Ok((key, Ok(value))),
            Err(damage @ EngineError::Corrupt(_)) => {
                // Look up the damaged value's key, and restart the scan after it.
                scan = None;
                let key = first_key(engine, range).transpose()?;
                key.map(|key| (key, Err(damage.into())))
            }
            Err(error) => Err(error),
        };

        if let Ok((key, _)) = &pair {
            from = Bound::Excluded(key.clone());
        }
        Some(pair)
    })
}

/// Separates damage (the inner error), which the caller can handle, from other faults (the outer
/// error).
pub(crate) fn catch_damage<T>(
    result: Result<T, StoreFault>,
) -> Result<Result<T, String>, StoreFault> {
    match result {
        Err(StoreFault::Damaged(reason)) => Ok(Err(reason)),
        result => result.map(Ok),
    }
}
