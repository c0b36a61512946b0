//! Checks the readers of segments, for a fuzz target and a property test. Encryption is left out:
//! the library age parses that.
//!
//! An *object* is a file of the archive with consecutive segments.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use kv_core::{
    Author, Authorship, Changes, KeyValue, LeaseTerm, MetadataEntry, MetadataStep, Position,
    Record, Revision, Secret, SharedMetadata, Source,
};
use object_store::{memory::InMemory, path::Path};
use quorate_fuzzing::{join as join_parts, pieces as split_into_parts};

use crate::{Archive, ArchiveError, Header, Segment, log::log_object_name};

const TIMELINE: u32 = 1;
const FIRST_SEQUENCE: u64 = 0;

/// Reads the input as an object of the log, first unchanged, then with correct lengths and hashes,
/// and then also compressed.
///
/// The parts of the input are alternately headers and payloads.
///
/// # Panics
/// If a reader returns anything but what was stored, or a segment that does not continue the one
/// before it.
pub fn segment(input: &[u8]) {
    check_object(input.to_vec().into());

    let mut object = Vec::new();
    for &[header_json, payload] in split_into_parts(input).as_chunks().0 {
        check_object(encode_segment(header_json, payload));

        let encoded = encode_segment(header_json, &compress(payload));
        let parsed = Segment::decode_next(&mut encoded.clone()).ok();
        let header = serde_json::from_slice::<Header>(header_json).ok();
        assert_eq!(
            parsed.as_ref().map(|segment| &segment.header),
            header.as_ref()
        );

        let changes = Changes::from_bytes(payload);
        if let Some(segment) = parsed
            && !segment.header.is_encrypted
        {
            assert_eq!(in_memory_archive().unpack(&segment).ok(), changes);
        }
        changes.iter().for_each(check_changes);
        object.extend_from_slice(&encoded);
    }

    check_object(object.into());
}

/// The initial inputs for fuzzing: the parts of one segment, the parts of two segments, the parts
/// of a segment whose payload is already compressed, and an encoded object with two segments.
pub fn seeds() -> Vec<Vec<u8>> {
    let first = sample_header_and_payload(FIRST_SEQUENCE, String::new());
    let [first_header, first_payload] = &first;
    let compressed = compress(first_payload);
    let encoded = encode_segment(first_header, &compressed);
    let hash = Segment::decode_next(&mut encoded.clone())
        .expect("a valid segment")
        .hash;
    let second = sample_header_and_payload(FIRST_SEQUENCE + 1, hash);
    let [second_header, second_payload] = &second;

    vec![
        join_parts(&first),
        join_parts(first.iter().chain(&second)),
        join_parts([first_header, &compressed]),
        [
            encoded,
            encode_segment(second_header, &compress(second_payload)),
        ]
        .concat(),
    ]
}

/// Stores the object in an archive, and checks that a log reader returns only an unbroken chain of
/// its segments. Returns the length of that chain.
fn check_object(object: Bytes) -> usize {
    let archive = in_memory_archive();
    let mut rest = object.clone();
    let mut segments = Vec::new();
    let mut consumed = Vec::new();
    while let Ok(segment) = Segment::decode_next(&mut rest) {
        let (hashed, hash) = segment
            .bytes
            .split_at(segment.bytes.len() - blake3::OUT_LEN);
        assert_eq!(blake3::hash(hashed).as_bytes(), hash);
        consumed.extend_from_slice(&segment.bytes);
        segments.push(segment);
    }
    assert_eq!(
        [&consumed[..], &rest].concat(),
        object,
        "merging relies on these bytes"
    );

    // The name promises one more segment than there is, so the reader must end with an error.
    expect_ready(archive.put(
        &log_object_name(TIMELINE, FIRST_SEQUENCE, segments.len() as u64),
        object,
    ))
    .expect("nothing fails in memory");

    let mut reader = archive.log(TIMELINE, FIRST_SEQUENCE);
    let mut hashes = Vec::new();
    loop {
        let segment = match expect_ready(reader.next()) {
            Ok(Some(segment)) => segment,
            Err(ArchiveError::Damaged { .. }) => return hashes.len(),
            other => panic!("a missing segment is not reported: {other:?}"),
        };

        assert!(segments.iter().any(|stored| stored.bytes == segment.bytes));
        assert_eq!(segment.header.sequence, hashes.len() as u64);
        assert!(
            hashes
                .last()
                .is_none_or(|hash| *hash == segment.header.previous)
        );
        archive.unpack(&segment).iter().for_each(check_changes);
        hashes.push(segment.hash);
    }
}

/// Checks the operations that a restore and a standby perform on changes.
fn check_changes(changes: &Changes) {
    assert_eq!(
        Changes::from_bytes(&changes.to_bytes()).as_ref(),
        Some(changes)
    );

    // Splitting the changes at a revision neither loses nor duplicates a record.
    let revision = changes
        .from
        .revision
        .midpoint(changes.to.revision)
        .min(changes.to.revision);
    let (no_revision_limit, no_time_limit) = (i64::MAX, u64::MAX);
    let mut before = changes.clone();
    before.end_at(revision, no_time_limit);
    let mut after = changes.clone();
    after.skip_through(Position { revision, index: 0 });
    assert_eq!(
        before.records.len() + after.records.len(),
        changes.records.len()
    );

    // Truncating them at a time leaves no record beyond their new end.
    // `read_ms` is the Unix time at which the changes were read from the cluster.
    let unix_ms = changes.read_ms / 2;
    let mut truncated = changes.clone();
    truncated.end_at(no_revision_limit, unix_ms);
    assert!(
        truncated
            .records
            .iter()
            .all(|(record_revision, _)| record_revision.main <= truncated.to.revision)
    );

    // Convert the changes to the form in which a standby applies them. The secret is the key with
    // which it would sign tokens.
    if let Ok((copied, _)) = changes
        .clone()
        .into_copy(SharedMetadata::default(), Secret([1; 32]))
    {
        assert_eq!(copied.records, changes.records);
    }
}

fn in_memory_archive() -> Archive {
    Archive::in_store(Arc::new(InMemory::new()), Path::default(), "memory")
}

fn expect_ready<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().expect("nothing waits in memory")
}

fn compress(plain: &[u8]) -> Vec<u8> {
    let level = 1;
    zstd::bulk::compress(plain, level).expect("zstd takes any bytes")
}

/// Encodes a segment with valid lengths and a valid hash. The header need not be JSON.
fn encode_segment(header: &[u8], payload: &[u8]) -> Bytes {
    let header_length = (header.len() as u32).to_le_bytes();
    let payload_length = (payload.len() as u64).to_le_bytes();
    let magic = b"QAR1";
    let hashed = [&magic[..], &header_length, &payload_length, header, payload].concat();
    [&hashed[..], blake3::hash(&hashed).as_bytes()]
        .concat()
        .into()
}

/// The header and the uncompressed payload of a segment.
fn sample_header_and_payload(sequence: u64, previous_hash: String) -> [Vec<u8>; 2] {
    // Revision 1 is the empty store, and each segment has two revisions.
    let changes = sample_changes(2 + 2 * sequence.cast_signed());
    let header = Header {
        cluster_id: changes.cluster_id,
        sequence,
        span: 0,
        previous: previous_hash,
        from: changes.from,
        to: changes.to,
        to_ms: None,
        unix_ms: changes.read_ms,
        source: changes.source,
        is_encrypted: false,
        writer: None,
        newest_seen: 0,
        clock: Default::default(),
        log_end: None,
    };

    [
        serde_json::to_vec(&header).expect("only texts and numbers"),
        changes.to_bytes(),
    ]
}

/// A put with a lease at this revision, and a deletion at the next.
fn sample_changes(revision: i64) -> Changes {
    let put = Record::Put(KeyValue {
        key: "key".into(),
        value: "value ".repeat(8).into(),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        lease: 7,
    });
    let term = LeaseTerm {
        ttl_s: 60,
        expires_at_ms: 0,
    };

    let mut changes = Changes::default();
    changes.from.revision = revision - 1;
    changes.to.revision = revision + 1;
    changes.read_ms = 3_000;
    // The cluster has stopped its writes, so that a successor can take over.
    let (successor_id, attempt_token) = (9, 1);
    changes.source = Some(Source::fenced(successor_id, attempt_token));
    changes.records = vec![
        (
            Revision {
                main: revision,
                sub: 0,
            },
            put,
        ),
        (
            Revision {
                main: revision + 1,
                sub: 0,
            },
            Record::Delete { key: "key".into() },
        ),
    ];
    changes.authors = vec![Authorship {
        revision,
        unix_ms: 1_000,
        author: Author::Client {
            user: "alice".into(),
            address: "10.0.0.1".into(),
        },
    }];
    changes.metadata = vec![MetadataStep::complete(
        changes.to,
        vec![MetadataEntry::Lease { id: 7, term }],
    )];
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the fuzz target as a property test. `scripts/fuzz` selects it by this name.
    #[test]
    fn twin() {
        assert_eq!(check_object(seeds().pop().unwrap().into()), 2);
        quorate_fuzzing::run_as_property_test("segment", seeds(), segment);
    }

    #[test]
    fn the_lowest_revision_does_not_overflow() {
        let mut changes = sample_changes(2);
        let (first_revision, _) = &mut changes.records[0];
        first_revision.main = i64::MIN;
        check_changes(&changes);
    }
}
