//! Walks through the index in slices, for questions about many keys: who has which writes, and how large they are.

use bytes::Bytes;

use crate::history::History;
use crate::{KeyRange, Revision, State};

/// A put or a deletion of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyWrite {
    /// Where its record is.
    pub at: Revision,
    /// The version of the key after it: 1 if it created the key, 0 if it deleted it.
    pub version: i64,
    /// The put that it replaced, unless there was none or that has been compacted.
    pub previous: Option<Revision>,
}

impl State {
    /// Shows `visit` the writes of up to `max_keys` keys of a range, including deleted ones, as far as they are not compacted. Those of
    /// a key come newest first, from the revision `through` on, until `visit` returns false. Returns the key to continue with.
    pub fn visit_writes(
        &self,
        keys: KeyRange<'_>,
        max_keys: usize,
        through: i64,
        mut visit: impl FnMut(&[u8], KeyWrite) -> bool,
    ) -> Option<Bytes> {
        self.visit_slice(keys, max_keys, |key, history| {
            for (point, before) in history.kept_through(through, self.compacted) {
                let write = KeyWrite {
                    at: point.revision(),
                    version: point.version,
                    previous: before.map(|before| before.revision()),
                };
                if !visit(key, write) {
                    break;
                }
            }
        })
    }

    /// Shows `visit` each existing one of up to `max_keys` keys, with the bytes of the key and its value. Returns the key to continue
    /// with.
    pub fn visit_sizes(
        &self,
        from: &[u8],
        max_keys: usize,
        mut visit: impl FnMut(&[u8], u64),
    ) -> Option<Bytes> {
        self.visit_slice(KeyRange::From(from), max_keys, |key, history| {
            if let Some(point) = history.live() {
                visit(key, point.bytes());
            }
        })
    }

    fn visit_slice(
        &self,
        keys: KeyRange<'_>,
        mut max_keys: usize,
        mut visit: impl FnMut(&[u8], &History),
    ) -> Option<Bytes> {
        let (KeyRange::One(first) | KeyRange::From(first) | KeyRange::Span(first, _)) = keys else {
            return None;
        };
        let (mut key, mut next) = (Vec::new(), None);
        self.index.visit_all(first, |parts, history| {
            key.clear();
            parts.append_to(&mut key);
            if !keys.contains(&key) {
                return false;
            }
            if max_keys == 0 {
                next = Some(Bytes::copy_from_slice(&key));
                return false;
            }
            max_keys -= 1;
            visit(&key, history);
            true
        });
        next
    }
}
