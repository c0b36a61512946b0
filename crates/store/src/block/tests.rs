use std::sync::Arc;

use kv_core::Record;
use proptest::prelude::*;

use super::*;
use crate::current::Format;

fn put(main: i64, sub: i64, value: Vec<u8>) -> (Revision, Record) {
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

fn builder(is_current: bool) -> Builder {
    Builder::new(Format::new(is_current), Arc::default(), usize::MAX)
}

fn read(draft: &Draft) -> Block {
    let (key, value) = draft.seal();
    Block::decode(&key, &value).unwrap()
}

fn blocks(builder: &mut Builder, records: &[(Revision, Record)]) -> Vec<Block> {
    let mut drafts: Vec<_> = records
        .iter()
        .filter_map(|(at, record)| builder.push(*at, record))
        .collect();
    drafts.extend(builder.finish());
    assert_eq!(
        builder.finish().count(),
        0,
        "a builder is empty after its last block"
    );
    drafts.iter().map(read).collect()
}

fn records_of(blocks: &[Block]) -> Vec<(Revision, Record)> {
    let dictionaries = Dictionaries::default();
    let mut last = Revision::default();
    let mut records = Vec::new();
    for block in blocks {
        for entry in block.verify(&mut last, &dictionaries).unwrap().records() {
            let (at, encoded) = entry.unwrap();
            records.push((at, RecordView::decode(encoded).unwrap().to_record(at)));
        }
    }
    records
}

fn counts(blocks: &[Block]) -> Vec<usize> {
    blocks
        .chunks(1)
        .map(|block| records_of(block).len())
        .collect()
}

fn history() -> impl Strategy<Value = Vec<(Revision, Record)>> {
    let value = prop_oneof![
        prop::collection::vec(any::<u8>(), 0..300),
        (0..9_000_usize, any::<u8>()).prop_map(|(length, byte)| vec![byte; length]),
    ];
    prop::collection::vec((0..3_i64, value), 1..60).prop_map(|writes| {
        let mut main = 2;
        let mut sub = 0;
        let record = |(step, value)| {
            (main, sub) = if step == 0 {
                (main, sub + 1)
            } else {
                (main + step, 0)
            };
            put(main, sub, value)
        };
        writes.into_iter().map(record).collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn records_are_found_until_they_are_removed(
        records in history(),
        is_dropped in prop::collection::vec(any::<bool>(), 60),
        was_current: bool,
        is_upgraded: bool,
    ) {
        let written = blocks(&mut builder(was_current), &records);
        prop_assert_eq!(&records_of(&written), &records);
        let part = |wanted| records.iter().zip(&is_dropped).filter(move |(_, is)| **is == wanted).map(|(record, _)| record);
        let dropped: Vec<_> = part(true).map(|(at, _)| *at).collect();
        let mut builder = builder(was_current || is_upgraded);
        let mut rest = &dropped[..];
        let mut left = Vec::new();
        for block in written {
            let mut draft = block.to_draft(builder.layout()).unwrap();
            rest = &rest[draft.remove(rest, &mut builder.compressor).unwrap()..];
            left.extend((!draft.is_empty()).then(|| read(&draft)));
        }
        prop_assert!(rest.is_empty());
        prop_assert_eq!(records_of(&left), part(false).cloned().collect::<Vec<_>>());
        for ((at, record), is_dropped) in records.iter().zip(is_dropped) {
            let block = left.iter().rfind(|block| block.first() <= *at);
            let found = block.and_then(|block| block.value(*at, &Dictionaries::default()).unwrap());
            prop_assert_eq!(found.map(Record::Put), (!is_dropped).then(|| record.clone()));
        }
    }
}

#[test]
fn records_share_blocks_up_to_the_bounds() {
    let mut records: Vec<_> = (2..30).map(|main| put(main, 0, vec![b'v'; 200])).collect();
    records.extend(
        [10_000, 10, 10]
            .into_iter()
            .zip(0..)
            .map(|(bytes, sub)| put(30, sub, vec![b'v'; bytes])),
    );
    assert_eq!(
        counts(&blocks(&mut builder(false), &records)),
        [18, 10, 1, 2]
    );
    assert_eq!(counts(&blocks(&mut builder(true), &records)), [31]);
    let large: Vec<_> = (2..9).map(|main| put(main, 0, vec![0; 20_000])).collect();
    assert_eq!(
        counts(&blocks(&mut builder(true), &large)),
        [3, 3, 1],
        "however well they compress"
    );
}

/// Existing stores contain these bytes.
#[test]
fn the_bytes_of_a_block_stay_what_they_are() {
    let entry = b"\0\x01\x0d\x01\x07key-2-1\x02\x01\0v";
    let payload = |is_current| {
        blocks(&mut builder(is_current), &[put(2, 1, b"v".into())])
            .remove(0)
            .payload
    };
    assert_eq!(payload(false), entry[..]);
    assert_eq!(payload(true), [b"\0\x01\x01\x10\x10", &entry[..]].concat());
}

#[test]
fn a_cut_block_is_damage() {
    for is_current in [false, true] {
        let mut block = blocks(&mut builder(is_current), &[put(2, 0, vec![b'v'; 100])]).remove(0);
        block.payload.truncate(block.payload.len() - 1);
        assert!(
            block
                .value(Revision { main: 2, sub: 0 }, &Dictionaries::default())
                .is_err()
        );
    }
}

#[test]
fn a_frame_with_a_wrong_order_or_size_is_damage() {
    let is_intact = |plain_bytes, subs: [u8; 2]| {
        let block = Block {
            first: Revision { main: 2, sub: 0 },
            layout: Layout::Frames,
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
