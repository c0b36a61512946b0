//! Tracks the damaged engine values (*pieces*) of an open store until `repair` has fixed them.
//!
//! The list is not persisted: after a restart, reads and the scrub find the damage again.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::Revision;

use crate::{codec::Key, walk::Span};

/// Maximum number of tracked pieces. Further ones are found again after these are repaired.
const PIECES_MAX: usize = 1 << 16;

/// The damaged pieces of a store.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// The error message of each piece, by engine key. A block can be listed under any of its
    /// revisions.
    pieces: BTreeMap<Bytes, String>,
    /// The error message of a reader that could not tell which piece is damaged.
    unlocated: Option<String>,
    /// Set by the first finding. Damage tends to affect several pieces, so the whole store should
    /// be verified.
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

    /// Records damage at an unknown location, unless a known piece may explain it.
    pub(crate) fn suspect(&mut self, why: &str) {
        if self.pieces.is_empty() {
            self.wants_search = true;
            self.unlocated = Some(why.to_owned());
        }
    }

    pub(crate) fn wants_search(&self) -> bool {
        self.wants_search
    }

    /// Records that a full search has finished, so that all damage is located.
    pub(crate) fn searched(&mut self) {
        self.wants_search = false;
        self.unlocated = None;
    }

    pub(crate) fn forget(&mut self, key: &[u8]) {
        self.pieces.remove(key);
    }

    pub(crate) fn forget_blocks(&mut self, span: &Span) {
        let range = Key::Block(span.start).to_bytes()..Key::Block(span.end).to_bytes();
        let keys: Vec<_> = self
            .pieces
            .range(range)
            .map(|(key, _)| key.clone())
            .collect();
        keys.iter().for_each(|key| self.forget(key));
    }

    /// Ascending revisions whose blocks are damaged.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = Revision> {
        self.pieces
            .keys()
            .filter_map(|key| match Key::from_bytes(key) {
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

    /// The error message of the first piece, or else of damage that is not located yet.
    pub(crate) fn first(&self) -> Option<&String> {
        self.pieces.values().next().or(self.unlocated.as_ref())
    }
}
