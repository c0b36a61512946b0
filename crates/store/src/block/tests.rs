//! Tests the encoding of blocks, which store neighbouring records (puts and deletions) under one
//! key. In the current format, a block consists of separately compressed frames.
//!
//! A `BlockDraft` is a block that can still be changed.

use std::sync::Arc;

use kv_core::Record;
use proptest::prelude::*;

use super::*;
use crate::current::StoreFormat;

// Values for `is_current_format`.
const FORMAT_3: bool = false;
const CURRENT_FORMAT: bool = true;

fn put_record(main: i64, sub: i64, value: Vec<u8>) -> (Revision, Record) {
    let kv = KeyValue {
        key: Bytes::from(format!("key-{main}-{sub}")),
        value: value.into(),
        create_revision: main,
        mod_revision: main,
        version: 1,
        lease: 0,
    };
    (Revision { main, sub }, Record::Put(kv))
}

fn new_builder(is_current_format: bool) -> BlockBuilder {
    let dictionaries = Arc::default();
    // The sample is never complete, so no compression dictionary is trained.
    let training_sample_bytes = usize::MAX;
    BlockBuilder::new(
        StoreFormat::new(is_current_format),
        dictionaries,
        training_sample_bytes,
    )
}

fn encode_and_decode(draft: &BlockDraft) -> Block {
    let (key, value) = draft.encode();
    Block::decode(&key, &value).unwrap()
}

fn build_blocks(builder: &mut BlockBuilder, records: &[(Revision, Record)]) -> Vec<Block> {
    let mut drafts: Vec<_> = records
        .iter()
        .filter_map(|(revision, record)| builder.push(*revision, record))
        .collect();
    drafts.extend(builder.finish());

    assert_eq!(
        builder.finish().count(),
        0,
        "a builder is empty after its last block"
    );
    drafts.iter().map(encode_and_decode).collect()
}

fn read_records(blocks: &[Block]) -> Vec<(Revision, Record)> {
    let dictionaries = Dictionaries::default();
    let mut last_revision = Revision::default();
    let mut records = Vec::new();
    for block in blocks {
        for entry in block
            .verify(&mut last_revision, &dictionaries)
            .unwrap()
            .records()
        {
            let (revision, encoded) = entry.unwrap();
            records.push((
                revision,
                RecordView::decode(encoded).unwrap().to_record(revision),
            ));
        }
    }
    records
}

fn record_counts(blocks: &[Block]) -> Vec<usize> {
    blocks
        .chunks(1)
        .map(|block| read_records(block).len())
        .collect()
}

/// Bytes that do not shrink.
fn noise(length: usize) -> Vec<u8> {
    let mut state = length as u64 | 1;
    let next_byte = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    std::iter::repeat_with(next_byte).take(length).collect()
}

#[test]
fn large_values_are_stored_alike_whether_or_not_they_are_copied_first() {
    // Enough values that do not shrink for the compressor to skip some, between other kinds.
    let records: Vec<_> = (2..100)
        .map(|main| {
            let value = match main % 16 {
                0 => vec![7; 70_000],
                1 | 2 => noise(100),
                3 => noise(5_000),
                _ => noise(40_000 + main as usize),
            };
            put_record(main, 0, value)
        })
        .collect();

    for is_current_format in [FORMAT_3, CURRENT_FORMAT] {
        let [mut sharing, mut copying] = [is_current_format; 2].map(new_builder);
        for (revision, record) in &records {
            let mut encoded = Vec::new();
            crate::record::encode(*revision, record, &mut encoded);
            assert_eq!(
                sharing.push(*revision, record).map(|draft| draft.encode()),
                (copying.push_encoded(*revision, &encoded)).map(|draft| draft.encode()),
            );
        }

        let blocks = build_blocks(&mut new_builder(is_current_format), &records);
        assert_eq!(read_records(&blocks), records);
    }
}

fn arbitrary_history() -> impl Strategy<Value = Vec<(Revision, Record)>> {
    let value = prop_oneof![
        prop::collection::vec(any::<u8>(), 0..300),
        (0..9_000_usize, any::<u8>()).prop_map(|(length, byte)| vec![byte; length]),
    ];

    prop::collection::vec((0..3_i64, value), 1..60).prop_map(|writes| {
        let mut main = 2;
        let mut sub = 0;
        let mut records = Vec::new();
        for (main_increment, value) in writes {
            if main_increment == 0 {
                sub += 1;
            } else {
                main += main_increment;
                sub = 0;
            }
            records.push(put_record(main, sub, value));
        }
        records
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn records_are_found_until_they_are_removed(
        records in arbitrary_history(),
        is_dropped in prop::collection::vec(any::<bool>(), 60),
        was_current_format: bool,
        is_upgraded: bool,
    ) {
        let written_blocks = build_blocks(&mut new_builder(was_current_format), &records);
        prop_assert_eq!(&read_records(&written_blocks), &records);

        let mut dropped = Vec::new();
        let mut kept = Vec::new();
        for ((revision, record), is_dropped) in records.iter().zip(&is_dropped) {
            if *is_dropped {
                dropped.push(*revision);
            } else {
                kept.push((*revision, record.clone()));
            }
        }

        // The store's format may have been upgraded since the blocks were written.
        let mut builder = new_builder(was_current_format || is_upgraded);
        let mut still_to_drop = &dropped[..];
        let mut blocks_after_removal = Vec::new();
        for block in written_blocks {
            let mut draft = block.to_draft(builder.layout()).unwrap();
            let removed_count = draft.remove(still_to_drop, &mut builder.compressor).unwrap();
            still_to_drop = &still_to_drop[removed_count..];
            if !draft.is_empty() {
                blocks_after_removal.push(encode_and_decode(&draft));
            }
        }

        prop_assert!(still_to_drop.is_empty());
        prop_assert_eq!(read_records(&blocks_after_removal), kept);
        for ((revision, record), is_dropped) in records.iter().zip(is_dropped) {
            let block = blocks_after_removal
                .iter()
                .rfind(|block| block.first_revision() <= *revision);
            let actual = block
                .and_then(|block| block.read_value(*revision, &Dictionaries::default()).unwrap());
            prop_assert_eq!(actual.map(Record::Put), (!is_dropped).then(|| record.clone()));
        }
    }
}

#[test]
fn records_share_blocks_up_to_the_size_limits() {
    let mut records: Vec<_> = (2..30)
        .map(|main| put_record(main, 0, vec![b'v'; 200]))
        .collect();
    records.extend(
        [10_000, 10, 10]
            .into_iter()
            .zip(0..)
            .map(|(bytes, sub)| put_record(30, sub, vec![b'v'; bytes])),
    );

    // In format 3, a block is one frame of at most 4 KiB, or one larger record.
    assert_eq!(
        record_counts(&build_blocks(&mut new_builder(FORMAT_3), &records)),
        [18, 10, 1, 2]
    );
    assert_eq!(
        record_counts(&build_blocks(&mut new_builder(CURRENT_FORMAT), &records)),
        [31]
    );

    // Three of these fit into the 64 KiB that a block may have before compression.
    let large: Vec<_> = (2..9)
        .map(|main| put_record(main, 0, vec![0; 20_000]))
        .collect();
    assert_eq!(
        record_counts(&build_blocks(&mut new_builder(CURRENT_FORMAT), &large)),
        [3, 3, 1],
        "however well they compress"
    );
}

/// Existing stores contain these bytes.
#[test]
fn block_encoding_is_stable() {
    // The relative revision (0, 1), the length 13, and the encoded record.
    let entry = b"\0\x01\x0d\x01\x07key-2-1\x02\x01\0v";
    let payload = |is_current_format| {
        build_blocks(
            &mut new_builder(is_current_format),
            &[put_record(2, 1, b"v".into())],
        )
        .remove(0)
        .payload
    };

    assert_eq!(payload(FORMAT_3), entry[..]);
    // The frame's header: its revision, the flag for a single record, and both lengths.
    assert_eq!(
        payload(CURRENT_FORMAT),
        [b"\0\x01\x01\x10\x10", &entry[..]].concat()
    );
}

#[test]
fn truncated_block_is_rejected() {
    for is_current_format in [false, true] {
        let mut block = build_blocks(
            &mut new_builder(is_current_format),
            &[put_record(2, 0, vec![b'v'; 100])],
        )
        .remove(0);
        block.payload.truncate(block.payload.len() - 1);

        assert!(
            block
                .read_value(Revision { main: 2, sub: 0 }, &Dictionaries::default())
                .is_err()
        );
    }
}

#[test]
fn frame_with_wrong_order_or_size_is_rejected() {
    // Verifies a block whose frame announces `plain_bytes`, and has records at these sub-revisions.
    let is_intact = |plain_bytes, subs: [u8; 2]| {
        let block = Block {
            first_revision: Revision { main: 2, sub: 0 },
            layout: Layout::Frames,
            // The header of an uncompressed frame: main, sub, coding, plain length, stored length.
            // Then two empty records, each as main, sub, length.
            payload: vec![0, 0, 0, plain_bytes, 6, 0, subs[0], 0, 0, subs[1], 0].into(),
        };
        block
            .verify(&mut Revision::default(), &Dictionaries::default())
            .is_ok()
    };

    assert!(is_intact(6, [0, 1]));
    assert!(!is_intact(6, [1, 0]));
    assert!(!is_intact(6, [1, 1]));
    assert!(!is_intact(7, [0, 1]));
}
