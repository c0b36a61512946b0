//! Checks the readers of blocks, for a fuzz target and a property test.
//!
//! A block stores consecutive records under one key. Sealing adds an envelope with a checksum, and
//! a draft is a block that is not sealed yet.

use std::sync::Arc;

use bytes::Bytes;
use kv_core::{KeyValue, Record, Revision};

use super::{Block, BlockBuilder, BlockDraft};
use crate::{
    codec::{self, Damage, Key, Layout},
    compression::Dictionaries,
    current::StoreFormat,
    record::RecordView,
};

/// The key of every block.
const FIRST_REVISION: Revision = Revision { main: 2, sub: 0 };
/// The sample size for training a dictionary, which is never reached.
const SAMPLE_BYTES: usize = usize::MAX;
/// zstd takes any text as a dictionary.
const DICTIONARY: &[u8] =
    b"a value that has much in common with the dictionary of its store, and little with itself";

/// Revisions and encoded records.
type Records = Vec<(Revision, Vec<u8>)>;

/// Reads the input as a stored block, first unchanged, then with a correct checksum in each layout.
///
/// # Panics
/// If a block is accepted, but a scan, a search and a sweep disagree about its records.
pub fn block(input: &[u8]) {
    let key = Key::Block(FIRST_REVISION).to_bytes();
    let payload = input.get(codec::ENVELOPE_BYTES..).unwrap_or_default();
    let sealed_values = [Layout::Plain, Layout::Frames]
        .map(|layout| codec::seal_with_layout(layout, &key, payload));
    let raw_value = Bytes::copy_from_slice(input);
    // The input is accepted only if it already has the correct envelope.
    assert_eq!(
        Block::decode(&key, &raw_value).is_ok(),
        sealed_values.contains(&raw_value)
    );

    let dictionaries = test_dictionaries();
    for value in &sealed_values {
        let block = Block::decode(&key, value).expect("the checksum is correct");

        // A store that loads its key index from disk searches blocks without verifying them first,
        // so a search must tolerate any payload.
        for main in FIRST_REVISION.main..FIRST_REVISION.main + 4 {
            let revision = Revision { main, sub: 0 };
            if let Ok(Some(kv)) = block.read_value(revision, &dictionaries) {
                assert_eq!(kv.mod_revision, main);
            }
        }

        if let Ok(records) = verify_and_scan(&block, &dictionaries) {
            check_search(&block, &records, &dictionaries);
            check_rewriting(&block, &records, &dictionaries);
        }
    }
}

/// A block of format 3, and blocks with frames that are plain, compressed, and compressed with a
/// dictionary.
pub fn block_seeds() -> Vec<Vec<u8>> {
    let format_3 = StoreFormat::new(false);
    let current_format = || StoreFormat::new(true);
    vec![
        seed_block(format_3, Arc::default(), b"value"),
        seed_block(current_format(), Arc::default(), b"value"),
        seed_block(current_format(), Arc::default(), &[b'v'; 5_000]),
        seed_block(current_format(), test_dictionaries(), DICTIONARY),
    ]
}

/// The stored bytes of a block with four records, one of which has `value`.
fn seed_block(format: StoreFormat, dictionaries: Arc<Dictionaries>, value: &[u8]) -> Vec<u8> {
    let mut builder = BlockBuilder::new(format, dictionaries, SAMPLE_BYTES);
    for (main, sub, record) in [
        (2, 0, put_record(2, b"1")),
        (2, 1, Record::Delete { key: "d".into() }),
        (3, 0, put_record(3, value)),
        (5, 0, put_record(5, b"")),
    ] {
        assert!(builder.push(Revision { main, sub }, &record).is_none());
    }

    let draft = builder.finish().next().expect("there are records");
    let (_key, stored_value) = draft.encode();
    stored_value.to_vec()
}

/// A put of `value`. Its other fields are arbitrary.
fn put_record(mod_revision: i64, value: &[u8]) -> Record {
    Record::Put(KeyValue {
        key: "k".into(),
        value: Bytes::copy_from_slice(value),
        create_revision: FIRST_REVISION.main,
        mod_revision,
        version: mod_revision - 1,
        lease: 7,
    })
}

fn test_dictionaries() -> Arc<Dictionaries> {
    let dictionaries = Dictionaries::default();
    dictionaries
        .add_in_memory(Bytes::from_static(DICTIONARY))
        .expect("a valid dictionary");
    Arc::new(dictionaries)
}

fn verify_and_scan(block: &Block, dictionaries: &Dictionaries) -> Result<Records, Damage> {
    let mut last_revision = Revision::default();
    let unpacked = block.verify(&mut last_revision, dictionaries)?;
    assert_eq!(unpacked.plain_bytes(), block.plain_bytes());

    let records = unpacked
        .records()
        .map(|entry| entry.expect("it was verified"));
    let records: Records = records
        .map(|(revision, encoded)| (revision, encoded.to_vec()))
        .collect();
    assert!(records.is_sorted_by(|previous, next| previous.0 < next.0));
    assert_eq!(
        records.last().map(|(revision, _)| *revision),
        Some(last_revision)
    );
    Ok(records)
}

fn check_search(block: &Block, records: &Records, dictionaries: &Dictionaries) {
    for (revision, encoded) in records {
        let expected = RecordView::decode(encoded).map(|record| record.to_key_value(*revision));
        assert_eq!(block.read_value(*revision, dictionaries), expected);
        assert_eq!(
            block.read_values(&[*revision], dictionaries),
            expected.map(Vec::from_iter)
        );

        // A search for an adjacent revision that has no record must find nothing.
        let neighbour = Revision {
            sub: revision.sub ^ 1,
            ..*revision
        };
        if records.iter().all(|(revision, _)| *revision != neighbour) {
            assert_eq!(block.read_value(neighbour, dictionaries), Ok(None));
        }
    }
}

/// Checks in both formats that removing records from a draft leaves exactly the other records, and
/// that blocks built from all the records contain exactly those.
fn check_rewriting(block: &Block, records: &Records, dictionaries: &Arc<Dictionaries>) {
    let read_back = |drafts: &[BlockDraft]| -> Records {
        let pairs = drafts
            .iter()
            .filter(|draft| !draft.is_empty())
            .map(BlockDraft::encode);
        let scans =
            pairs.map(|(key, value)| verify_and_scan(&Block::decode(&key, &value)?, dictionaries));
        scans
            .flat_map(|records| records.expect("what was written can be read"))
            .collect()
    };

    // Every other record is dropped.
    let dropped: Vec<_> = records
        .iter()
        .step_by(2)
        .map(|(revision, _)| *revision)
        .collect();
    let kept: Records = records.iter().skip(1).step_by(2).cloned().collect();
    for is_current_format in [false, true] {
        let mut builder = BlockBuilder::new(
            StoreFormat::new(is_current_format),
            dictionaries.clone(),
            SAMPLE_BYTES,
        );
        let mut draft = block.to_draft(builder.layout()).expect("it was verified");
        assert_eq!(
            draft.remove(&dropped, &mut builder.compressor),
            Ok(dropped.len())
        );
        assert_eq!(read_back(&[draft]), kept);

        let full_blocks = records
            .iter()
            .filter_map(|(revision, encoded)| builder.push_encoded(*revision, encoded));
        let mut drafts: Vec<_> = full_blocks.collect();
        drafts.extend(builder.finish());
        assert_eq!(&read_back(&drafts), records);
    }
}
