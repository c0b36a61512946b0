//! Finds the names that begin with a query, ignoring accents and the form of apostrophes.
//!
//! The search needs no index, so it also finds the names that earlier releases write. It reads the
//! primary keys in order. After each read, the last key shows where the next match can be at the
//! earliest, and the next read starts there. The cost therefore depends on the number of spellings
//! of the query, not on the number of names.
//!
//! A comparison key is the normalized form of a name, under which it is stored. A *spelling* is a
//! beginning of such a key that equals the query apart from accents, such as `josé` for `jose`.

use crate::list::LATEST_REVISION;
use crate::registry::{Registry, StoreError, key_after};
use bytes::Bytes;
use kv_client::prefix_end;
use kv_names::{BY_NAME, Entry, Name, StoredEntry, name_key};
use kv_proto::etcdserverpb::{RangeRequest, RangeResponse};
use kv_proto::mvccpb::KeyValue;
use std::collections::BTreeSet;
use unicode_normalization::char::decompose_canonical;

/// How many consecutive code points are tried to find the start of the next read. Trying all of
/// Unicode would take longer than a few more reads.
const CANDIDATES_MAX: usize = 4096;

/// The names that begin with a query.
#[derive(Debug)]
pub(crate) struct SearchResults {
    /// The entry of the name that equals the query.
    pub exact: Option<Entry>,
    /// Whether the name that equals the query cannot be registered.
    pub is_blocked: bool,
    /// The first of the other matching names, in alphabetical order.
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
    let exact_key = Bytes::from(name_key(prefix.display_name()));

    // A blocked name rarely has an entry. If one has taken a place among the matches, the search is
    // repeated without it.
    let mut blocked = BTreeSet::new();
    let mut scan = loop {
        // One match beyond the limit shows whether there are more.
        let scan = find_matches(registry, prefix, limit + 1, &blocked).await?;
        let keys = scan
            .matches
            .iter()
            .map(|(_, entry)| Bytes::from(name_key(&entry.name)));
        let keys = keys.chain([exact_key.clone()]).collect();
        let found = registry.blocked_among(keys, LATEST_REVISION).await?;
        let has_blocked_match = found.iter().any(|key| *key != exact_key);
        blocked.extend(found);
        if !has_blocked_match {
            break scan;
        }
    };

    // The scan has usually passed the exact key, which saves a read.
    if scan.exact.is_none() {
        let request = RangeRequest {
            key: exact_key.clone(),
            ..RangeRequest::default()
        };
        let mut response = registry.range(request).await?;
        scan.note_revision(&response);
        scan.exact = response.kvs.pop();
    }

    let is_blocked = blocked.contains(&exact_key);
    let exact = scan.exact.filter(|_| !is_blocked);
    let exact = exact.map(|kv| StoredEntry::decode(&kv.value)).transpose()?;
    let mut matches = scan.matches;
    matches.sort_by(|(left_key, _), (right_key, _)| left_key.cmp(right_key));
    Ok(SearchResults {
        exact: exact.map(|stored| stored.entry),
        is_blocked,
        has_more: matches.len() > limit,
        others: matches
            .into_iter()
            .take(limit)
            .map(|(_, entry)| entry)
            .collect(),
        revision: scan.revision.unwrap_or(0),
    })
}

/// Finds up to `limit` names for each spelling of `prefix`. `blocked` has the primary keys to skip.
async fn find_matches<'a>(
    registry: &Registry,
    prefix: &'a Name,
    limit: usize,
    blocked: &BTreeSet<Bytes>,
) -> Result<PrefixSearch<'a>, StoreError> {
    let mut search = PrefixSearch::new(prefix.key(), limit);
    // An empty query would match every name.
    let mut next_key = if search.folded_query.is_empty() {
        None
    } else {
        Some(Bytes::from(BY_NAME))
    };
    while let Some(key) = next_key {
        let request = RangeRequest {
            key,
            range_end: prefix_end(BY_NAME.as_bytes()),
            limit: i64::try_from(limit).unwrap_or(i64::MAX),
            ..RangeRequest::default()
        };
        let response = registry.range(request).await?;
        search.note_revision(&response);
        for kv in &response.kvs {
            search.add_if_matching(kv, blocked.contains(&kv.key));
        }
        next_key = match response.kvs.last() {
            Some(kv) if response.more => Some(search.next_start_key(&kv.key)),
            _ => None,
        };
    }
    Ok(search)
}

struct PrefixSearch<'a> {
    /// The comparison key of the query.
    query: &'a str,
    /// `query` without accents, see [`fold_accents`].
    folded_query: String,
    /// The limit applies to each spelling. In the store, every Joseph sorts before José, and would
    /// use up a common limit.
    limit_per_spelling: usize,
    /// The spelling of the query in the last match, and how many names with it were found.
    current_spelling: String,
    current_spelling_matches: usize,
    /// The names, with their folded keys.
    matches: Vec<(String, Entry)>,
    /// The name that equals the query. It is not among the matches.
    exact: Option<KeyValue>,
    /// The revision of the first read.
    revision: Option<i64>,
}

impl<'a> PrefixSearch<'a> {
    fn new(query: &'a str, limit_per_spelling: usize) -> PrefixSearch<'a> {
        PrefixSearch {
            query,
            folded_query: fold_accents(query),
            limit_per_spelling,
            current_spelling: String::new(),
            current_spelling_matches: 0,
            matches: Vec::new(),
            exact: None,
            revision: None,
        }
    }

    fn note_revision(&mut self, response: &RangeResponse) {
        let revision = response.header.as_ref().map(|header| header.revision);
        self.revision = self.revision.or(revision);
    }

    /// Keeps an entry if it matches, unless its name is blocked. Keys must arrive in order.
    fn add_if_matching(&mut self, kv: &KeyValue, is_blocked: bool) {
        let Some(key) = strip_key_prefix(&kv.key) else {
            return;
        };
        let PrefixComparison::Match(spelling) = compare_prefix(key, &self.folded_query) else {
            return;
        };

        if spelling != self.current_spelling {
            self.current_spelling = spelling.to_owned();
            self.current_spelling_matches = 0;
        }

        if key == self.query {
            self.exact = Some(kv.clone());
        } else if !is_blocked
            && self.current_spelling_matches < self.limit_per_spelling
            && let Some(stored) = StoredEntry::from_primary_kv(kv)
        {
            self.current_spelling_matches += 1;
            self.matches.push((fold_accents(key), stored.entry));
        }
    }

    /// The key at which the next read starts, after a read that ended with `last_key`. No skipped
    /// key could have been added to the matches.
    fn next_start_key(&self, last_key: &[u8]) -> Bytes {
        match strip_key_prefix(last_key).map(|key| compare_prefix(key, &self.folded_query)) {
            // This spelling has enough matches, so its remaining names are skipped.
            Some(PrefixComparison::Match(spelling))
                if self.current_spelling_matches >= self.limit_per_spelling =>
            {
                prefix_end(format!("{BY_NAME}{spelling}").as_bytes())
            }
            // Skip to the next character that could match at the position of the mismatch.
            Some(PrefixComparison::Mismatch {
                matched_prefix,
                key_char,
                remaining_query,
            }) => match next_candidate_char(key_char, remaining_query) {
                Some(next) => Bytes::from(format!("{BY_NAME}{matched_prefix}{next}")),
                None => key_after(last_key),
            },
            _ => key_after(last_key),
        }
    }
}

fn strip_key_prefix(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key).ok()?.strip_prefix(BY_NAME)
}

/// How a comparison key relates to a folded query.
enum PrefixComparison<'a> {
    /// The key begins with the query, in this spelling.
    Match(&'a str),
    /// After `matched_prefix`, the key has `key_char`, but the query has `remaining_query`.
    Mismatch {
        matched_prefix: &'a str,
        key_char: char,
        remaining_query: &'a str,
    },
    /// The key ends before the query does.
    KeyTooShort,
}

fn compare_prefix<'a>(key: &'a str, folded_query: &'a str) -> PrefixComparison<'a> {
    let mut remaining_query = folded_query;
    for (offset, key_char) in key.char_indices() {
        let (spelling, following) = key.split_at(offset + key_char.len_utf8());
        let folded = fold_char(key_char, following);
        if folded.starts_with(remaining_query) {
            return PrefixComparison::Match(spelling);
        }

        let Some(remainder) = remaining_query.strip_prefix(folded.as_str()) else {
            return PrefixComparison::Mismatch {
                matched_prefix: &key[..offset],
                key_char,
                remaining_query,
            };
        };
        remaining_query = remainder;
    }
    PrefixComparison::KeyTooShort
}

/// The next character after `key_char` that could match the start of `remaining_query`, or the last
/// one tried if there is none among [`CANDIDATES_MAX`]. `None` if no keys can be skipped.
fn next_candidate_char(key_char: char, remaining_query: &str) -> Option<char> {
    // A space folds to a space or to an apostrophe, depending on the next character. Later keys
    // with a space at this position can therefore still match.
    if key_char == ' ' && remaining_query.starts_with([' ', '\'']) {
        return None;
    }

    for (distance, candidate) in (key_char..=char::MAX).enumerate().skip(1) {
        if distance == CANDIDATES_MAX {
            return Some(candidate);
        }
        let following = "";
        let folded = fold_char(candidate, following);
        if folded.starts_with(remaining_query) || remaining_query.starts_with(folded.as_str()) {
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
        // Drop the combining accents. The marks of other scripts, such as the vowel signs of
        // Devanagari, are kept.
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
            let limit_per_spelling = 1;
            let search = PrefixSearch::new(&typed, limit_per_spelling);
            prop_assume!(!search.folded_query.is_empty());
            let store_key = |key: &str| Bytes::from(format!("{BY_NAME}{key}"));
            for key in &keys {
                let is_match = matches!(compare_prefix(key, &search.folded_query), PrefixComparison::Match(_));
                prop_assert_eq!(is_match, fold_accents(key).starts_with(&search.folded_query));
                let next = search.next_start_key(&store_key(key));
                prop_assert!(next > store_key(key));
                for skipped in keys.iter().filter(|other| *other > key && store_key(other) < next) {
                    prop_assert!(!fold_accents(skipped).starts_with(&search.folded_query), "{:?}", skipped);
                }
            }
        }
    }
}
