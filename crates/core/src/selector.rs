//! Selects keys by name, prefix or pattern: those that a revert restores, or that an import deletes
//! if its input lacks them.

use bytes::Bytes;

use crate::prefix_end;

const WILDCARD: u8 = b'*';

/// A set of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeySelector {
    /// The key, prefix or pattern.
    pub text: Bytes,
    /// Whether the text only has to match the beginning of a key.
    pub is_prefix: bool,
    /// Whether `*` in the text stands for any bytes, including slashes.
    pub is_glob: bool,
}

impl KeySelector {
    /// A longer pattern is refused, because matching takes the product of its length and that of a
    /// key.
    pub const GLOB_BYTES_MAX: usize = 256;

    /// Whether the set is exactly [`KeySelector::range`], because the text has no wildcard.
    pub fn is_range(&self) -> bool {
        !self.is_glob || !self.text.contains(&WILDCARD)
    }

    /// `key` and `range_end` of the smallest range around the set.
    pub fn range(&self) -> (Bytes, Bytes) {
        if self.is_range() && !self.is_prefix {
            return (self.text.clone(), Bytes::new());
        }

        let before_first_wildcard = self.literals().next().unwrap_or_default();
        let start = self.text.slice_ref(before_first_wildcard);
        let end = prefix_end(&start);
        // A request cannot have an empty key, so all keys are selected from the smallest valid one.
        if start.is_empty() {
            (Bytes::from_static(&[0]), end)
        } else {
            (start, end)
        }
    }

    /// Whether a key is in the set.
    pub fn contains(&self, key: &[u8]) -> bool {
        let mut literals = self.literals();
        let first = literals.next().unwrap_or_default();
        let Some(mut rest) = key.strip_prefix(first) else {
            return false;
        };

        // Unless the selector is a prefix, the last literal must end the key.
        if !self.is_prefix {
            let Some(last) = literals.next_back() else {
                // There is no wildcard, so the key must equal the text.
                return rest.is_empty();
            };
            let Some(middle) = rest.strip_suffix(last) else {
                return false;
            };
            rest = middle;
        }

        // The remaining literals must occur in order. Matching each at its first occurrence leaves
        // the most room for the others.
        for literal in literals.filter(|literal| !literal.is_empty()) {
            let mut windows = rest.windows(literal.len());
            let Some(offset) = windows.position(|window| window == literal) else {
                return false;
            };
            rest = &rest[offset + literal.len()..];
        }
        true
    }

    /// The parts of the text between its wildcards.
    fn literals(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.text.split(|byte| self.is_glob && *byte == WILDCARD)
    }
}

/// The shortest prefix of `next` that is greater than `last`, which must be less than `next`. It
/// marks the boundary between two batches in place of a whole key, which can be too long for a URL.
pub fn shortest_separator(last: &[u8], next: &[u8]) -> Bytes {
    let common_len = last.iter().zip(next).take_while(|(a, b)| a == b).count();
    Bytes::copy_from_slice(&next[..=common_len])
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;
    use crate::KeyRange;

    /// Tries every length for each wildcard.
    fn matches_naively(selector: &KeySelector, pattern: &[u8], key: &[u8]) -> bool {
        match pattern {
            [] => selector.is_prefix || key.is_empty(),
            [WILDCARD, rest @ ..] if selector.is_glob => {
                (0..=key.len()).any(|skipped| matches_naively(selector, rest, &key[skipped..]))
            }
            [first, rest @ ..] => {
                key.first() == Some(first) && matches_naively(selector, rest, &key[1..])
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 4096, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_selector_has_the_matching_keys_and_its_range_contains_them(text in "[a/*]{1,5}", key in "[a/*]{1,6}", is_prefix: bool, is_glob: bool) {
            let selector = KeySelector { text: text.into(), is_prefix, is_glob };
            let expected = matches_naively(&selector, &selector.text, key.as_bytes());
            prop_assert_eq!(selector.contains(key.as_bytes()), expected);

            let (start, end) = selector.range();
            let is_in_range = KeyRange::new(&start, &end).contains(key.as_bytes());
            // Only with a wildcard may the range contain keys that do not match.
            prop_assert!(is_in_range == expected || (is_in_range && !selector.is_range()));
        }

        #[test]
        fn a_separator_lies_between_two_keys(keys in prop::collection::btree_set("[ab]{1,4}", 2)) {
            let [last, next] = [keys.first(), keys.last()].map(|key| key.unwrap().as_bytes());
            let between = shortest_separator(last, next);
            prop_assert!(last < &between[..] && &between[..] <= next);
        }
    }
}
