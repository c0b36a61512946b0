//! Tests of the writer and the reader.

use std::collections::BTreeMap;

use proptest::{prelude::*, test_runner::RngSeed};

use super::{
    invariants::{Pairs, check},
    *,
};

fn write(buckets: &BTreeMap<String, Pairs>) -> Vec<u8> {
    let outline = |pairs: &Pairs| {
        let mut outline = Outline::default();
        pairs
            .iter()
            .for_each(|(key, value)| outline.add(key, value.len()));
        outline
    };
    let outlines = buckets
        .iter()
        .map(|(name, pairs)| (name.as_str(), outline(pairs)));
    let (layout, placed) = Layout::new(outlines.collect());
    let mut file = layout.head();
    for (bucket, pairs) in placed.into_iter().zip(buckets.values()) {
        let mut bucket = bucket;
        for (key, value) in pairs {
            file.extend(bucket.add(key, value).unwrap_or_default());
        }
        file.extend(bucket.finish());
    }
    assert_eq!(file.len() as u64, layout.bytes());
    file
}

fn read(file: &[u8]) -> Result<BTreeMap<String, Pairs>, crate::error::BackupError> {
    let reader = Reader::open(file)?;
    let mut buckets = BTreeMap::new();
    for bucket in reader.buckets() {
        let bucket = bucket?;
        let pairs = reader.entries(&bucket)?.map(|entry| {
            let entry = entry?;
            Ok((entry.key.to_vec(), entry.value.to_vec()))
        });
        // Damage can hit a name, too.
        let name = String::from_utf8_lossy(&bucket.key).into_owned();
        buckets.insert(
            name,
            pairs.collect::<Result<Pairs, crate::error::BackupError>>()?,
        );
    }
    Ok(buckets)
}

fn buckets() -> impl Strategy<Value = BTreeMap<String, Pairs>> {
    let bytes = |max| prop::collection::vec(any::<u8>(), 0..max);
    let value = prop_oneof![19 => bytes(300), 1 => bytes(9000)];
    let pairs =
        prop::collection::btree_map(prop::collection::vec(any::<u8>(), 1..200), value, 0..80);
    prop::collection::btree_map("[a-z]{1,9}", pairs, 1..3)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn buckets_come_back(buckets in buckets()) {
        prop_assert_eq!(read(&write(&buckets)).unwrap(), buckets);
    }

    /// The trailing hash of a backup detects damage. A database without one must at least not harm
    /// its reader.
    #[test]
    fn damage_never_panics(buckets in buckets(), at in any::<prop::sample::Index>(), byte: u8, cut in any::<prop::sample::Index>()) {
        let mut file = write(&buckets);
        let at = at.index(file.len());
        file[at] = byte;
        let _ = read(&file);
        file.truncate(cut.index(file.len()));
        let _ = read(&file);
    }
}

/// Random damage rarely hits the few bytes that describe the others.
#[test]
fn damage_to_the_beginning_of_any_page_never_panics() {
    let mut buckets = leaves(3, 17);
    buckets.insert("meta".to_owned(), pairs_of(vec![(17, 8); 2]));
    let mut file = write(&buckets);
    for at in (0..file.len()).filter(|at| at % write::PAGE_BYTES < 128) {
        let intact = file[at];
        for byte in [0, 1, 2, 0x80, 0xff] {
            file[at] = byte;
            let _ = read(&file);
        }
        file[at] = intact;
    }
    assert_eq!(read(&file).unwrap(), buckets);
}

#[test]
fn a_page_that_leads_to_itself_is_damage() {
    let pairs: Pairs = (0..2000_u32)
        .map(|key| (key.to_be_bytes().to_vec(), vec![0; 40]))
        .collect();
    let mut file = write(&[("key".to_owned(), pairs)].into());
    let root = file.len() - write::PAGE_BYTES;
    let own = file[root..root + 8].to_vec();
    // The page of the first element.
    file[root + HEAD_BYTES + 8..root + HEAD_BYTES + 16].copy_from_slice(&own);
    assert!(read(&file).is_err());
}

/// Entries of these lengths, with ascending keys of at least two bytes.
fn pairs_of(lengths: impl IntoIterator<Item = (usize, usize)>) -> Pairs {
    let pair = |((key_bytes, value_bytes), number): ((usize, usize), u16)| {
        let key = [&number.to_be_bytes()[..], &vec![b'k'; key_bytes - 2]].concat();
        (key, vec![number as u8; value_bytes])
    };
    lengths.into_iter().zip(0..).map(pair).collect()
}

/// Buckets with runs of entries of equal lengths. Long keys make trees deep with few entries.
fn shapes() -> impl Strategy<Value = Vec<Vec<(usize, usize)>>> {
    // Key lengths near that of a revision, and lengths at which three, two and one fill a branch.
    // The last one is bbolt's limit.
    let key = prop_oneof![
        8 => 17..=18_usize, 8 => 2..1400_usize, 2 => 1343..=1345_usize, 2 => 2023..=2025_usize, 2 => 4063..=4065_usize,
        1 => Just(32_768_usize),
    ];
    let run = (key, 0..4_usize, 0..3_usize, 0..5000_usize, 1..140_usize);
    let run = run.prop_map(|(key, pages, around, any, count)| {
        let value = match pages {
            0 => any % 200,
            1 => any,
            // With its key, it fills one or two pages exactly, or differs from that by a byte.
            _ => ((pages - 1) * write::PAGE_BYTES + around)
                .saturating_sub(HEAD_BYTES + ELEMENT_BYTES + key + 1),
        };
        vec![(key, value); count.min(200_000 / key)]
    });
    let bucket = prop::collection::vec(run, 0..4).prop_map(|runs| runs.concat());
    prop::collection::vec(bucket, 1..4)
}

/// Every run tries the same cases, unless `PROPTEST_RNG_SEED` chooses others.
fn seeded() -> ProptestConfig {
    let mut config = ProptestConfig::default();
    if config.rng_seed == RngSeed::Random {
        config.rng_seed = RngSeed::Fixed(1);
    }
    config
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn every_database_keeps_the_invariants_of_bbolt(shapes in shapes()) {
        let named = shapes.into_iter().zip('a'..);
        let buckets = named.map(|(lengths, name)| (name.to_string(), pairs_of(lengths))).collect();
        let found = check(&write(&buckets)).map_err(TestCaseError::fail)?;
        prop_assert!(found == buckets, "the contents differ");
    }
}

/// A bucket with this many leaves.
fn leaves(count: usize, key_bytes: usize) -> BTreeMap<String, Pairs> {
    [("key".to_owned(), pairs_of(vec![(key_bytes, 4000); count]))].into()
}

#[test]
fn every_number_of_leaves_keeps_the_invariants_of_bbolt() {
    // A branch holds 123 revisions, or three of the longest names of users. 82 of those make four
    // levels of branches.
    let revisions = (122..=125).chain(246..=248).map(|count| (count, 17));
    for (count, key_bytes) in revisions.chain((0..=83).map(|count| (count, 1024))) {
        let buckets = leaves(count, key_bytes);
        let is_same = check(&write(&buckets)).map(|found| found == buckets);
        assert_eq!(
            is_same,
            Ok(true),
            "{count} leaves, keys of {key_bytes} bytes"
        );
    }
}

#[test]
fn leaves_of_several_pages_keep_the_invariants_of_bbolt() {
    let lengths = (0..4 * write::DOUBLED_AFTER).map(|number| (17, 2000 + number * 7 % 3000));
    let buckets = [("key".to_owned(), pairs_of(lengths))].into();
    let file = write(&buckets);
    assert_eq!(check(&file).map(|found| found == buckets), Ok(true));
    assert!(read(&file).unwrap() == buckets);
}

#[test]
fn a_large_database_is_little_larger_than_its_entries() {
    const PODS: u64 = 2_000_000;
    let mut outline = Outline::default();
    (0..PODS).for_each(|_| outline.add(&[0; 17], 2800));
    let (layout, _) = Layout::new(vec![("key", outline)]);
    assert!(
        (PODS * 2800..PODS * 2900).contains(&layout.bytes()),
        "{layout:?}"
    );
}

#[test]
fn the_checker_finds_each_kind_of_mistake() {
    // Pages 4 to 9 are leaves of two pages each, and 10 is their branch.
    let file = write(&leaves(3, 100));
    let page = |id: usize| id * write::PAGE_BYTES;
    let element = |id: usize, at: usize| page(id) + HEAD_BYTES + at * ELEMENT_BYTES;
    let mistakes = [
        (page(1) + 20, 9, "magic or version"),
        (page(0) + 64, 9, "checksum"),
        (page(2) + 8, LEAF as u8, "no freelist"),
        (page(2) + 10, 1, "page 0 has two uses"),
        (page(4), 5, "another number"),
        (page(4) + 8, META as u8, "neither a leaf nor a branch"),
        (page(4) + 10, 0, "empty leaf"),
        (page(4) + 12, 0, "beyond its page"),
        (page(4) + 12, 2, "page 6 has two uses"),
        (page(10) + 12, 1, "page 11 is beyond"),
        (page(10) + 10, 1, "fewer than two children"),
        (page(10) + 10, 2, "neither used nor free"),
        (element(4, 0), 2, "unknown flags"),
        (element(4, 0) + 4, 0, "overlap"),
        (element(4, 0) + 8, 0, "a key of 0 bytes"),
        (element(10, 3) + 99, b'a', "not the first key"),
        (element(10, 3), 9, "out of order"),
    ];
    for (at, byte, expected) in mistakes {
        let mut wrong = file.clone();
        wrong[at] = byte;
        let found = check(&wrong).err().unwrap_or_default();
        assert!(found.contains(expected), "{expected}: {found}");
    }
}
