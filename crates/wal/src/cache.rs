//! The newest entries in memory, so that replication to followers that keep up never reads the
//! disk.

use std::collections::VecDeque;

use crate::types::Entry;

/// Consecutive entries up to the last one of the log. Empty when the log is opened.
#[derive(Debug)]
pub(crate) struct TailCache {
    entries: VecDeque<Entry>,
    payload_bytes: usize,
    limit_bytes: usize,
}

impl TailCache {
    /// An empty cache that keeps about `limit_bytes` of payload.
    pub(crate) fn new(limit_bytes: usize) -> TailCache {
        TailCache {
            entries: VecDeque::new(),
            payload_bytes: 0,
            limit_bytes,
        }
    }

    /// Payload bytes in the cache.
    pub(crate) fn payload_bytes(&self) -> usize {
        self.payload_bytes
    }

    /// Adds the new last entry.
    pub(crate) fn push(&mut self, entry: Entry) {
        if let Some(back) = self.entries.back() {
            assert_eq!(
                back.position.index + 1,
                entry.position.index,
                "the cache has no gaps"
            );
        }

        self.payload_bytes += entry.payload.len();
        self.entries.push_back(entry);
    }

    /// The entry at `index`.
    pub(crate) fn get(&self, index: u64) -> Option<&Entry> {
        let first = self.entries.front()?.position.index;
        self.entries
            .get(usize::try_from(index.checked_sub(first)?).ok()?)
    }

    /// Drops the entries after `last_kept`, or all entries if it is `None`.
    pub(crate) fn truncate_after(&mut self, last_kept: Option<u64>) {
        while self
            .entries
            .back()
            .is_some_and(|back| last_kept.is_none_or(|index| back.position.index > index))
        {
            let dropped = self.entries.pop_back();
            self.payload_bytes -= dropped.map_or(0, |entry| entry.payload.len());
        }
    }

    /// Drops the entries up to and including `last_purged`.
    pub(crate) fn purge(&mut self, last_purged: u64) {
        while self
            .entries
            .front()
            .is_some_and(|front| front.position.index <= last_purged)
        {
            self.pop_front();
        }
    }

    /// Drops the oldest entries until the limit is met, but only those that are on disk.
    pub(crate) fn evict(&mut self, is_on_disk: impl Fn(u64) -> bool) {
        while self.payload_bytes > self.limit_bytes
            && self
                .entries
                .front()
                .is_some_and(|front| is_on_disk(front.position.index))
        {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        let dropped = self.entries.pop_front();
        self.payload_bytes -= dropped.map_or(0, |entry| entry.payload.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Position;

    /// Holds entries 5 to 9 with 10 bytes each, which exceeds its limit.
    fn filled_cache() -> TailCache {
        let limit_bytes = 20;
        let mut cache = TailCache::new(limit_bytes);
        for index in 5..10 {
            cache.push(Entry {
                position: Position::new(1, index),
                payload: vec![0; 10].into(),
            });
        }
        cache
    }

    #[test]
    fn evict_keeps_entries_that_are_not_on_disk() {
        let mut cache = filled_cache();

        cache.evict(|index| index < 6);
        assert_eq!(
            (cache.payload_bytes(), cache.get(5), cache.get(6).is_some()),
            (40, None, true)
        );

        cache.evict(|_| true);
        assert_eq!(
            (cache.payload_bytes(), cache.get(7), cache.get(8).is_some()),
            (20, None, true)
        );
    }

    #[test]
    fn truncate_and_purge_remove_entries() {
        let mut cache = filled_cache();

        cache.truncate_after(Some(8));
        cache.purge(6);
        assert_eq!(
            (cache.payload_bytes(), cache.get(6), cache.get(9)),
            (20, None, None)
        );

        cache.truncate_after(None);
        assert_eq!((cache.payload_bytes(), cache.get(7)), (0, None));
    }
}
