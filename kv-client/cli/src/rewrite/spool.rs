//! The keys of a file or a backup, in order. Their names are in memory, and their values in a
//! temporary file once there are many.

use std::{collections::BTreeMap, fs::File, io, ops::Bound, os::unix::fs::FileExt};

use bytes::Bytes;
use kv_core::internals::shortest_separator;
use kv_proto::rewrite::{Data, Dump, Entry, Leased};

use crate::exit::{Exit, Failure};

/// Values up to this total stay in memory, so a small import needs no directory that it can write
/// to.
const MEMORY_BYTES_MAX: usize = 32 << 20;
/// Values are written to the file in steps of this size.
const BUFFER_BYTES: usize = 1 << 20;
/// The memory that names may take, each with [`KEY_COST_BYTES`]. Endless input ends here at the
/// latest.
const NAMES_BYTES_MAX: usize = 16 << 30;
/// What a key counts besides its bytes, in memory and in a part.
const KEY_COST_BYTES: usize = 128;

#[derive(Clone, Copy, Debug)]
struct Place {
    offset: usize,
    bytes: usize,
    lease: i64,
}

#[derive(Debug, Default)]
pub(super) struct Spool {
    places: BTreeMap<Box<[u8]>, Place>,
    names_bytes: usize,
    /// The first `written` bytes of all values. It has no name, so nothing is left of it.
    file: Option<File>,
    written: usize,
    /// The bytes after those.
    buffer: Vec<u8>,
}

impl Spool {
    /// Returns whether the key is new.
    pub(super) fn insert(&mut self, key: &[u8], value: &[u8], lease: i64) -> io::Result<bool> {
        let place = Place {
            offset: self.written + self.buffer.len(),
            bytes: value.len(),
            lease,
        };
        self.buffer.extend_from_slice(value);
        if self.buffer.len()
            > self
                .file
                .as_ref()
                .map_or(MEMORY_BYTES_MAX, |_| BUFFER_BYTES)
        {
            let dir = std::env::temp_dir();
            let why = |error: io::Error| {
                format!(
                    "cannot store the values in the temporary directory {} (TMPDIR): {error}",
                    dir.display()
                )
            };
            self.flush(&dir)
                .map_err(|error| io::Error::other(why(error)))?;
        }
        let is_new = self.places.insert(key.into(), place).is_none();
        self.names_bytes += usize::from(is_new) * (key.len() + KEY_COST_BYTES);
        if self.names_bytes > NAMES_BYTES_MAX {
            Err(io::Error::other(format!(
                "the names of its keys exceed the limit of {} GiB",
                NAMES_BYTES_MAX >> 30
            )))
        } else {
            Ok(is_new)
        }
    }

    fn flush(&mut self, dir: &std::path::Path) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(kv_archive::scratch_file(dir)?),
        };
        file.write_all_at(&self.buffer, self.written as u64)?;
        self.written += self.buffer.len();
        self.buffer.clear();
        self.buffer.shrink_to(2 * BUFFER_BYTES);
        Ok(())
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        self.names_bytes -= self
            .places
            .remove(key)
            .map_or(0, |_| key.len() + KEY_COST_BYTES);
    }

    /// Removes the keys that have a lease, and returns their number.
    pub(super) fn remove_leased(&mut self) -> usize {
        let before = self.places.len();
        self.places.retain(|_, place| place.lease == 0);
        before - self.places.len()
    }

    pub(super) fn keys(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.places.keys().map(|key| &**key)
    }

    pub(super) fn has_only_empty_values(&self) -> bool {
        !self.places.is_empty() && self.places.values().all(|place| place.bytes == 0)
    }

    /// The size of the keys and values.
    pub(super) fn bytes(&self) -> usize {
        self.places
            .iter()
            .map(|(key, place)| key.len() + place.bytes)
            .sum()
    }

    /// About `bytes_max` of the keys from `from` on, and where the others begin.
    pub(super) fn dump(
        &self,
        from: &[u8],
        bytes_max: usize,
    ) -> Result<(Dump, Option<Bytes>), Failure> {
        let mut dump = Dump::default();
        let mut bytes = 0;
        for (key, place) in self
            .places
            .range::<[u8], _>((Bound::Included(from), Bound::Unbounded))
        {
            bytes += key.len() + place.bytes + KEY_COST_BYTES;
            if let Some(last) = dump.keys.last().filter(|_| bytes > bytes_max) {
                let end = shortest_separator(&last.key.0, key);
                return Ok((dump, Some(end)));
            }
            let key = Data(Bytes::copy_from_slice(key));
            if place.lease != 0 {
                let mut leased = Leased::default();
                leased.key = key.clone();
                leased.lease = place.lease;
                dump.leases.push(leased);
            }
            let unreadable = |error| {
                Failure::new(
                    Exit::Other,
                    format!("a temporary file cannot be read: {error}"),
                    "choose another TMPDIR",
                )
            };
            dump.keys.push(Entry {
                key,
                value: Data(self.value(*place).map_err(unreadable)?),
            });
        }
        Ok((dump, None))
    }

    fn value(&self, Place { offset, bytes, .. }: Place) -> io::Result<Bytes> {
        let mut value = vec![0; bytes];
        match (offset.checked_sub(self.written), &self.file) {
            (None, Some(file)) => file.read_exact_at(&mut value, offset as u64)?,
            (start, _) => value.copy_from_slice(&self.buffer[start.unwrap_or(0)..][..bytes]),
        }
        Ok(value.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_beyond_the_memory_come_back_in_order_and_in_parts() {
        let value = |number: u8| vec![number; (1 << 18) + usize::from(number)];
        let mut spool = Spool::default();
        for number in (0..=200).rev() {
            assert!(spool.insert(&[b'k', number], &value(number), 0).unwrap());
        }
        assert!(spool.file.is_some() && spool.buffer.len() <= BUFFER_BYTES);
        let mut next = Some(Bytes::new());
        let mut seen = 0;
        while let Some(from) = next {
            let (dump, end) = spool.dump(&from, 1 << 20).unwrap();
            assert!((1..=3).contains(&dump.keys.len()));
            for entry in dump.keys {
                assert!(entry.key.0[..] == [b'k', seen] && entry.value.0 == value(seen));
                seen += 1;
            }
            next = end;
        }
        assert_eq!(seen, 201);
    }
}
