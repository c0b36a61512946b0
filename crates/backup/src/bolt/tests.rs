//! Tests of the writer and the reader of bbolt files, the format of etcd's snapshots.

use std::collections::BTreeMap;

use proptest::{prelude::*, test_runner::RngSeed};

use super::{
    invariants::{self, Pairs},
    *,
};

/// etcd uses revisions of this length as keys.
const REVISION_KEY_BYTES: usize = 17;

fn write_database(buckets: &BTreeMap<String, Pairs>) -> Vec<u8> {
    // An outline is a bucket's leaves without their contents, which is enough to lay out the file.
    let mut outlines = Vec::new();
    for (name, pairs) in buckets {
        let mut outline = BucketOutline::default();
        for (key, value) in pairs {
            outline.add(key, value.len());
        }
        outlines.push((name.as_str(), outline));
    }
    let (layout, writers) = FileLayout::new(outlines);

    let mut file = layout.header_pages();
    for (mut bucket, pairs) in writers.into_iter().zip(buckets.values()) {
        for (key, value) in pairs {
            file.extend(bucket.add(key, value).unwrap_or_default());
        }
        file.extend(bucket.finish());
    }

    assert_eq!(file.len() as u64, layout.size_bytes());
    file
}

fn read_database(file: &[u8]) -> Result<BTreeMap<String, Pairs>, crate::error::BackupError> {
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

/// One or two buckets with random entries. A few values are longer than a page.
fn arbitrary_buckets() -> impl Strategy<Value = BTreeMap<String, Pairs>> {
    let bytes = |max| prop::collection::vec(any::<u8>(), 0..max);
    let value = prop_oneof![19 => bytes(300), 1 => bytes(9000)];
    let pairs =
        prop::collection::btree_map(prop::collection::vec(any::<u8>(), 1..200), value, 0..80);
    prop::collection::btree_map("[a-z]{1,9}", pairs, 1..3)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn buckets_round_trip(buckets in arbitrary_buckets()) {
        prop_assert_eq!(read_database(&write_database(&buckets)).unwrap(), buckets);
    }

    /// The trailing hash of a backup detects damage. A database without one must at least not harm
    /// its reader.
    #[test]
    fn damage_never_panics(
        buckets in arbitrary_buckets(),
        offset in any::<prop::sample::Index>(),
        byte: u8,
        truncated_length in any::<prop::sample::Index>()
    ) {
        let mut file = write_database(&buckets);
        let offset = offset.index(file.len());
        file[offset] = byte;
        let _ = read_database(&file);

        file.truncate(truncated_length.index(file.len()));
        let _ = read_database(&file);
    }
}

/// Random damage rarely hits the page headers and elements, so this test targets them.
#[test]
fn damage_to_the_beginning_of_any_page_never_panics() {
    let mut buckets = bucket_with_leaves(3, REVISION_KEY_BYTES);
    buckets.insert(
        "meta".to_owned(),
        pairs_with_lengths(vec![(REVISION_KEY_BYTES, 8); 2]),
    );
    let mut file = write_database(&buckets);

    for offset in (0..file.len()).filter(|offset| offset % write::PAGE_BYTES < 128) {
        let original = file[offset];
        for byte in [0, 1, 2, 0x80, 0xff] {
            file[offset] = byte;
            let _ = read_database(&file);
        }
        file[offset] = original;
    }

    assert_eq!(read_database(&file).unwrap(), buckets);
}

#[test]
fn page_that_points_to_itself_is_rejected() {
    let pairs: Pairs = (0..2000_u32)
        .map(|key| (key.to_be_bytes().to_vec(), vec![0; 40]))
        .collect();
    let mut file = write_database(&[("key".to_owned(), pairs)].into());

    // The root branch is the last page. Make its first element refer to the root itself.
    let root_offset = file.len() - write::PAGE_BYTES;
    let root_id = file[root_offset..root_offset + PAGE_ID_BYTES].to_vec();
    let element_end = root_offset + PAGE_HEADER_BYTES + ELEMENT_BYTES;
    file[element_end - PAGE_ID_BYTES..element_end].copy_from_slice(&root_id);

    assert!(read_database(&file).is_err());
}

/// Entries with these lengths of key and value. The keys ascend, and need at least two bytes.
fn pairs_with_lengths(lengths: impl IntoIterator<Item = (usize, usize)>) -> Pairs {
    let mut pairs = Pairs::new();
    for ((key_bytes, value_bytes), number) in lengths.into_iter().zip(0_u16..) {
        let key = [&number.to_be_bytes()[..], &vec![b'k'; key_bytes - 2]].concat();
        pairs.insert(key, vec![number as u8; value_bytes]);
    }
    pairs
}

/// Buckets with runs of entries of equal lengths. Long keys make trees deep with few entries.
fn arbitrary_entry_lengths() -> impl Strategy<Value = Vec<Vec<(usize, usize)>>> {
    // Key lengths near that of a revision, and lengths at which 3, 2 or 1 keys fill a branch.
    // The last one is bbolt's limit.
    let key_bytes = prop_oneof![
        8 => 17..=18_usize,
        8 => 2..1400_usize,
        2 => 1343..=1345_usize,
        2 => 2023..=2025_usize,
        2 => 4063..=4065_usize,
        1 => Just(32_768_usize),
    ];

    let size_class = 0..4_usize;
    let extra_bytes = 0..3_usize;
    let random_bytes = 0..5000_usize;
    let count = 1..140_usize;
    let run = (key_bytes, size_class, extra_bytes, random_bytes, count);
    let run = run.prop_map(
        |(key_bytes, size_class, extra_bytes, random_bytes, count)| {
            let value_bytes = match size_class {
                0 => random_bytes % 200,
                1 => random_bytes,
                // The entry fills one or two pages exactly, or is a byte shorter or longer.
                _ => {
                    let pages = size_class - 1;
                    let overhead_bytes = PAGE_HEADER_BYTES + ELEMENT_BYTES + key_bytes;
                    (pages * write::PAGE_BYTES + extra_bytes).saturating_sub(overhead_bytes + 1)
                }
            };
            // Runs of long keys are shortened to keep the database small.
            vec![(key_bytes, value_bytes); count.min(200_000 / key_bytes)]
        },
    );

    let bucket = prop::collection::vec(run, 0..4).prop_map(|runs| runs.concat());
    prop::collection::vec(bucket, 1..4)
}

/// Every run tries the same cases, unless `PROPTEST_RNG_SEED` chooses others.
fn seeded_config() -> ProptestConfig {
    let mut config = ProptestConfig::default();
    if config.rng_seed == RngSeed::Random {
        config.rng_seed = RngSeed::Fixed(1);
    }
    config
}

proptest! {
    #![proptest_config(seeded_config())]

    #[test]
    fn every_database_keeps_the_invariants_of_bbolt(entry_lengths in arbitrary_entry_lengths()) {
        let named = entry_lengths.into_iter().zip('a'..);
        let buckets = named.map(|(lengths, name)| (name.to_string(), pairs_with_lengths(lengths))).collect();
        let actual = invariants::check(&write_database(&buckets)).map_err(TestCaseError::fail)?;
        prop_assert!(actual == buckets, "the contents differ");
    }
}

/// A bucket with this many leaves: each value is so large that it gets a leaf to itself.
fn bucket_with_leaves(count: usize, key_bytes: usize) -> BTreeMap<String, Pairs> {
    [(
        "key".to_owned(),
        pairs_with_lengths(vec![(key_bytes, 4000); count]),
    )]
    .into()
}

#[test]
fn every_number_of_leaves_keeps_the_invariants_of_bbolt() {
    // A branch holds 123 keys of 17 bytes, the length of a revision, so these counts are around one
    // and two full branches. It holds three keys of 1024 bytes, the longest name of a user, so 82
    // such leaves make four levels of branches.
    let revisions = (122..=125)
        .chain(246..=248)
        .map(|count| (count, REVISION_KEY_BYTES));
    for (count, key_bytes) in revisions.chain((0..=83).map(|count| (count, 1024))) {
        let buckets = bucket_with_leaves(count, key_bytes);
        let is_same = invariants::check(&write_database(&buckets)).map(|actual| actual == buckets);
        assert_eq!(
            is_same,
            Ok(true),
            "{count} leaves, keys of {key_bytes} bytes"
        );
    }
}

#[test]
fn leaves_of_several_pages_keep_the_invariants_of_bbolt() {
    // Enough values of 2 to 5 kB that the writer begins to make larger leaves.
    let lengths = (0..4 * write::LEAVES_PER_DOUBLING)
        .map(|number| (REVISION_KEY_BYTES, 2000 + number * 7 % 3000));
    let buckets = [("key".to_owned(), pairs_with_lengths(lengths))].into();
    let file = write_database(&buckets);
    assert_eq!(
        invariants::check(&file).map(|actual| actual == buckets),
        Ok(true)
    );
    assert!(read_database(&file).unwrap() == buckets);
}

#[test]
fn a_large_database_is_little_larger_than_its_entries() {
    // A Kubernetes pod takes about 2800 bytes.
    const PODS: u64 = 2_000_000;
    let mut outline = BucketOutline::default();
    for _ in 0..PODS {
        outline.add(&[0; REVISION_KEY_BYTES], 2800);
    }

    let (layout, _) = FileLayout::new(vec![("key", outline)]);
    assert!(
        (PODS * 2800..PODS * 2900).contains(&layout.size_bytes()),
        "{layout:?}"
    );
}

#[test]
fn invariant_checker_detects_each_kind_of_corruption() {
    // Pages 0 and 1 are meta pages, and 2 is the freelist. Pages 4 to 9 are leaves of two pages
    // each, and 10 is their branch.
    let file = write_database(&bucket_with_leaves(3, 100));
    let page = |id: usize| id * write::PAGE_BYTES;
    let element = |id: usize, index: usize| page(id) + PAGE_HEADER_BYTES + index * ELEMENT_BYTES;
    // The offsets of fields in a page header, a meta page and a leaf element.
    let (kind, count, overflow) = (8, 10, 12);
    let (version, transaction) = (20, 64);
    let (key_position, key_length) = (4, 8);
    // The offset to overwrite, the new byte, and part of the expected error.
    let corruptions = [
        (page(1) + version, 9, "magic or version"),
        (page(0) + transaction, 9, "checksum"),
        (page(2) + kind, LEAF as u8, "no freelist"),
        (page(2) + count, 1, "page 0 has two uses"),
        (page(4), 5, "another number"),
        (page(4) + kind, META as u8, "neither a leaf nor a branch"),
        (page(4) + count, 0, "empty leaf"),
        (page(4) + overflow, 0, "beyond its page"),
        (page(4) + overflow, 2, "page 6 has two uses"),
        (page(10) + overflow, 1, "page 11 is beyond"),
        (page(10) + count, 1, "fewer than two children"),
        (page(10) + count, 2, "neither used nor free"),
        (element(4, 0), 2, "unknown flags"),
        (element(4, 0) + key_position, 0, "overlap"),
        (element(4, 0) + key_length, 0, "a key of 0 bytes"),
        // The branch has three elements, so its first key begins where a fourth would be.
        // These cases change the last and the first of that key's 100 bytes.
        (element(10, 3) + 99, b'a', "not the first key"),
        (element(10, 3), 9, "out of order"),
    ];

    for (offset, byte, expected) in corruptions {
        let mut corrupt = file.clone();
        corrupt[offset] = byte;
        let actual = invariants::check(&corrupt).err().unwrap_or_default();
        assert!(actual.contains(expected), "{expected}: {actual}");
    }
}
