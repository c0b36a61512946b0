//! Compares the key map with a `BTreeMap`, and checks the shape of its tree.
//!
//! The map is a B-tree in which each node keeps a `Summary`, an aggregate of the values below it.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::page::{ENTRIES_MAX, ENTRIES_MIN};
use super::*;

type Map = KeyMap<usize, OddCount>;

/// The number of odd values.
#[derive(Clone, Debug, Default)]
struct OddCount(usize);

impl Summary<usize> for OddCount {
    type Change = isize;

    fn from_value(value: &usize) -> OddCount {
        OddCount(value % 2)
    }

    fn merge(&mut self, other: &OddCount) {
        self.0 += other.0;
    }

    fn apply_change(&mut self, change: isize, _is_leaf: bool) {
        self.0 = self.0.checked_add_signed(change).unwrap();
    }

    fn refresh_after_visit(&mut self, recomputed: &OddCount) {
        assert_eq!(self.0, recomputed.0);
    }
}

/// Inserts or overwrites a key, and tells the map how that changes the number of odd values.
fn set(map: &mut Map, key: &[u8], value: usize) {
    let odd_count = |value: usize| isize::from(value % 2 == 1);
    if map.get(key).is_none() {
        return map.insert(key, value, odd_count(value));
    }
    map.update(KeyRange::One(key), |_, stored| {
        let old_value = std::mem::replace(stored, value);
        Some(odd_count(value) - odd_count(old_value))
    });
}

fn remove(map: &mut Map, key: &[u8]) {
    // A key must no longer count in the summaries when it is removed, so make its value even.
    set(map, key, 0);
    map.remove(key);
}

fn bulk_load(model: &BTreeMap<Vec<u8>, usize>) -> Map {
    let mut builder = KeyMapBuilder::default();
    model
        .iter()
        .for_each(|(key, value)| builder.push(key, *value));
    builder.into()
}

/// Keys with common prefixes of all lengths, some of which are prefixes of other keys.
fn key() -> impl Strategy<Value = Vec<u8>> {
    let part = prop::sample::select(vec![
        "",
        "a",
        "b",
        "aaaaaaaaaaaaaaaaaaaaaaaa",
        "/",
        "\u{ff}",
    ]);
    prop::collection::vec(part, 0..5).prop_map(|parts| parts.concat().into_bytes())
}

/// A `key` and a `range_end` as in etcd: a zero byte means no upper bound, and an empty end selects
/// a single key.
fn range() -> impl Strategy<Value = (Vec<u8>, Vec<u8>)> {
    (key(), prop_oneof![key(), Just(vec![0]), Just(Vec::new())])
}

/// Inserts the keys one by one into a new map, and into its reference model.
fn insert_all(keys: impl IntoIterator<Item = Vec<u8>>) -> (Map, BTreeMap<Vec<u8>, usize>) {
    let mut map = KeyMap::default();
    let mut model = BTreeMap::new();
    for (value, key) in keys.into_iter().enumerate() {
        set(&mut map, &key, value);
        model.insert(key, value);
    }
    (map, model)
}

/// Checks the order and the sizes of all pages. Returns the number of leaves.
fn check_and_count_leaves(node: &Node<usize, OddCount>, lower_bound: &[u8]) -> usize {
    let count = node.len();
    assert!(count <= ENTRIES_MAX);
    assert_eq!(node.summary.0, node.entries.compute_summary().0);

    match &node.entries {
        NodeEntries::Leaf(page) => {
            assert!((0..count).all(|index| page.key(index).to_vec()[..] >= *lower_bound));
            1
        }
        NodeEntries::Inner(page) => {
            assert!(count > 0 && page.key(0).to_vec() == lower_bound);
            let children = page.values.iter().enumerate();
            children
                .map(|(index, node)| check_and_count_leaves(node, &page.key(index).to_vec()))
                .sum()
        }
    }
}

proptest! {
    #[test]
    fn behaves_like_a_map_of_whole_keys(
        keys in prop::collection::vec(key(), 0..600),
        removed in prop::collection::vec(any::<prop::sample::Index>(), 0..600),
        ranges in prop::collection::vec(range(), 1..20),
    ) {
        let (mut map, mut model) = insert_all(keys);
        for index in removed.iter().take(model.len()) {
            let key = model.keys().nth(index.index(model.len())).unwrap().clone();
            remove(&mut map, &key);
            prop_assert_eq!(map.get(&key), None);
            model.remove(&key);
        }

        check_and_count_leaves(&map.root, &[]);
        check_and_count_leaves(&bulk_load(&model).root, &[]);
        prop_assert_eq!(&map, &bulk_load(&model));
        for (key, value) in &model {
            prop_assert_eq!(map.get(key), Some(value));
        }

        for (from, to) in &ranges {
            let range = KeyRange::new(from, to);
            let entries = model.iter().map(|(key, value)| (key.clone(), *value));
            let expected: Vec<_> = entries.filter(|(key, _)| range.contains(key)).collect();

            let mut actual = Vec::new();
            // The first closure selects the subtrees to enter. The second returns whether to
            // continue.
            map.visit_mut(range, |_| true, |key, value| {
                actual.push((key.to_vec(), *value));
                true
            });
            prop_assert_eq!(&actual, &expected);

            let odd = expected.iter().filter(|(_, value)| value % 2 == 1).count();
            // The first closure counts a whole subtree by its summary. The second tests one value.
            prop_assert_eq!(map.count(range, |odd| Some(odd.0), |value| value % 2 == 1), odd);

            actual.clear();
            map.visit(range, |_| true, |key, value| {
                actual.push((key.to_vec(), *value));
                actual.len() < 100
            });
            prop_assert_eq!(&actual[..], &expected[..expected.len().min(100)]);
        }
    }
}

#[test]
fn bulk_loaded_map_has_room_in_its_leaves_and_can_be_emptied() {
    let key = |number: usize| format!("{number:05}").into_bytes();
    // The last inner page has a single leaf.
    let count = build::ENTRIES_PER_PAGE * build::ENTRIES_PER_PAGE + 1;
    let mut model: BTreeMap<_, _> = (0..count)
        .map(|number| (key(number * 10), number))
        .collect();
    let mut map = bulk_load(&model);
    let leaves = check_and_count_leaves(&map.root, &[]);

    // Inserting a key after every tenth one must not split any leaf.
    for number in (0..count).step_by(10) {
        set(&mut map, &key(number * 10 + 1), 1);
        model.insert(key(number * 10 + 1), 1);
    }
    assert_eq!(check_and_count_leaves(&map.root, &[]), leaves);

    model.keys().rev().for_each(|key| remove(&mut map, key));
    check_and_count_leaves(&map.root, &[]);
    assert_eq!(map, Map::default());
}

#[test]
fn an_update_visits_only_the_selected_subtrees() {
    let key = |number: usize| format!("{number:05}").into_bytes();
    let model: BTreeMap<_, _> = (0..10_000).map(|number| (key(number), 0)).collect();
    let mut map = bulk_load(&model);
    set(&mut map, &key(5_000), 1);

    let mut visited = 0;
    let has_odd_values = |odd: &OddCount| odd.0 > 0;
    map.update_subtrees(KeyRange::From(&[]), has_odd_values, |_, value| {
        visited += 1;
        (std::mem::take(value) == 1).then_some(-1)
    });

    assert!(visited <= ENTRIES_MAX, "{visited}");
    assert_eq!(map, bulk_load(&model));
    check_and_count_leaves(&map.root, &[]);
}

#[test]
fn keys_in_order_fill_the_leaves() {
    let keys =
        (0..10_000).map(|number| format!("/registry/pods/default/web-{number:05}").into_bytes());
    let (map, _) = insert_all(keys);
    // A split at the end of a full leaf moves one of its entries to the new leaf.
    assert_eq!(
        check_and_count_leaves(&map.root, &[]),
        10_000_usize.div_ceil(ENTRIES_MAX - 1)
    );
}

#[test]
fn few_leaves_are_left_after_most_keys_are_removed() {
    let (mut map, model) = insert_all((0..10_000).map(|number| format!("{number}").into_bytes()));
    for (index, key) in model.keys().enumerate() {
        if index % 50 != 0 {
            remove(&mut map, key);
        }
    }

    let remaining = model.iter().step_by(50);
    assert!(
        map.entries()
            .iter()
            .map(|(key, value)| (key, *value))
            .eq(remaining)
    );
    let leaves = check_and_count_leaves(&map.root, &[]);
    // The 200 remaining keys must fill each leaf to half of `ENTRIES_MIN` on average.
    assert!(leaves <= 200 / (ENTRIES_MIN / 2), "{leaves}");
}

#[test]
fn large_keys_do_not_make_the_tree_high() {
    fn height(node: &Node<usize, OddCount>) -> usize {
        match &node.entries {
            NodeEntries::Leaf(_) => 1,
            NodeEntries::Inner(page) => 1 + height(&page.values[0]),
        }
    }

    // Each key alone exceeds the 64 KiB that a page is meant to hold. The keys are written in
    // ascending order, and then in descending order.
    let numbers = (0..200_u8).chain((0..200).rev().map(|number| number + 1));
    let (map, model) =
        insert_all(numbers.map(|number| [&vec![b'a'; 70_000][..], &[number]].concat()));

    check_and_count_leaves(&map.root, &[]);
    assert!(
        map.entries()
            .into_iter()
            .map(|(key, _)| key)
            .eq(model.into_keys())
    );
    assert!(height(&map.root) <= 3, "{}", height(&map.root));
}
