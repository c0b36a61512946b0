//! The encoding of a segment, the unit in which changes are archived.
//!
//! ```text
//! segment = "QAR1", length of the header u32 LE, length of the payload u64 LE,
//!           header as JSON, payload, BLAKE3 of all that
//! payload = age(zstd(kv_core::Changes)), or without age
//! ```
//!
//! Archives keep this encoding and that of `kv_core::Changes`, so neither may change.

use bytes::{Buf, BufMut, Bytes};
use kv_backup::LogEnd;
use kv_core::{Changes, ClockSteps, Lineage, Position, Source};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{Archive, ArchiveError, bucket::WHOLE_ARCHIVE};

const MAGIC: &[u8; 4] = b"QAR1";
const LENGTH_FIELDS_BYTES: usize = size_of::<u32>() + size_of::<u64>();
const ZSTD_LEVEL: i32 = 1;

/// The unencrypted description of a segment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Header {
    /// The cluster that wrote it.
    pub cluster_id: u64,
    /// The segment's number in its timeline.
    pub sequence: u64,
    /// The number of the first segment after the last gap in the timeline. A gap arises if changes
    /// are compacted before they are uploaded.
    pub span: u64,
    /// The hash of the segment before it.
    pub previous: String,
    /// Where its changes begin.
    pub from: Position,
    /// Where the segment's changes end.
    pub to: Position,
    /// The time of the revision at which they end, if it is known.
    pub to_ms: Option<u64>,
    /// The archive has all changes up to this time, in milliseconds since 1970, once it has this
    /// segment.
    pub unix_ms: u64,
    /// The cluster that the writer followed or was fenced by. `None` if the writer was a primary.
    /// Releases up to 0.1.4 also omit it if the segment ends before the writer's newest revision.
    pub source: Option<Source>,
    /// Whether the payload needs a key.
    pub is_encrypted: bool,
    /// The identity of the cluster that wrote it. Absent until all members run 0.1.3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) writer: Option<WriterIdentity>,
    /// The highest timeline number that the cluster has seen in the archive while it was the
    /// primary. It shows that the cluster kept running after that timeline began.
    #[serde(default)]
    pub(crate) newest_seen: u32,
    /// The backward clock steps among all timestamps of the timeline so far.
    #[serde(default)]
    pub(crate) clock: ClockSteps,
    /// The last Raft entry that the writer had applied. It reveals that the cluster's disks were
    /// rolled back, even after a compaction.
    /// Releases up to 0.1.4 ignore and omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) log_end: Option<LogEnd>,
}

/// Who writes a timeline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterIdentity {
    /// A random number that tells apart clusters with the same ID and history. Raft log indexes can
    /// only be compared within one incarnation.
    pub incarnation: u64,
    /// The cluster's history.
    pub lineage: Lineage,
}

impl Header {
    /// The history of the cluster that wrote the segment, if known.
    pub fn lineage(&self) -> Option<&Lineage> {
        self.writer.as_ref().map(|writer| &writer.lineage)
    }
}

/// A segment whose hash has been checked.
#[derive(Debug, Clone)]
pub struct Segment {
    /// The decoded header.
    pub header: Header,
    pub(crate) hash: String,
    /// The whole encoded segment.
    pub(crate) bytes: Bytes,
    payload: Bytes,
}

/// Encodes a header and a payload, and appends their hash. Returns the bytes and the hash.
pub(crate) fn encode_with_hash(header: &impl Serialize, payload: &[u8]) -> (Bytes, String) {
    let header = serde_json::to_vec(header).expect("a header has only texts and numbers");
    let mut bytes = MAGIC.to_vec();
    bytes.put_u32_le(header.len() as u32);
    bytes.put_u64_le(payload.len() as u64);
    bytes.extend_from_slice(&header);
    bytes.extend_from_slice(payload);

    let hash = blake3::hash(&bytes);
    bytes.extend_from_slice(hash.as_bytes());
    (bytes.into(), hash.to_string())
}

/// Takes the result of [`encode_with_hash`] off the front of an object. Returns the header, the
/// payload and the hash, or what is wrong.
pub(crate) fn decode_and_verify<H: DeserializeOwned>(
    object: &mut Bytes,
) -> Result<(H, Bytes, String), &'static str> {
    let header_start = MAGIC.len() + LENGTH_FIELDS_BYTES;
    let mut lengths = object
        .get(MAGIC.len()..header_start)
        .ok_or("is truncated")?;
    if !object.starts_with(MAGIC) {
        return Err("is altered, or was written by a later release");
    }

    let payload_start = header_start + lengths.get_u32_le() as usize;
    let payload_end = usize::try_from(lengths.get_u64_le())
        .unwrap_or(usize::MAX)
        .saturating_add(payload_start);

    let stored_hash = object
        .get(payload_end..payload_end.saturating_add(blake3::OUT_LEN))
        .ok_or("is truncated")?;
    let hash = blake3::hash(&object[..payload_end]);
    if hash.as_bytes() != stored_hash {
        return Err("is altered: its hash does not match");
    }

    let header = serde_json::from_slice(&object[header_start..payload_start])
        .map_err(|_| "has a header that this release cannot read")?;
    let payload = object.slice(payload_start..payload_end);
    object.advance(payload_end + blake3::OUT_LEN);
    Ok((header, payload, hash.to_string()))
}

impl Segment {
    /// Takes the first segment off an object.
    pub(crate) fn decode_next(object: &mut Bytes) -> Result<Segment, &'static str> {
        let original = object.clone();
        let (header, payload, hash) = decode_and_verify(object)?;
        Ok(Segment {
            header,
            hash,
            bytes: original.slice(..original.len() - object.len()),
            payload,
        })
    }
}

impl Archive {
    /// Compresses and encrypts changes into the payload of a segment.
    pub(crate) fn encode_payload(&self, changes: &Changes) -> Result<Vec<u8>, ArchiveError> {
        let mut encryptor = self.recipients.encryptor()?;
        let compressed = zstd::bulk::compress(&changes.to_bytes(), ZSTD_LEVEL)?;
        let encrypted = encryptor.push(compressed.into())?;
        Ok([encrypted, encryptor.finish()?].concat())
    }

    /// Decrypts and decompresses the changes in a segment.
    ///
    /// # Errors
    /// [`ArchiveError::Key`] without the right key.
    pub fn unpack(&self, segment: &Segment) -> Result<Changes, ArchiveError> {
        let mut decrypted = Vec::new();
        let compressed = if segment.header.is_encrypted {
            self.identities
                .decrypt(&segment.payload[..], &mut decrypted)?;
            &decrypted[..]
        } else {
            &segment.payload[..]
        };

        let changes = zstd::stream::decode_all(compressed)
            .ok()
            .and_then(|bytes| Changes::from_bytes(&bytes));
        changes.ok_or_else(|| {
            self.damage_error(
                WHOLE_ARCHIVE,
                format!(
                    "has a segment that this release cannot read: {}",
                    segment.header.sequence
                ),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_bit_flip_or_truncation_is_detected(
            header: String, payload: Vec<u8>, offset: prop::sample::Index, bit in 0..8_u8
        ) {
            let (encoded, hash) = encode_with_hash(&header, &payload);
            prop_assert_eq!(
                decode_and_verify(&mut encoded.clone()),
                Ok((header, Bytes::from(payload), hash))
            );

            let offset = offset.index(encoded.len());
            let mut altered = encoded.to_vec();
            altered[offset] ^= 1 << bit;
            prop_assert!(decode_and_verify::<String>(&mut altered.into()).is_err());
            prop_assert!(decode_and_verify::<String>(&mut encoded.slice(..offset)).is_err());
        }
    }
}
