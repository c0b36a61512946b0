//! Checks the readers of blocks, for a fuzz target and a property test.

use std::sync::Arc;

use bytes::Bytes;
use kv_core::{KeyValue, Record, Revision};

use super::{Block, Builder, Draft};
use crate::{
    codec::{self, Damage, Key, Layout},
    compression::Dictionaries,
    current::Format,
    record::RecordView,
};

/// The key of every block.
const FIRST: Revision = Revision { main: 2, sub: 0 };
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
    let key = Key::Block(FIRST).to_bytes();
    let payload = input.get(codec::ENVELOPE_BYTES..).unwrap_or_default();
    let sealed =
        [Layout::Plain, Layout::Frames].map(|layout| codec::seal_as(layout, &key, payload));
    let unchanged = Bytes::copy_from_slice(input);
    assert_eq!(
        Block::decode(&key, &unchanged).is_ok(),
        sealed.contains(&unchanged)
    );
    let dictionaries = dictionaries();
    for value in &sealed {
        let block = Block::decode(&key, value).expect("the checksum is correct");
        // After a start from the saved index, blocks are searched that were never verified.
        for main in FIRST.main..FIRST.main + 4 {
            let at = Revision { main, sub: 0 };
            if let Ok(Some(kv)) = block.value(at, &dictionaries) {
                assert_eq!(kv.mod_revision, main);
            }
        }
        if let Ok(records) = scan(&block, &dictionaries) {
            check_search(&block, &records, &dictionaries);
            check_rewriting(&block, &records, &dictionaries);
        }
    }
}

/// A block of format 3, and blocks with frames that are plain, compressed, and compressed with a
/// dictionary.
pub fn block_seeds() -> Vec<Vec<u8>> {
    let seed = |is_current, dictionaries, value: &[u8]| {
        let mut builder = Builder::new(Format::new(is_current), dictionaries, usize::MAX);
        let put = |main, value: &[u8]| {
            Record::Put(KeyValue {
                key: "k".into(),
                value: Bytes::copy_from_slice(value),
                create_revision: FIRST.main,
                mod_revision: main,
                version: main - 1,
                lease: 7,
            })
        };
        let delete = Record::Delete { key: "d".into() };
        for (main, sub, record) in [
            (2, 0, put(2, b"1")),
            (2, 1, delete),
            (3, 0, put(3, value)),
            (5, 0, put(5, b"")),
        ] {
            assert!(builder.push(Revision { main, sub }, &record).is_none());
        }
        builder
            .finish()
            .next()
            .expect("there are records")
            .seal()
            .1
            .to_vec()
    };
    vec![
        seed(false, Arc::default(), b"value"),
        seed(true, Arc::default(), b"value"),
        seed(true, Arc::default(), &[b'v'; 5_000]),
        seed(true, dictionaries(), DICTIONARY),
    ]
}

fn dictionaries() -> Arc<Dictionaries> {
    let dictionaries = Dictionaries::default();
    dictionaries
        .add(Bytes::from_static(DICTIONARY))
        .expect("a valid dictionary");
    Arc::new(dictionaries)
}

fn scan(block: &Block, dictionaries: &Dictionaries) -> Result<Records, Damage> {
    let mut last = Revision::default();
    let unpacked = block.verify(&mut last, dictionaries)?;
    assert_eq!(unpacked.bytes(), block.plain_bytes());
    let records = unpacked
        .records()
        .map(|entry| entry.expect("it was verified"));
    let records: Records = records
        .map(|(at, encoded)| (at, encoded.to_vec()))
        .collect();
    assert!(records.is_sorted_by(|one, next| one.0 < next.0));
    assert_eq!(records.last().map(|(at, _)| *at), Some(last));
    Ok(records)
}

fn check_search(block: &Block, records: &Records, dictionaries: &Dictionaries) {
    for (at, encoded) in records {
        let expected = RecordView::decode(encoded).map(|record| record.to_key_value(*at));
        assert_eq!(block.value(*at, dictionaries), expected);
        assert_eq!(
            block.values(&[*at], dictionaries),
            expected.map(Vec::from_iter)
        );
        let neighbour = Revision {
            sub: at.sub ^ 1,
            ..*at
        };
        if records.iter().all(|(at, _)| *at != neighbour) {
            assert_eq!(block.value(neighbour, dictionaries), Ok(None));
        }
    }
}

/// In either format, a sweep removes just what it is told to, and new blocks have just what they
/// were given.
fn check_rewriting(block: &Block, records: &Records, dictionaries: &Arc<Dictionaries>) {
    let read = |drafts: &[Draft]| -> Records {
        let pairs = drafts
            .iter()
            .filter(|draft| !draft.is_empty())
            .map(Draft::seal);
        let scans = pairs.map(|(key, value)| scan(&Block::decode(&key, &value)?, dictionaries));
        scans
            .flat_map(|records| records.expect("what was written can be read"))
            .collect()
    };
    let dropped: Vec<_> = records.iter().step_by(2).map(|(at, _)| *at).collect();
    let kept: Records = records.iter().skip(1).step_by(2).cloned().collect();
    for is_current in [false, true] {
        let mut builder = Builder::new(Format::new(is_current), dictionaries.clone(), usize::MAX);
        let mut draft = block.to_draft(builder.layout()).expect("it was verified");
        assert_eq!(
            draft.remove(&dropped, &mut builder.compressor),
            Ok(dropped.len())
        );
        assert_eq!(read(&[draft]), kept);

        let full = records
            .iter()
            .filter_map(|(at, encoded)| builder.push_encoded(*at, encoded));
        let mut drafts: Vec<_> = full.collect();
        drafts.extend(builder.finish());
        assert_eq!(&read(&drafts), records);
    }
}
