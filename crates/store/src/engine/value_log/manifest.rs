//! The file `MANIFEST`: a second copy of the index, as the batches that lead to it.
//!
//! ```text
//! record  = length u32, CRC32C of the offset and the payload u32, payload
//! payload = 0 writes | 1 digest u64 writes
//! writes  = { length varint, key, length varint, slot }*        an empty slot removes the key
//! ```
//!
//! The file begins with a *checkpoint*: a copy of all entries, in several records. A record
//! has a digest only if the records up to it describe a whole index. Nothing is ever appended after
//! a record that is torn or damaged: the file is replaced instead, see `checkpoint`.
//!
//! A slot is a key's entry in the index: its value, or the location of its value. A digest is a sum
//! over all entries, which tells whether the index and the manifest agree.

use std::{io, sync::Arc};

use bytes::{BufMut, Bytes};
use kv_wal::{Disk, DiskFile};

use super::digest::IndexDigest;
use crate::{
    codec::{Damage, put_varint, take_bytes, take_varint},
    engine::{Batch, EngineError},
};

const FILE_NAME: &str = "MANIFEST";
/// The file name of a manifest that is being written.
const NEXT_FILE_NAME: &str = "MANIFEST.new";
const HEADER_BYTES: usize = 8;
/// How much is read at a time, unless a record is larger.
const READ_BUFFER_BYTES: u64 = 256 << 10;

/// A manifest that can be appended to.
#[derive(Clone)]
pub(super) struct Manifest {
    file: Arc<dyn DiskFile>,
    pub(super) size_bytes: u64,
    /// The digest in the last record; `None` while the checkpoint is unfinished.
    pub(super) digest: Option<IndexDigest>,
}

/// A record with a valid checksum.
pub(super) struct ManifestRecord {
    /// The digest of the index after these writes; `None` within an unfinished checkpoint.
    pub(super) digest: Option<IndexDigest>,
    /// The encoded writes, see `to_batch`.
    pub(super) writes: Bytes,
}

impl Manifest {
    /// Creates an empty `MANIFEST.new`, replacing that of an abandoned checkpoint.
    pub(super) fn create(disk: &dyn Disk) -> io::Result<Manifest> {
        Manifest::remove_unfinished_manifest(disk)?;
        Ok(Manifest {
            file: disk.create(NEXT_FILE_NAME)?,
            size_bytes: 0,
            digest: None,
        })
    }

    /// Removes `MANIFEST.new`, if it exists.
    pub(super) fn remove_unfinished_manifest(disk: &dyn Disk) -> io::Result<()> {
        match disk.remove(NEXT_FILE_NAME) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Renames `MANIFEST.new`, which must be synced, to `MANIFEST`.
    pub(super) fn switch(disk: &dyn Disk) -> io::Result<()> {
        disk.rename(NEXT_FILE_NAME, FILE_NAME)?;
        disk.sync_dir()
    }

    /// Appends a record, without syncing it. After an error, the next record overwrites this one.
    pub(super) fn append(&mut self, batch: &Batch, digest: Option<IndexDigest>) -> io::Result<()> {
        let record = encode_record(self.size_bytes, batch, digest)?;
        self.file.write_all_at(&record, self.size_bytes)?;
        self.size_bytes += record.len() as u64;
        self.digest = digest;
        Ok(())
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// Visits the records up to the first one that is torn or damaged. Returns the manifest if it
    /// exists, is undamaged, and describes a whole index.
    pub(super) fn read(
        disk: &dyn Disk,
        mut visit: impl FnMut(ManifestRecord) -> Result<(), EngineError>,
    ) -> Result<Option<Manifest>, EngineError> {
        let file = match disk.open(FILE_NAME) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };

        let size_bytes = file.size()?;
        let mut reader = RecordReader {
            file: &*file,
            size_bytes,
            offset: 0,
            buffer: Bytes::new(),
        };

        let mut digest = None;
        while reader.offset < size_bytes {
            let Some(record) = reader.next_record()? else {
                return Ok(None);
            };
            digest = record.digest;
            visit(record)?;
        }

        // Without a final digest, the records do not describe a whole index.
        if digest.is_none() {
            return Ok(None);
        }
        Ok(Some(Manifest {
            file,
            size_bytes,
            digest,
        }))
    }
}

impl ManifestRecord {
    /// The record's writes, as a batch for the index.
    pub(super) fn to_batch(&self) -> Result<Batch, EngineError> {
        let mut batch = Batch::default();
        let mut input = &self.writes[..];
        while !input.is_empty() {
            let key = take_length_prefixed(&mut input)?;
            match take_length_prefixed(&mut input)? {
                slot if slot.is_empty() => batch.delete(key),
                slot => batch.put(key, slot),
            }
        }
        Ok(batch)
    }

    fn decode(payload: &Bytes) -> Option<ManifestRecord> {
        // The first byte says whether a digest follows.
        let (digest, writes) = match payload.split_first()? {
            (0, writes) => (None, writes),
            (1, rest) => {
                let (digest, writes) = rest.split_first_chunk()?;
                (Some(IndexDigest(u64::from_le_bytes(*digest))), writes)
            }
            _ => return None,
        };
        let writes = payload.slice_ref(writes);
        Some(ManifestRecord { digest, writes })
    }
}

/// Takes a length and that many bytes off `input`. The bytes are copied, so that they do not keep
/// the buffer of many records in memory.
fn take_length_prefixed(input: &mut &[u8]) -> Result<Bytes, EngineError> {
    let part = take_varint(input).and_then(|length| take_bytes(input, length));
    part.map(Bytes::copy_from_slice)
        .map_err(|damage: Damage| EngineError::Corrupt(format!("the manifest has {damage}")))
}

fn encode_record(offset: u64, batch: &Batch, digest: Option<IndexDigest>) -> io::Result<Vec<u8>> {
    let mut record = vec![0; HEADER_BYTES];
    record.put_u8(digest.is_some().into());
    if let Some(digest) = digest {
        record.put_u64_le(digest.0);
    }

    for (key, slot) in &batch.writes {
        for part in [key, slot.as_deref().unwrap_or_default()] {
            put_varint(&mut record, part.len() as u64);
            record.put_slice(part);
        }
    }

    let (mut header, payload) = record.split_at_mut(HEADER_BYTES);
    header.put_u32_le(u32::try_from(payload.len()).map_err(|_| io::ErrorKind::FileTooLarge)?);
    header.put_u32_le(checksum(offset, payload));
    Ok(record)
}

fn checksum(offset: u64, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&offset.to_le_bytes()), payload)
}

struct RecordReader<'a> {
    file: &'a dyn DiskFile,
    size_bytes: u64,
    offset: u64,
    /// The bytes at `offset`.
    buffer: Bytes,
}

impl RecordReader<'_> {
    /// `None` if the record is torn or damaged.
    fn next_record(&mut self) -> io::Result<Option<ManifestRecord>> {
        use bytes::Buf;

        let start = self.offset;
        let Some(mut header) = self.read_bytes(HEADER_BYTES as u64)? else {
            return Ok(None);
        };
        let payload_bytes = header.get_u32_le();
        let expected_checksum = header.get_u32_le();
        let Some(payload) = self.read_bytes(payload_bytes.into())? else {
            return Ok(None);
        };

        if checksum(start, &payload) != expected_checksum {
            return Ok(None);
        }
        Ok(ManifestRecord::decode(&payload))
    }

    /// Reads the next `length` bytes. `None` if they exceed the file, which also limits what a
    /// damaged length can allocate.
    fn read_bytes(&mut self, length: u64) -> io::Result<Option<Bytes>> {
        let remaining_bytes = self.size_bytes - self.offset;
        if length > remaining_bytes {
            return Ok(None);
        }

        if length > self.buffer.len() as u64 {
            let fill_bytes = length.max(READ_BUFFER_BYTES).min(remaining_bytes) as usize;
            self.buffer = self.file.read_vec_at(fill_bytes, self.offset)?.into();
        }
        self.offset += length;
        Ok(Some(self.buffer.split_to(length as usize)))
    }
}

#[cfg(test)]
mod tests {
    use super::{super::slot::Slot, *};

    #[test]
    fn record_encoding_is_stable() {
        let slot = Slot::Inline("v".into());
        let mut digest = IndexDigest::default();
        let previous_location = None;
        digest.replace(b"a", previous_location, Some(slot.location()));
        let mut batch = Batch::default();
        batch.put("a".into(), slot.encode());
        batch.delete("b".into());

        let offset = 7;
        let record = Bytes::from(encode_record(offset, &batch, Some(digest)).unwrap());
        assert_eq!(
            format!("{record:x}"),
            "1100000023fba52a017f6f27b28adfaedc0161020076016200"
        );
    }
}
