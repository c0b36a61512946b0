//! Lists one level of a hierarchy of keys, like a directory, without visiting the keys below it.

use bytes::Bytes;

use crate::{Error, KeyRange, State, prefix_end};

/// An entry of a level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LevelEntry {
    /// A key that does not contain the delimiter after the prefix.
    Key(Bytes),
    /// The common prefix of one or more other keys, up to and including the delimiter.
    Group(Bytes),
}

/// One page of the listing of a level.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Level {
    /// The entries in the order of the keys.
    pub entries: Vec<LevelEntry>,
    /// The `start` of the request for the next page; `None` if there are no more entries.
    pub next: Option<Bytes>,
}

/// Which page of a level to list.
#[derive(Clone, Copy, Debug)]
pub struct LevelRequest<'a> {
    /// The prefix of all keys of the level.
    pub prefix: &'a [u8],
    /// The first key to consider, which begins with the prefix.
    pub start: &'a [u8],
    /// Separates the levels; not empty.
    pub delimiter: &'a [u8],
    /// The revision to read.
    pub revision: i64,
    /// Maximum number of entries.
    pub limit: usize,
}

impl State {
    /// Lists a level. Takes one lookup for each entry, however many keys there are below it.
    ///
    /// # Errors
    /// [`Error::FutureRevision`] if the revision does not exist yet, [`Error::Compacted`] if it was
    /// compacted.
    pub fn level(&self, request: &LevelRequest<'_>) -> Result<Level, Error> {
        if request.revision > self.revision() {
            return Err(Error::FutureRevision);
        }
        if request.revision < self.compacted() {
            return Err(Error::Compacted);
        }

        let mut level = Level::default();
        let mut start = Some(Bytes::copy_from_slice(request.start));
        while let Some(from) = start.take() {
            let Some(key) = self.first_key(&from, request) else {
                break;
            };
            if level.entries.len() == request.limit {
                level.next = Some(from);
                break;
            }

            let delimiter_offset = key[request.prefix.len()..]
                .windows(request.delimiter.len())
                .position(|window| window == request.delimiter);
            let entry = match delimiter_offset {
                Some(offset) => {
                    let end = request.prefix.len() + offset + request.delimiter.len();
                    let group = Bytes::copy_from_slice(&key[..end]);
                    // Skip all keys of the group. A zero byte means that no key can follow them.
                    let group_end = prefix_end(&group);
                    if *group_end != [0] {
                        start = Some(group_end);
                    }
                    LevelEntry::Group(group)
                }
                None => {
                    // Appending a zero byte gives the smallest key after this one.
                    start = Some([&key[..], &[0]].concat().into());
                    LevelEntry::Key(key.into())
                }
            };
            level.entries.push(entry);
        }
        Ok(level)
    }

    /// The first key from `from` on that begins with the prefix and exists at the revision.
    fn first_key(&self, from: &[u8], request: &LevelRequest<'_>) -> Option<Vec<u8>> {
        let mut found = None;
        let end = prefix_end(request.prefix);
        let keys = KeyRange::new(from, &end);
        self.index.visit(keys, request.revision, |key, _, _| {
            found = Some(key.to_vec()).filter(|key| key.starts_with(request.prefix));
            // Stop at the first key.
            false
        });
        found
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;
    use crate::{Command, DeleteRange, Effects, KeyValue, Put, Revision, Values};

    struct NoValues;

    impl Values for NoValues {
        type Error = Revision;

        fn get(&self, at: Revision) -> Result<KeyValue, Revision> {
            Err(at)
        }
    }

    /// A state in which all `keys` were put, and those that map to `false` were deleted again.
    fn state_with_keys(keys: &BTreeMap<Vec<u8>, bool>) -> State {
        let mut state = State::new();
        let mut apply = |command| {
            state
                .apply(&NoValues, &command, &mut Effects::default())
                .unwrap()
        };

        for key in keys.keys() {
            apply(Command::Put(Put {
                key: key.clone().into(),
                ..Put::default()
            }));
        }
        for (key, _) in keys.iter().filter(|(_, exists)| !**exists) {
            apply(Command::DeleteRange(DeleteRange {
                key: key.clone().into(),
                ..DeleteRange::default()
            }));
        }
        state
    }

    /// The whole level, read page by page.
    fn list_level(state: &State, prefix: &[u8], limit: usize) -> Vec<LevelEntry> {
        let mut entries = Vec::new();
        let mut start = Some(Bytes::copy_from_slice(prefix));
        while let Some(from) = start {
            let request = LevelRequest {
                prefix,
                start: &from,
                delimiter: b"/",
                revision: state.revision(),
                limit,
            };
            let level = state.level(&request).unwrap();
            assert!(level.entries.len() <= limit);
            entries.extend(level.entries);
            start = level.next;
        }
        entries
    }

    proptest! {
        #[test]
        fn a_level_has_every_key_once(
            keys in prop::collection::btree_map("[ab/\u{ff}]{1,6}".prop_map(String::into_bytes), any::<bool>(), 0..30),
            prefix in "[ab/]{0,2}",
            limit in 1..5_usize,
        ) {
            let prefix = prefix.as_bytes();
            let matching = keys.iter().filter(|(key, exists)| **exists && key.starts_with(prefix));
            let expected: BTreeSet<Vec<u8>> = matching
                .map(|(key, _)| match key[prefix.len()..].iter().position(|byte| *byte == b'/') {
                    Some(at) => key[..=prefix.len() + at].to_vec(),
                    None => key.clone(),
                })
                .collect();

            let found = list_level(&state_with_keys(&keys), prefix, limit);
            let names: Vec<Vec<u8>> = found
                .iter()
                .map(|entry| match entry {
                    LevelEntry::Key(name) | LevelEntry::Group(name) => name.to_vec(),
                })
                .collect();
            prop_assert_eq!(names, expected.into_iter().collect::<Vec<_>>());
        }
    }
}
