//! The list of names, newest first.
//!
//! Each name has a primary key, and a row in each of two indexes: one ordered newest first, the
//! other oldest first. The indexes give the order, but a row counts only while the primary key
//! holds the same registration. If a user deletes only the primary key, the rows stay until
//! `kv-client names remove` cleans them up. All reads for one page use one revision.
//!
//! Reading a page checks each row against its primary key. If the stale rows of deleted names are
//! many compared with the remaining names, or if rows are missing, all primary keys are scanned
//! instead. A row is missing if its index was deleted, or if a deletion was undone after the row
//! had been cleaned up.

use crate::cursor::Cursor;
use crate::registry::{Registry, StoreError, key_after};
use bytes::Bytes;
use kv_client::prefix_end;
use kv_names::{BY_NAME, BY_TIME, BY_TIME_ASC, Entry, Position, StoredEntry, name_key};
use kv_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use kv_proto::mvccpb::KeyValue;
use std::collections::BTreeMap;

/// Rows of an index that are checked in one transaction. By default, a store allows 128 operations.
const CHECK_BATCH_ROWS: usize = 100;
/// Keys per read when all names are read.
const SCAN_BATCH_KEYS: usize = 1000;
/// Roughly how many consecutive keys can be read for the cost of checking one row of an index.
const ROW_CHECK_COST_KEYS: u64 = 8;
/// In a range request, this stands for the latest revision.
pub(crate) const LATEST_REVISION: i64 = 0;

/// A page of the list, newest entries first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Page {
    /// At most as many as requested.
    pub entries: Vec<Entry>,
    /// Cursor for the next newer entries; `None` if there are none.
    pub newer: Option<Cursor>,
    /// Cursor for the next older entries; `None` if there are none.
    pub older: Option<Cursor>,
    /// Total number of primary keys; only known on the first page.
    pub total: Option<u64>,
    /// How many of them are not listed, because their name is blocked or they do not hold its
    /// entry. Only a scan counts them, so this can be too low if the list has several pages.
    pub unlisted_keys: u64,
    /// The revision of the store at which the page was read.
    pub revision: i64,
}

/// The state of the store at one moment, and its number of names.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StoreVersion {
    /// `None` if the response had no header.
    header: Option<ResponseHeader>,
    total: u64,
}

impl StoreVersion {
    /// Whether the store certainly had the same contents at both moments. A restored cluster reuses
    /// revisions, so the cluster's ID and the Raft term have to match as well.
    pub(crate) fn is_same_state_as(&self, other: &StoreVersion) -> bool {
        let (Some(own), Some(others)) = (self.header, other.header) else {
            return false;
        };
        own.cluster_id == others.cluster_id
            && own.raft_term == others.raft_term
            && own.revision == others.revision
            && self.total == other.total
    }

    /// The number of names.
    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    pub(crate) fn revision(&self) -> i64 {
        self.header
            .map_or(LATEST_REVISION, |header| header.revision)
    }
}

/// Reads the current version of the store, with one linearizable read.
///
/// # Errors
/// [`StoreError`], but not [`StoreError::OutcomeUnknown`].
pub(crate) async fn read_version(registry: &Registry) -> Result<StoreVersion, StoreError> {
    let response = registry.range(count_request(LATEST_REVISION)).await?;
    Ok(StoreVersion {
        header: response.header,
        total: u64::try_from(response.count).unwrap_or(0),
    })
}

/// Reads the first page at `version`, or at the latest revision if that one has been compacted.
///
/// # Errors
/// [`StoreError`], but not [`StoreError::OutcomeUnknown`].
pub(crate) async fn read_first_page(
    registry: &Registry,
    version: &StoreVersion,
    limit: usize,
) -> Result<Page, StoreError> {
    let mut reader = PageReader {
        registry,
        revision: version.revision(),
        total: Some(version.total),
        unlisted_keys: 0,
    };

    let cursor = None;
    match reader.read_page(cursor, limit).await {
        Err(StoreError::Refused(_)) => read_page(registry, cursor, limit).await,
        result => result,
    }
}

/// Reads a page of at most `limit` entries. Without a cursor, that is the first page.
///
/// # Errors
/// [`StoreError`], but not [`StoreError::OutcomeUnknown`].
pub(crate) async fn read_page(
    registry: &Registry,
    cursor: Option<Cursor>,
    limit: usize,
) -> Result<Page, StoreError> {
    let mut may_retry = true;
    loop {
        let mut reader = PageReader {
            registry,
            revision: LATEST_REVISION,
            total: None,
            unlisted_keys: 0,
        };
        match reader.read_page(cursor, limit).await {
            // The revision may have been compacted between two reads.
            Err(StoreError::Refused(_)) if may_retry => may_retry = false,
            result => return result,
        }
    }
}

/// Reads the store at the revision of its first read.
struct PageReader<'a> {
    registry: &'a Registry,
    /// [`LATEST_REVISION`] until the first read has returned its revision.
    revision: i64,
    /// The number of names, once they have been counted.
    total: Option<u64>,
    /// The primary keys that the latest scan has skipped.
    unlisted_keys: u64,
}

impl PageReader<'_> {
    async fn read_page(
        &mut self,
        mut cursor: Option<Cursor>,
        limit: usize,
    ) -> Result<Page, StoreError> {
        let mut rows = self.read_from_index(cursor, limit + 1).await?;
        // Paging backwards has reached the newest names, so show the first page.
        if is_backwards(cursor) && rows.len() <= limit {
            cursor = None;
            rows = self.read_from_index(cursor, limit + 1).await?;
        }

        // A row beyond `limit` shows that the list continues. When paging backwards, that row
        // always exists at this point, and so do older names, which begin at the cursor.
        let has_older = rows.len() > limit;
        rows.truncate(limit);
        if is_backwards(cursor) {
            rows.reverse();
        }

        let total = match cursor {
            None => Some(self.count_names().await?),
            Some(_) => None,
        };
        // Only the first page, which has no cursor, has no newer page.
        let newer_boundary = if cursor.is_some() { rows.first() } else { None };
        let older_boundary = if has_older { rows.last() } else { None };
        Ok(Page {
            newer: newer_boundary.map(|row| Cursor::NewerThan(row.position())),
            older: older_boundary.map(|row| Cursor::OlderThan(row.position())),
            total,
            unlisted_keys: self.unlisted_keys,
            revision: self.revision,
            entries: rows.into_iter().map(|row| row.entry).collect(),
        })
    }

    /// Up to `limit` names beyond the cursor, starting with the nearest.
    async fn read_from_index(
        &mut self,
        cursor: Option<Cursor>,
        limit: usize,
    ) -> Result<Vec<StoredEntry>, StoreError> {
        let (mut start, index_prefix) = match cursor {
            None => (Bytes::from(BY_TIME), BY_TIME),
            Some(Cursor::OlderThan(boundary)) => {
                (key_after(boundary.newest_first_key().as_bytes()), BY_TIME)
            }
            Some(Cursor::NewerThan(boundary)) => (
                key_after(boundary.oldest_first_key().as_bytes()),
                BY_TIME_ASC,
            ),
        };
        if cursor.is_some() && self.is_index_incomplete(index_prefix).await? {
            return self.scan_primary_keys(cursor, limit).await;
        }

        let mut entries = Vec::new();
        let mut batch_rows = limit.min(CHECK_BATCH_ROWS);
        let mut checked_rows = 0_usize;

        loop {
            let response = self
                .range(start, prefix_end(index_prefix.as_bytes()), batch_rows)
                .await?;
            // Without a cursor, the count of the first read covers the whole index.
            let is_first_read = cursor.is_none() && checked_rows == 0;
            if is_first_read && response.count.unsigned_abs() < self.count_names().await? {
                return self.scan_primary_keys(cursor, limit).await;
            }
            let Some(last) = response.kvs.last() else {
                return Ok(entries);
            };

            start = key_after(&last.key);
            checked_rows += response.kvs.len();
            let rows = if is_backwards(cursor) {
                self.fetch_newest_first_rows(&response.kvs).await?
            } else {
                response.kvs
            };
            entries.extend(self.fetch_current_entries(&rows).await?);

            // If the whole index lists fewer names than exist, some of its rows have been deleted.
            let has_read_whole_index = cursor.is_none() && !response.more;
            if has_read_whole_index
                && entries.len() < limit
                && (entries.len() as u64) < self.count_names().await?
            {
                return self.scan_primary_keys(cursor, limit).await;
            }
            if entries.len() >= limit || !response.more {
                entries.truncate(limit);
                return Ok(entries);
            }

            // With many rows of deleted names, a scan is cheaper than further checks.
            let stale_rows = checked_rows.saturating_sub(entries.len());
            if stale_rows >= CHECK_BATCH_ROWS
                && stale_rows as u64 * ROW_CHECK_COST_KEYS > self.count_names().await?
            {
                return self.scan_primary_keys(cursor, limit).await;
            }
            batch_rows = CHECK_BATCH_ROWS;
        }
    }

    /// Whether an index has fewer rows than there are names, as after its deletion. Names
    /// registered since then have rows, so a deleted index need not be empty.
    async fn is_index_incomplete(
        &mut self,
        index_prefix: &'static str,
    ) -> Result<bool, StoreError> {
        // The count in the response covers the whole range, whatever the limit.
        let limit = 1;
        let row_count = self
            .range(
                Bytes::from(index_prefix),
                prefix_end(index_prefix.as_bytes()),
                limit,
            )
            .await?
            .count;
        Ok(u64::try_from(row_count).unwrap_or(0) < self.count_names().await?)
    }

    /// Looks up the counterparts of rows of the oldest-first index, whose values are empty, in the
    /// newest-first index. Keeps the order of `rows`.
    async fn fetch_newest_first_rows(
        &mut self,
        rows: &[KeyValue],
    ) -> Result<Vec<KeyValue>, StoreError> {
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

    /// Reads the primary key of each row's name, and returns the entries that still hold the row's
    /// registration. Skips the rows of names that were deleted, registered again or blocked.
    async fn fetch_current_entries(
        &mut self,
        rows: &[KeyValue],
    ) -> Result<Vec<StoredEntry>, StoreError> {
        let (positions, keys): (Vec<Position>, Vec<String>) =
            rows.iter().filter_map(parse_index_row).unzip();
        let primary_kvs = self.registry.get_all(keys, self.revision).await?;
        let existing = primary_kvs.iter().flatten().map(|kv| kv.key.clone());
        let blocked = self
            .registry
            .blocked_among(existing.collect(), self.revision)
            .await?;
        let current = positions
            .into_iter()
            .zip(primary_kvs)
            .filter_map(|(position, kv)| {
                let kv = kv.filter(|kv| !blocked.contains(&kv.key))?;
                StoredEntry::from_primary_kv(&kv).filter(|stored| stored.position() == position)
            });
        Ok(current.collect())
    }

    /// Like [`PageReader::read_from_index`], but reads the primary keys instead of an index.
    async fn scan_primary_keys(
        &mut self,
        cursor: Option<Cursor>,
        limit: usize,
    ) -> Result<Vec<StoredEntry>, StoreError> {
        self.unlisted_keys = 0;
        let mut blocked_names = 0;
        let mut nearest_to_cursor = BTreeMap::new();
        let mut next_key = Some(Bytes::from(BY_NAME));
        while let Some(start) = next_key {
            let response = self
                .range(start, prefix_end(BY_NAME.as_bytes()), SCAN_BATCH_KEYS)
                .await?;
            let keys = response.kvs.iter().map(|kv| kv.key.clone()).collect();
            let blocked = self.registry.blocked_among(keys, self.revision).await?;
            blocked_names += blocked.len() as u64;
            for kv in response.kvs.iter().filter(|kv| !blocked.contains(&kv.key)) {
                let Some(stored) = StoredEntry::from_primary_kv(kv) else {
                    self.count_invalid_key(&kv.key);
                    continue;
                };
                let is_beyond_cursor = match cursor {
                    None => true,
                    Some(Cursor::OlderThan(boundary)) => stored.position() < boundary,
                    Some(Cursor::NewerThan(boundary)) => stored.position() > boundary,
                };
                if is_beyond_cursor {
                    nearest_to_cursor.insert(stored.position(), stored);
                }
            }

            // The map is ordered oldest first. Drop the entries farthest from the cursor.
            while nearest_to_cursor.len() > limit {
                if is_backwards(cursor) {
                    nearest_to_cursor.pop_last();
                } else {
                    nearest_to_cursor.pop_first();
                }
            }

            next_key = match response.kvs.last() {
                Some(kv) if response.more => Some(key_after(&kv.key)),
                _ => None,
            };
        }

        self.unlisted_keys += blocked_names;

        let mut rows: Vec<StoredEntry> = nearest_to_cursor.into_values().collect();
        if !is_backwards(cursor) {
            rows.reverse();
        }
        Ok(rows)
    }

    /// Logs only the first such key of a scan, because there can be many.
    fn count_invalid_key(&mut self, key: &[u8]) {
        if self.unlisted_keys == 0 {
            let key = String::from_utf8_lossy(key);
            tracing::warn!(
                ?key,
                "a name is not listed, because its key does not hold its entry; \
                 restore the value, or delete the key"
            );
        }
        self.unlisted_keys += 1;
    }

    async fn count_names(&mut self) -> Result<u64, StoreError> {
        if let Some(total) = self.total {
            return Ok(total);
        }

        let request = count_request(self.revision);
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

        let response = self.registry.range(request).await?;
        if self.revision == LATEST_REVISION {
            self.revision = response.header.map_or(0, |header| header.revision);
        }
        Ok(response)
    }
}

fn count_request(revision: i64) -> RangeRequest {
    RangeRequest {
        key: BY_NAME.into(),
        range_end: prefix_end(BY_NAME.as_bytes()),
        revision,
        count_only: true,
        ..RangeRequest::default()
    }
}

fn is_backwards(cursor: Option<Cursor>) -> bool {
    matches!(cursor, Some(Cursor::NewerThan(_)))
}

/// The position of a row of the newest-first index, and the primary key of its name. Rows that this
/// app did not write are skipped, so that they do not break the list.
fn parse_index_row(kv: &KeyValue) -> Option<(Position, String)> {
    match (Position::from_key(&kv.key), StoredEntry::decode(&kv.value)) {
        (Some(position), Ok(stored)) => Some((position, name_key(&stored.entry.name))),
        (position, stored) => {
            let key = String::from_utf8_lossy(&kv.key);
            tracing::warn!(%key, ?position, error = ?stored.err(), "ignored an entry that this app did not write");
            None
        }
    }
}
