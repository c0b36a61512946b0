use std::collections::BTreeMap;

use proptest::prelude::*;

use super::page::{ENTRIES_MAX, ENTRIES_MIN};
use super::*;

type Map = KeyMap<usize, Odd>;

/// The number of odd values.
#[derive(Clone, Debug, Default)]
struct Odd(usize);

impl Summary<usize> for Odd {
    type Change = isize;

    fn of(value: &usize) -> Odd {
        Odd(value % 2)
    }

    fn add(&mut self, other: &Odd) {
        self.0 += other.0;
    }

    fn note(&mut self, change: isize, _: bool) {
        self.0 = self.0.checked_add_signed(change).unwrap();
    }

    fn tighten(&mut self, fresh: &Odd) {
        assert_eq!(self.0, fresh.0);
    }
}

fn set(map: &mut Map, key: &[u8], value: usize) {
    let odd = |value: usize| isize::from(value % 2 == 1);
    if map.get(key).is_none() {
        return map.insert(key, value, odd(value));
    }
    map.update(KeyRange::One(key), |_, old| {
        Some(odd(value) - odd(std::mem::replace(old, value)))
    });
}

fn remove(map: &mut Map, key: &[u8]) {
    set(map, key, 0);
    map.remove(key);
}

fn built(model: &BTreeMap<Vec<u8>, usize>) -> Map {
    let mut builder = Builder::default();
    model
        .iter()
        .for_each(|(key, value)| builder.push(key, *value));
    builder.into()
}

/// Keys with common beginnings of all lengths, some of which begin other keys.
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

fn range() -> impl Strategy<Value = (Vec<u8>, Vec<u8>)> {
    (key(), prop_oneof![key(), Just(vec![0]), Just(Vec::new())])
}

fn filled(keys: impl IntoIterator<Item = Vec<u8>>) -> (Map, BTreeMap<Vec<u8>, usize>) {
    let mut map = KeyMap::default();
    let mut model = BTreeMap::new();
    for (value, key) in keys.into_iter().enumerate() {
        set(&mut map, &key, value);
        model.insert(key, value);
    }
    (map, model)
}

/// Checks the order and the sizes of all pages. Returns the number of leaves.
fn check(node: &Node<usize, Odd>, from: &[u8]) -> usize {
    let count = node.len();
    assert!(count <= ENTRIES_MAX);
    assert_eq!(node.summary.0, node.entries.summary().0);
    match &node.entries {
        Entries::Leaf(page) => {
            assert!((0..count).all(|place| page.key(place).to_vec()[..] >= *from));
            1
        }
        Entries::Inner(page) => {
            assert!(count > 0 && page.key(0).to_vec() == from);
            let children = page.values.iter().enumerate();
            children
                .map(|(place, node)| check(node, &page.key(place).to_vec()))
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
        let (mut map, mut model) = filled(keys);
        for index in removed.iter().take(model.len()) {
            let key = model.keys().nth(index.index(model.len())).unwrap().clone();
            remove(&mut map, &key);
            prop_assert_eq!(map.get(&key), None);
            model.remove(&key);
        }
        check(&map.root, &[]);
        check(&built(&model).root, &[]);
        prop_assert_eq!(&map, &built(&model));
        for (key, value) in &model {
            prop_assert_eq!(map.get(key), Some(value));
        }
        for (from, to) in &ranges {
            let range = KeyRange::new(from, to);
            let entries = model.iter().map(|(key, value)| (key.clone(), *value));
            let expected: Vec<_> = entries.filter(|(key, _)| range.contains(key)).collect();
            let mut found = Vec::new();
            map.tidy(range, |_| true, |key, value| {
                found.push((key.to_vec(), *value));
                true
            });
            prop_assert_eq!(&found, &expected);
            let odd = expected.iter().filter(|(_, value)| value % 2 == 1).count();
            prop_assert_eq!(map.count(range, |odd| Some(odd.0), |value| value % 2 == 1), odd);
            found.clear();
            map.visit(range, |_| true, |key, value| {
                found.push((key.to_vec(), *value));
                found.len() < 100
            });
            prop_assert_eq!(&found[..], &expected[..expected.len().min(100)]);
        }
    }
}

#[test]
fn a_built_map_has_room_in_its_leaves_and_can_be_emptied() {
    let key = |number: usize| format!("{number:05}").into_bytes();
    // The last inner page has a single leaf.
    let count = build::ENTRIES * build::ENTRIES + 1;
    let mut model: BTreeMap<_, _> = (0..count)
        .map(|number| (key(number * 10), number))
        .collect();
    let mut map = built(&model);
    let leaves = check(&map.root, &[]);
    for number in (0..count).step_by(10) {
        set(&mut map, &key(number * 10 + 1), 1);
        model.insert(key(number * 10 + 1), 1);
    }
    assert_eq!(check(&map.root, &[]), leaves);
    model.keys().rev().for_each(|key| remove(&mut map, key));
    check(&map.root, &[]);
    assert_eq!(map, Map::default());
}

#[test]
fn keys_in_order_fill_the_leaves() {
    let keys =
        (0..10_000).map(|number| format!("/registry/pods/default/web-{number:05}").into_bytes());
    let (map, _) = filled(keys);
    assert_eq!(
        check(&map.root, &[]),
        10_000_usize.div_ceil(ENTRIES_MAX - 1)
    );
}

#[test]
fn few_leaves_are_left_after_most_keys_are_removed() {
    let (mut map, model) = filled((0..10_000).map(|number| format!("{number}").into_bytes()));
    for (_, key) in model
        .keys()
        .enumerate()
        .filter(|(place, _)| place % 50 != 0)
    {
        remove(&mut map, key);
    }
    let left = model.iter().step_by(50);
    assert!(
        map.entries()
            .iter()
            .map(|(key, value)| (key, *value))
            .eq(left)
    );
    let leaves = check(&map.root, &[]);
    assert!(leaves <= 200 / (ENTRIES_MIN / 2), "{leaves}");
}

#[test]
fn large_keys_do_not_make_the_tree_high() {
    fn height(node: &Node<usize, Odd>) -> usize {
        match &node.entries {
            Entries::Leaf(_) => 1,
            Entries::Inner(page) => 1 + height(&page.values[0]),
        }
    }
    let numbers = (0..200_u8).chain((0..200).rev().map(|number| number + 1));
    let (map, model) = filled(numbers.map(|number| [&vec![b'a'; 70_000][..], &[number]].concat()));
    check(&map.root, &[]);
    assert!(
        map.entries()
            .into_iter()
            .map(|(key, _)| key)
            .eq(model.into_keys())
    );
    assert!(height(&map.root) <= 3, "{}", height(&map.root));
}
