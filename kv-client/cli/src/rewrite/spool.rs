//! Holds the key-value pairs of a file or a backup in key order, until they are imported. The keys
//! stay in memory, and the values spill to a temporary file once there are many.
//!
//! Each part of a large import is a `Dump`: a list of keys with their values and leases.

use std::{collections::BTreeMap, fs::File, io, ops::Bound, os::unix::fs::FileExt};

use bytes::Bytes;
use kv_core::shortest_separator;
use kv_proto::rewrite::{Data, Dump, Entry, Leased};

use crate::exit::{Exit, Failure};

/// Values up to this total stay in memory, so a small import needs no directory that it can write
/// to.
const VALUE_MEMORY_BYTES_MAX: usize = 32 << 20;
/// Values are written to the file in steps of this size.
const BUFFER_BYTES: usize = 1 << 20;
/// The memory that keys may take, including [`KEY_OVERHEAD_BYTES`] each. This stops an endless
/// input.
const KEY_MEMORY_BYTES_MAX: usize = 16 << 30;
/// The estimated overhead of a key, both in memory and in a request.
const KEY_OVERHEAD_BYTES: usize = 128;

#[derive(Clone, Copy, Debug)]
struct ValueLocation {
    offset: usize,
    length_bytes: usize,
    lease: i64,
}

/// Sorted keys with their values. The values are concatenated, first in `file`, then in `buffer`.
#[derive(Debug, Default)]
pub(super) struct Spool {
    locations: BTreeMap<Box<[u8]>, ValueLocation>,
    key_memory_bytes: usize,
    /// The first `written_bytes` bytes of all values. `None` while they all fit into memory. The
    /// file has no name, so it is deleted when it is closed.
    file: Option<File>,
    written_bytes: usize,
    /// The values that are not in `file` yet.
    buffer: Vec<u8>,
}

impl Spool {
    /// Returns whether the key is new.
    pub(super) fn insert(&mut self, key: &[u8], value: &[u8], lease: i64) -> io::Result<bool> {
        let location = ValueLocation {
            offset: self.written_bytes + self.buffer.len(),
            length_bytes: value.len(),
            lease,
        };
        self.buffer.extend_from_slice(value);

        let buffer_limit = if self.file.is_some() {
            BUFFER_BYTES
        } else {
            VALUE_MEMORY_BYTES_MAX
        };
        if self.buffer.len() > buffer_limit {
            let dir = std::env::temp_dir();
            self.flush(&dir).map_err(|error| {
                io::Error::other(format!(
                    "cannot store the values in the temporary directory {} (TMPDIR): {error}",
                    dir.display()
                ))
            })?;
        }

        let is_new = self.locations.insert(key.into(), location).is_none();
        if is_new {
            self.key_memory_bytes += key.len() + KEY_OVERHEAD_BYTES;
        }
        if self.key_memory_bytes > KEY_MEMORY_BYTES_MAX {
            Err(io::Error::other(format!(
                "the names of its keys exceed the limit of {} GiB",
                KEY_MEMORY_BYTES_MAX >> 30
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
        file.write_all_at(&self.buffer, self.written_bytes as u64)?;

        self.written_bytes += self.buffer.len();
        self.buffer.clear();
        // Before the first flush, the buffer has grown to `VALUE_MEMORY_BYTES_MAX`. Release most of
        // that.
        self.buffer.shrink_to(2 * BUFFER_BYTES);
        Ok(())
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        if self.locations.remove(key).is_some() {
            self.key_memory_bytes -= key.len() + KEY_OVERHEAD_BYTES;
        }
    }

    /// Removes the keys that have a lease, and returns their number.
    pub(super) fn remove_leased(&mut self) -> usize {
        let before = self.locations.len();
        self.locations.retain(|_, location| location.lease == 0);
        before - self.locations.len()
    }

    pub(super) fn keys(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.locations.keys().map(|key| &**key)
    }

    pub(super) fn has_only_empty_values(&self) -> bool {
        !self.locations.is_empty()
            && self
                .locations
                .values()
                .all(|location| location.length_bytes == 0)
    }

    /// The size of the keys and values.
    pub(super) fn size_bytes(&self) -> usize {
        self.locations
            .iter()
            .map(|(key, location)| key.len() + location.length_bytes)
            .sum()
    }

    /// The keys from `start_key` on, up to about `bytes_max` but at least one. Also returns the
    /// `start_key` for the remaining keys, or `None` if there are none.
    pub(super) fn read_part(
        &self,
        start_key: &[u8],
        bytes_max: usize,
    ) -> Result<(Dump, Option<Bytes>), Failure> {
        let mut dump = Dump::default();
        let mut bytes = 0;
        for (key, location) in self
            .locations
            .range::<[u8], _>((Bound::Included(start_key), Bound::Unbounded))
        {
            bytes += key.len() + location.length_bytes + KEY_OVERHEAD_BYTES;
            if bytes > bytes_max
                && let Some(last) = dump.keys.last()
            {
                // The shortest prefix of `key` that sorts after `last`. A whole key can be too long
                // for a URL.
                let next_start_key = shortest_separator(&last.key.0, key);
                return Ok((dump, Some(next_start_key)));
            }

            let key = Data(Bytes::copy_from_slice(key));
            if location.lease != 0 {
                let mut leased = Leased::default();
                leased.key = key.clone();
                leased.lease = location.lease;
                dump.leases.push(leased);
            }

            let value = self.read_value(*location).map_err(|error| {
                Failure::new(
                    Exit::Other,
                    format!("a temporary file cannot be read: {error}"),
                    "choose another TMPDIR",
                )
            })?;
            dump.keys.push(Entry {
                key,
                value: Data(value),
            });
        }
        Ok((dump, None))
    }

    fn read_value(
        &self,
        ValueLocation {
            offset,
            length_bytes,
            ..
        }: ValueLocation,
    ) -> io::Result<Bytes> {
        let mut value = vec![0; length_bytes];
        // An offset below `written_bytes` is in the file, and any other is in the buffer.
        match (offset.checked_sub(self.written_bytes), &self.file) {
            (None, Some(file)) => file.read_exact_at(&mut value, offset as u64)?,
            (start, _) => value.copy_from_slice(&self.buffer[start.unwrap_or(0)..][..length_bytes]),
        }
        Ok(value.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spilled_values_are_read_back_in_order_and_in_parts() {
        // 201 values of about 256 KiB exceed `VALUE_MEMORY_BYTES_MAX`, and 3 fit into a part of
        // 1 MiB.
        let value = |number: u8| vec![number; (1 << 18) + usize::from(number)];
        let mut spool = Spool::default();
        let no_lease = 0;
        for number in (0..=200).rev() {
            assert!(
                spool
                    .insert(&[b'k', number], &value(number), no_lease)
                    .unwrap()
            );
        }
        assert!(spool.file.is_some() && spool.buffer.len() <= BUFFER_BYTES);

        let mut next = Some(Bytes::new());
        let mut key_count = 0;
        while let Some(start_key) = next {
            let (dump, end) = spool.read_part(&start_key, 1 << 20).unwrap();
            assert!((1..=3).contains(&dump.keys.len()));
            for entry in dump.keys {
                assert!(entry.key.0[..] == [b'k', key_count] && entry.value.0 == value(key_count));
                key_count += 1;
            }
            next = end;
        }
        assert_eq!(key_count, 201);
    }
}
