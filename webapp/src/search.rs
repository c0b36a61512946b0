//! The lookup by the beginning of a name, which ignores accents and the form of apostrophes.
//!
//! The search needs no index, so it also finds the names that earlier releases write. It reads the
//! primary keys in order. After each read, the last key shows where the next match can be at the
//! earliest, and the next read starts there. The cost therefore depends on the number of spellings
//! of the text, not on the number of names.
//!
//! A comparison key is the normalized form of a name, under which it is stored. A *spelling* is a
//! beginning of such a key that equals the text apart from accents, such as `josé` for `jose`.

use crate::entry::{Entry, StoredEntry};
use crate::keys::{BY_NAME, key_after, name_key, prefix_end};
use crate::name::Name;
use crate::registry::{Registry, StoreError};
use bytes::Bytes;
use kv_proto::etcdserverpb::RangeRequest;
use kv_proto::mvccpb::KeyValue;
use unicode_normalization::char::decompose_canonical;

/// How many characters are examined to find the start of the next read. Examining all takes longer
/// than a few reads.
const LOOKAHEAD_CHARS: usize = 4096;

/// The names that begin with a text.
#[derive(Debug)]
pub(crate) struct SearchResults {
    /// The entry of the text itself.
    pub exact: Option<Entry>,
    /// The first of the others, in alphabetical order.
    pub others: Vec<Entry>,
    pub has_more: bool,
    /// The result contains all changes up to this revision.
    pub revision: i64,
}

/// The entry of `prefix`, and up to `limit` other names that begin with it.
///
/// # Errors
/// [`StoreError`], but not [`StoreError::OutcomeUnknown`].
pub(crate) async fn search(
    registry: &Registry,
    prefix: &Name,
    limit: usize,
) -> Result<SearchResults, StoreError> {
    let request = RangeRequest {
        key: name_key(prefix.display_name()).into(),
        ..RangeRequest::default()
    };
    let exact_response = registry.range(request).await?;
    let exact = exact_response
        .kvs
        .first()
        .map(|kv| StoredEntry::decode(&kv.value))
        .transpose()?;

    let mut search = PrefixSearch::new(prefix.key(), limit + 1);
    // An empty text would match every name.
    let mut next_key = if search.folded_query.is_empty() {
        None
    } else {
        Some(Bytes::from(BY_NAME))
    };
    while let Some(key) = next_key {
        let request = RangeRequest {
            key,
            range_end: prefix_end(BY_NAME).into(),
            limit: i64::try_from(limit + 1).unwrap_or(i64::MAX),
            ..RangeRequest::default()
        };
        let response = registry.range(request).await?;
        for kv in &response.kvs {
            search.add_if_matching(kv);
        }
        next_key = match response.kvs.last() {
            Some(kv) if response.more => Some(search.next_start_key(&kv.key)),
            _ => None,
        };
    }

    let mut matches = search.matches;
    matches.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(SearchResults {
        exact: exact.map(|stored| stored.entry),
        has_more: matches.len() > limit,
        others: matches
            .into_iter()
            .take(limit)
            .map(|(_, entry)| entry)
            .collect(),
        revision: exact_response.header.map_or(0, |header| header.revision),
    })
}

struct PrefixSearch<'a> {
    /// The comparison key of the text.
    query: &'a str,
    /// `query` without accents, see [`fold_accents`].
    folded_query: String,
    /// The limit applies to each spelling. In the store, every Joseph sorts before José, and would
    /// use up a common limit.
    limit_per_spelling: usize,
    /// The spelling of the text in the last match, and how many names with it were found.
    spelling: String,
    spelling_matches: usize,
    /// The names, with their folded keys.
    matches: Vec<(String, Entry)>,
}

impl<'a> PrefixSearch<'a> {
    fn new(query: &'a str, limit_per_spelling: usize) -> PrefixSearch<'a> {
        PrefixSearch {
            query,
            folded_query: fold_accents(query),
            limit_per_spelling,
            spelling: String::new(),
            spelling_matches: 0,
            matches: Vec::new(),
        }
    }

    /// Keeps an entry if it matches. Keys must arrive in order.
    fn add_if_matching(&mut self, kv: &KeyValue) {
        let Some(key) = strip_key_prefix(&kv.key) else {
            return;
        };
        let PrefixComparison::Match(spelling) = compare_prefix(key, &self.folded_query) else {
            return;
        };

        if spelling != self.spelling {
            self.spelling = spelling.to_owned();
            self.spelling_matches = 0;
        }

        if key != self.query
            && self.spelling_matches < self.limit_per_spelling
            && let Some(stored) = StoredEntry::from_primary_kv(kv)
        {
            self.spelling_matches += 1;
            self.matches.push((fold_accents(key), stored.entry));
        }
    }

    /// The first key after `last` that is worth reading.
    fn next_start_key(&self, last: &[u8]) -> Bytes {
        match strip_key_prefix(last).map(|key| compare_prefix(key, &self.folded_query)) {
            // This spelling has enough matches, so its remaining names are skipped.
            Some(PrefixComparison::Match(spelling))
                if self.spelling_matches >= self.limit_per_spelling =>
            {
                kv_client::prefix_end(format!("{BY_NAME}{spelling}").as_bytes())
            }
            Some(PrefixComparison::Mismatch {
                common,
                found,
                rest,
            }) => match next_candidate(found, rest) {
                Some(next) => Bytes::from(format!("{BY_NAME}{common}{next}")),
                None => key_after(last),
            },
            _ => key_after(last),
        }
    }
}

fn strip_key_prefix(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key).ok()?.strip_prefix(BY_NAME)
}

/// How a comparison key relates to a folded text.
enum PrefixComparison<'a> {
    /// The key begins with the text, in this spelling.
    Match(&'a str),
    /// After `common`, the key has `found` where the text continues with `rest`.
    Mismatch {
        common: &'a str,
        found: char,
        rest: &'a str,
    },
    /// The key ends before the text does.
    KeyTooShort,
}

fn compare_prefix<'a>(key: &'a str, folded_query: &'a str) -> PrefixComparison<'a> {
    let mut rest = folded_query;
    for (offset, found) in key.char_indices() {
        let (spelling, following) = key.split_at(offset + found.len_utf8());
        let folded = fold_char(found, following);
        if folded.starts_with(rest) {
            return PrefixComparison::Match(spelling);
        }

        let Some(remainder) = rest.strip_prefix(folded.as_str()) else {
            return PrefixComparison::Mismatch {
                common: &key[..offset],
                found,
                rest,
            };
        };
        rest = remainder;
    }
    PrefixComparison::KeyTooShort
}

/// A character after `found`, such that none between the two can begin `rest`. `None` if no keys
/// can be skipped.
fn next_candidate(found: char, rest: &str) -> Option<char> {
    // What a space stands for depends on the next character, so later keys with a space can still
    // match.
    if found == ' ' && rest.starts_with([' ', '\'']) {
        return None;
    }

    for (distance, candidate) in (found..=char::MAX).enumerate().skip(1) {
        if distance == LOOKAHEAD_CHARS {
            return Some(candidate);
        }
        let folded = fold_char(candidate, "");
        if folded.starts_with(rest) || rest.starts_with(folded.as_str()) {
            return Some(candidate);
        }
    }
    None
}

/// A comparison key without accents, and with plain apostrophes.
fn fold_accents(key: &str) -> String {
    key.char_indices()
        .map(|(offset, c)| fold_char(c, &key[offset + c.len_utf8()..]))
        .collect()
}

/// What a character of a comparison key becomes in `fold_accents`. `following` is the rest of the
/// key.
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

    const TEXT_PATTERN: &str = "[ae\u{e9}\u{e6}z '`\u{2019}\u{301}\u{44f}\u{ac00}\u{ac01}]{1,4}";

    proptest! {
        #[test]
        fn no_match_is_skipped(typed in TEXT_PATTERN, keys in prop::collection::btree_set(TEXT_PATTERN, 1..40)) {
            let search = PrefixSearch::new(&typed, 1);
            prop_assume!(!search.folded_query.is_empty());
            let stored = |key: &str| Bytes::from(format!("{BY_NAME}{key}"));
            for key in &keys {
                let is_match = matches!(compare_prefix(key, &search.folded_query), PrefixComparison::Match(_));
                prop_assert_eq!(is_match, fold_accents(key).starts_with(&search.folded_query));
                let next = search.next_start_key(&stored(key));
                prop_assert!(next > stored(key));
                for skipped in keys.iter().filter(|other| *other > key && stored(other) < next) {
                    prop_assert!(!fold_accents(skipped).starts_with(&search.folded_query), "{:?}", skipped);
                }
            }
        }
    }
}
