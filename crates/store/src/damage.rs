//! What is known to be damaged in an open store. It is not stored: after a start, reads and the scrub find it again.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::Revision;

use crate::{codec::Key, walk::Span};

/// Further pieces are found again once these are repaired.
const PIECES_MAX: usize = 1 << 16;

/// The damaged pieces of a store.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// What is wrong, by the key in the engine. A block can be listed under any of its revisions.
    pieces: BTreeMap<Bytes, String>,
    /// What a reader has met that does not know where.
    unlocated: Option<String>,
    /// Damage is rarely alone, so the first finding calls for verifying everything.
    wants_search: bool,
}

impl Findings {
    pub(crate) fn note(&mut self, key: Bytes, why: &str) {
        self.wants_search |= self.pieces.is_empty();
        self.unlocated = None;
        if self.pieces.len() < PIECES_MAX {
            self.pieces.entry(key).or_insert_with(|| why.to_owned());
        }
    }

    pub(crate) fn note_block(&mut self, at: Revision, why: &str) {
        self.note(Key::Block(at).to_bytes(), why);
    }

    /// Notes damage at an unknown place, unless a known piece may explain it.
    pub(crate) fn suspect(&mut self, why: &str) {
        if self.pieces.is_empty() {
            self.wants_search = true;
            self.unlocated = Some(why.to_owned());
        }
    }

    pub(crate) fn wants_search(&self) -> bool {
        self.wants_search
    }

    /// Everything has been verified, so all damage is among the pieces.
    pub(crate) fn searched(&mut self) {
        self.wants_search = false;
        self.unlocated = None;
    }

    pub(crate) fn forget(&mut self, key: &[u8]) {
        self.pieces.remove(key);
    }

    pub(crate) fn forget_blocks(&mut self, span: &Span) {
        let range = Key::Block(span.start).to_bytes()..Key::Block(span.end).to_bytes();
        let keys: Vec<_> = self.pieces.range(range).map(|(key, _)| key.clone()).collect();
        keys.iter().for_each(|key| self.forget(key));
    }

    /// Ascending revisions whose blocks are damaged.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = Revision> {
        self.pieces.keys().filter_map(|key| match Key::from_bytes(key) {
            Ok(Key::Block(at)) => Some(at),
            _ => None,
        })
    }

    /// The keys of the pieces that are not blocks.
    pub(crate) fn others(&self) -> Vec<Bytes> {
        let is_other = |key: &&Bytes| !matches!(Key::from_bytes(key), Ok(Key::Block(_)));
        self.pieces.keys().filter(is_other).cloned().collect()
    }

    pub(crate) fn count(&self) -> usize {
        self.pieces.len()
    }

    /// What is wrong with the first piece.
    pub(crate) fn first(&self) -> Option<&String> {
        self.pieces.values().next().or(self.unlocated.as_ref())
    }
}
