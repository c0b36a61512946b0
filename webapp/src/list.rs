//! The list of names, newest first.
//!
//! The indexes give the order, but a name's own key decides whether it is listed: a row of an index
//! counts only while that key holds the same registration. The rows of deleted names stay in the
//! store, so restoring the key is enough to list the name again. All reads for one page use one
//! revision.
//!
//! A page costs its own rows and the deleted ones between them. Where those are many compared with
//! the remaining names, the names' own keys are read instead. They are also read if an index has
//! evidently been deleted.

use crate::entry::{Entry, StoredEntry};
use crate::keys::{BY_NAME, BY_TIME, BY_TIME_ASC, Cursor, Position, after, name_key, prefix_end};
use crate::registry::{Registry, StoreError};
use bytes::Bytes;
use kv_proto::etcdserverpb::{RangeRequest, RangeResponse};
use kv_proto::mvccpb::KeyValue;
use std::collections::BTreeMap;

/// Rows of an index that are checked in one transaction. By default, a store allows 128 operations.
const CHECKED_MAX: usize = 100;
/// Keys per read when all names are read.
const SCAN_KEYS: usize = 1000;
/// Roughly how many consecutive keys can be read for the cost of checking one row of an index.
const CHECK_COST: u64 = 8;

/// A page of the list, newest entries first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Page {
    /// At most as many as requested.
    pub entries: Vec<Entry>,
    /// Cursor for the next newer entries; `None` if there are none.
    pub newer: Option<Cursor>,
    /// Cursor for the next older entries; `None` if there are none.
    pub older: Option<Cursor>,
    /// Total number of names; only known on the first page.
    pub total: Option<u64>,
    /// The revision of the store at which the page was read.
    pub revision: i64,
}

/// Reads a page of at most `limit` entries.
///
/// # Errors
/// [`StoreError`], but not [`StoreError::OutcomeUnknown`].
pub(crate) async fn page(
    registry: &Registry,
    cursor: Option<Cursor>,
    limit: usize,
) -> Result<Page, StoreError> {
    let mut may_repeat = true;
    loop {
        let mut reader = Reader {
            registry,
            revision: 0,
            total: None,
        };
        match reader.page(cursor, limit).await {
            // The revision may have been compacted between two reads.
            Err(StoreError::Refused(_)) if may_repeat => may_repeat = false,
            page => return page,
        }
    }
}

/// Reads the store at the revision of its first read.
struct Reader<'a> {
    registry: &'a Registry,
    revision: i64,
    total: Option<u64>,
}

impl Reader<'_> {
    async fn page(&mut self, mut cursor: Option<Cursor>, limit: usize) -> Result<Page, StoreError> {
        let mut rows = self.nearest(cursor, limit + 1).await?;
        if is_backwards(cursor) && rows.len() <= limit {
            cursor = None;
            rows = self.nearest(cursor, limit + 1).await?;
        }
        let has_older = rows.len() > limit;
        rows.truncate(limit);
        if is_backwards(cursor) {
            rows.reverse();
        }
        let total = match cursor {
            None => Some(self.total().await?),
            Some(_) => None,
        };
        let newest = rows.first().filter(|_| cursor.is_some());
        let oldest = rows.last().filter(|_| has_older);
        Ok(Page {
            newer: newest.map(|row| Cursor::NewerThan(row.position())),
            older: oldest.map(|row| Cursor::OlderThan(row.position())),
            total,
            revision: self.revision,
            entries: rows.into_iter().map(|row| row.entry).collect(),
        })
    }

    /// Up to `wanted` names beyond the cursor, starting with the nearest.
    async fn nearest(
        &mut self,
        cursor: Option<Cursor>,
        wanted: usize,
    ) -> Result<Vec<StoredEntry>, StoreError> {
        let (mut start, index) = match cursor {
            None => (Bytes::from(BY_TIME), BY_TIME),
            Some(Cursor::OlderThan(at)) => (after(at.newest_first_key().as_bytes()), BY_TIME),
            Some(Cursor::NewerThan(at)) => (after(at.oldest_first_key().as_bytes()), BY_TIME_ASC),
        };
        let mut found = Vec::new();
        let mut count = wanted.min(CHECKED_MAX);
        let mut checked = 0_usize;
        loop {
            let answer = self.range(start, prefix_end(index).into(), count).await?;
            let Some(last) = answer.kvs.last() else {
                if self.is_incomplete(index).await? {
                    return self.scan(cursor, wanted).await;
                }
                return Ok(found);
            };
            start = after(&last.key);
            checked += answer.kvs.len();
            let rows = if is_backwards(cursor) {
                self.with_values(&answer.kvs).await?
            } else {
                answer.kvs
            };
            found.extend(self.registered(&rows).await?);
            let is_whole_index = cursor.is_none() && !answer.more;
            if is_whole_index && found.len() < wanted && (found.len() as u64) < self.total().await?
            {
                return self.scan(cursor, wanted).await;
            }
            if found.len() >= wanted || !answer.more {
                found.truncate(wanted);
                return Ok(found);
            }
            let skipped = checked.saturating_sub(found.len());
            if skipped >= CHECKED_MAX && skipped as u64 * CHECK_COST > self.total().await? {
                return self.scan(cursor, wanted).await;
            }
            count = CHECKED_MAX;
        }
    }

    /// Whether an index has fewer rows than there are names, as after its deletion. Names
    /// registered since then have rows, so a deleted index need not be empty.
    async fn is_incomplete(&mut self, index: &'static str) -> Result<bool, StoreError> {
        let rows = self
            .range(Bytes::from(index), prefix_end(index).into(), 1)
            .await?
            .count;
        Ok(u64::try_from(rows).unwrap_or(0) < self.total().await?)
    }

    /// The oldest-first index has no values. Returns the same rows of the other index, oldest
    /// first.
    async fn with_values(&mut self, rows: &[KeyValue]) -> Result<Vec<KeyValue>, StoreError> {
        let positions: Vec<Position> = rows
            .iter()
            .filter_map(|kv| Position::from_key(&kv.key))
            .collect();
        let keys = positions
            .into_iter()
            .map(Position::newest_first_key)
            .collect();
        let values = self.registry.get_all(keys, self.revision).await?;
        Ok(values.into_iter().flatten().collect())
    }

    /// The entries of those rows whose names' own keys hold the same registration.
    async fn registered(&mut self, rows: &[KeyValue]) -> Result<Vec<StoredEntry>, StoreError> {
        let (positions, keys): (Vec<Position>, Vec<String>) =
            rows.iter().filter_map(readable).unzip();
        let own = self.registry.get_all(keys, self.revision).await?;
        let current = positions.into_iter().zip(own).filter_map(|(position, kv)| {
            StoredEntry::of_own_key(&kv?).filter(|stored| stored.position() == position)
        });
        Ok(current.collect())
    }

    /// Like [`Reader::nearest`], but reads the names' own keys instead of an index.
    async fn scan(
        &mut self,
        cursor: Option<Cursor>,
        wanted: usize,
    ) -> Result<Vec<StoredEntry>, StoreError> {
        let is_beyond = |position: Position| match cursor {
            None => true,
            Some(Cursor::OlderThan(at)) => position < at,
            Some(Cursor::NewerThan(at)) => position > at,
        };
        let mut nearest = BTreeMap::new();
        let mut next = Some(Bytes::from(BY_NAME));
        while let Some(start) = next {
            let answer = self
                .range(start, prefix_end(BY_NAME).into(), SCAN_KEYS)
                .await?;
            for stored in answer.kvs.iter().filter_map(StoredEntry::of_own_key) {
                if is_beyond(stored.position()) {
                    nearest.insert(stored.position(), stored);
                }
            }
            while nearest.len() > wanted {
                if is_backwards(cursor) {
                    nearest.pop_last();
                } else {
                    nearest.pop_first();
                }
            }
            next = answer
                .kvs
                .last()
                .filter(|_| answer.more)
                .map(|kv| after(&kv.key));
        }
        let mut rows: Vec<StoredEntry> = nearest.into_values().collect();
        if !is_backwards(cursor) {
            rows.reverse();
        }
        Ok(rows)
    }

    async fn total(&mut self) -> Result<u64, StoreError> {
        if let Some(total) = self.total {
            return Ok(total);
        }
        let request = RangeRequest {
            key: BY_NAME.into(),
            range_end: prefix_end(BY_NAME).into(),
            revision: self.revision,
            count_only: true,
            ..RangeRequest::default()
        };
        let total = u64::try_from(self.registry.range(request).await?.count).unwrap_or(0);
        self.total = Some(total);
        Ok(total)
    }

    async fn range(
        &mut self,
        key: Bytes,
        range_end: Bytes,
        limit: usize,
    ) -> Result<RangeResponse, StoreError> {
        let request = RangeRequest {
            key,
            range_end,
            limit: i64::try_from(limit).unwrap_or(i64::MAX),
            revision: self.revision,
            ..RangeRequest::default()
        };
        let answer = self.registry.range(request).await?;
        if self.revision == 0 {
            self.revision = answer.header.map_or(0, |header| header.revision);
        }
        Ok(answer)
    }
}

fn is_backwards(cursor: Option<Cursor>) -> bool {
    matches!(cursor, Some(Cursor::NewerThan(_)))
}

/// The position of a row of the newest-first index, and the own key of its name. Rows that this app
/// did not write are skipped, so that they do not break the list.
fn readable(kv: &KeyValue) -> Option<(Position, String)> {
    match (Position::from_key(&kv.key), StoredEntry::decode(&kv.value)) {
        (Some(position), Ok(stored)) => Some((position, name_key(&stored.entry.name))),
        (position, stored) => {
            let key = String::from_utf8_lossy(&kv.key);
            tracing::warn!(%key, ?position, error = ?stored.err(), "ignored an entry that this app did not write");
            None
        }
    }
}
