//! The lookup by the beginning of a name, which ignores accents and the form of apostrophes.
//!
//! The search needs no index, so it also finds the names that earlier releases write. It reads the
//! names' own keys in order. After each read, the last key shows where the next match can be at the
//! earliest, and the next read starts there. The cost therefore depends on the number of spellings
//! of the text, not on the number of names.

use crate::entry::{Entry, StoredEntry};
use crate::keys::{BY_NAME, after, name_key, prefix_end};
use crate::name::Name;
use crate::registry::{Registry, StoreError};
use bytes::Bytes;
use kv_proto::etcdserverpb::RangeRequest;
use kv_proto::mvccpb::KeyValue;
use unicode_normalization::char::decompose_canonical;

/// How many characters are examined to find the start of the next read. Examining all takes longer
/// than a few reads.
const LOOKAHEAD: usize = 4096;

/// The names that begin with a text.
#[derive(Debug)]
pub(crate) struct Matches {
    /// The entry of the text itself.
    pub exact: Option<Entry>,
    /// The first of the others, in alphabetical order.
    pub others: Vec<Entry>,
    pub has_more: bool,
    /// The result contains all changes up to this revision.
    pub revision: i64,
}

/// The entry of `start`, and up to `limit` other names that begin with it.
///
/// # Errors
/// [`StoreError`], but not [`StoreError::OutcomeUnknown`].
pub(crate) async fn search(
    registry: &Registry,
    start: &Name,
    limit: usize,
) -> Result<Matches, StoreError> {
    let request = RangeRequest {
        key: name_key(start.shown()).into(),
        ..RangeRequest::default()
    };
    let own = registry.range(request).await?;
    let exact = own
        .kvs
        .first()
        .map(|kv| StoredEntry::decode(&kv.value))
        .transpose()?;
    let mut search = Search::new(start.key(), limit + 1);
    let mut next = (!search.wanted.is_empty()).then(|| Bytes::from(BY_NAME));
    while let Some(key) = next {
        let request = RangeRequest {
            key,
            range_end: prefix_end(BY_NAME).into(),
            limit: i64::try_from(limit + 1).unwrap_or(i64::MAX),
            ..RangeRequest::default()
        };
        let answer = registry.range(request).await?;
        for kv in &answer.kvs {
            search.add(kv);
        }
        next = answer
            .kvs
            .last()
            .filter(|_| answer.more)
            .map(|kv| search.resume(&kv.key));
    }
    let mut found = search.found;
    found.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(Matches {
        exact: exact.map(|stored| stored.entry),
        has_more: found.len() > limit,
        others: found
            .into_iter()
            .take(limit)
            .map(|(_, entry)| entry)
            .collect(),
        revision: own.header.map_or(0, |header| header.revision),
    })
}

struct Search<'a> {
    /// The comparison key of the text.
    typed: &'a str,
    /// `typed`, folded.
    wanted: String,
    /// The limit applies to each spelling, because every Joseph sorts before José.
    per_spelling: usize,
    /// The spelling of the text in the last match, and how many names with it were found.
    spelling: String,
    count: usize,
    /// The names, with their folded keys.
    found: Vec<(String, Entry)>,
}

impl<'a> Search<'a> {
    fn new(typed: &'a str, per_spelling: usize) -> Search<'a> {
        Search {
            typed,
            wanted: fold(typed),
            per_spelling,
            spelling: String::new(),
            count: 0,
            found: Vec::new(),
        }
    }

    /// Keeps an entry if it matches. Keys must arrive in order.
    fn add(&mut self, kv: &KeyValue) {
        let Some(key) = without_prefix(&kv.key) else {
            return;
        };
        let Comparison::Begins(spelling) = compare(key, &self.wanted) else {
            return;
        };
        if spelling != self.spelling {
            self.spelling = spelling.to_owned();
            self.count = 0;
        }
        if key != self.typed
            && self.count < self.per_spelling
            && let Some(stored) = StoredEntry::of_own_key(kv)
        {
            self.count += 1;
            self.found.push((fold(key), stored.entry));
        }
    }

    /// The first key after `last` that is worth reading.
    fn resume(&self, last: &[u8]) -> Bytes {
        match without_prefix(last).map(|key| compare(key, &self.wanted)) {
            Some(Comparison::Begins(spelling)) if self.count >= self.per_spelling => {
                kv_client::prefix_end(format!("{BY_NAME}{spelling}").as_bytes())
            }
            Some(Comparison::Differs {
                common,
                found,
                rest,
            }) => match next_candidate(found, rest) {
                Some(next) => Bytes::from(format!("{BY_NAME}{common}{next}")),
                None => after(last),
            },
            _ => after(last),
        }
    }
}

fn without_prefix(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key).ok()?.strip_prefix(BY_NAME)
}

/// How a comparison key relates to a folded text.
enum Comparison<'a> {
    /// The key begins with the text, in this spelling.
    Begins(&'a str),
    /// After `common`, the key has `found` where the text continues with `rest`.
    Differs {
        common: &'a str,
        found: char,
        rest: &'a str,
    },
    /// The key ends before the text does.
    Shorter,
}

fn compare<'a>(key: &'a str, wanted: &'a str) -> Comparison<'a> {
    let mut rest = wanted;
    for (at, found) in key.char_indices() {
        let (spelling, following) = key.split_at(at + found.len_utf8());
        let folded = fold_char(found, following);
        if folded.starts_with(rest) {
            return Comparison::Begins(spelling);
        }
        let Some(shorter) = rest.strip_prefix(folded.as_str()) else {
            return Comparison::Differs {
                common: &key[..at],
                found,
                rest,
            };
        };
        rest = shorter;
    }
    Comparison::Shorter
}

/// A character after `found`, such that none between the two can begin `rest`.
fn next_candidate(found: char, rest: &str) -> Option<char> {
    // What a space stands for depends on the next character, so later keys with a space can still
    // match.
    if found == ' ' && rest.starts_with([' ', '\'']) {
        return None;
    }
    let fits = |c: char| {
        let folded = fold_char(c, "");
        folded.starts_with(rest) || rest.starts_with(folded.as_str())
    };
    let mut following = (found..=char::MAX).enumerate().skip(1);
    following
        .find(|&(distance, c)| distance == LOOKAHEAD || fits(c))
        .map(|(_, c)| c)
}

/// A comparison key without accents, and with plain apostrophes.
fn fold(key: &str) -> String {
    key.char_indices()
        .map(|(at, c)| fold_char(c, &key[at + c.len_utf8()..]))
        .collect()
}

fn fold_char(c: char, following: &str) -> String {
    // People also type ´ as an apostrophe. In a comparison key, it is a space with a combining
    // accent.
    if c == ' ' && following.starts_with('\u{301}') {
        return "'".to_owned();
    }
    let mut folded = String::new();
    decompose_canonical(c, |part| match part {
        // The marks of other scripts, such as the vowel signs of Devanagari, are not accents.
        '\u{300}'..='\u{36F}' => {}
        '`' | '\u{2018}' | '\u{2019}' | '\u{2BB}' | '\u{2BC}' | '\u{2032}' => folded.push('\''),
        // Unicode does not decompose these letters.
        'ı' => folded.push('i'),
        'ø' => folded.push('o'),
        'ł' => folded.push('l'),
        'đ' => folded.push('d'),
        'ħ' => folded.push('h'),
        'æ' => folded.push_str("ae"),
        'œ' => folded.push_str("oe"),
        other => folded.push(other),
    });
    folded
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const TEXT: &str = "[ae\u{e9}\u{e6}z '`\u{2019}\u{301}\u{44f}\u{ac00}\u{ac01}]{1,4}";

    proptest! {
        #[test]
        fn no_match_is_skipped(typed in TEXT, keys in prop::collection::btree_set(TEXT, 1..40)) {
            let search = Search::new(&typed, 1);
            prop_assume!(!search.wanted.is_empty());
            let stored = |key: &str| Bytes::from(format!("{BY_NAME}{key}"));
            for key in &keys {
                let is_match = matches!(compare(key, &search.wanted), Comparison::Begins(_));
                prop_assert_eq!(is_match, fold(key).starts_with(&search.wanted));
                let next = search.resume(&stored(key));
                prop_assert!(next > stored(key));
                for skipped in keys.iter().filter(|other| *other > key && stored(other) < next) {
                    prop_assert!(!fold(skipped).starts_with(&search.wanted), "{:?}", skipped);
                }
            }
        }
    }
}
