//! Builds a tree from keys in ascending order, level by level and without searching.

use super::node::{Entries, Node, Summary};
use super::page::{ENTRIES_MAX, Page};

/// Entries per page. There is room for more, or the first insertions would split a page each.
pub(super) const ENTRIES: usize = ENTRIES_MAX - ENTRIES_MAX / 8;

/// The pages of one level.
#[derive(Debug)]
pub(crate) struct Builder<V> {
    full: Vec<Page<V>>,
    /// Has whole keys, because its prefix is not known yet.
    open: Page<V>,
}

impl<V> Default for Builder<V> {
    fn default() -> Self {
        Builder {
            full: Vec::new(),
            open: Page::default(),
        }
    }
}

impl<V> Builder<V> {
    /// Adds a key, which must be greater than the previous one.
    pub(crate) fn push(&mut self, key: &[u8], value: V) {
        self.open.push(key, value);
        if self.open.is_full(ENTRIES) {
            self.full.push(self.open.take_from(0));
        }
    }

    /// Returns the root.
    pub(super) fn finish<S: Summary<V>>(self) -> Node<V, S> {
        let mut level = self.parents(Entries::Leaf);
        while level.open.values.len() > 1 || !level.full.is_empty() {
            level = level.parents(Entries::Inner);
        }
        level.open.values.pop().unwrap_or_default()
    }

    /// The next level, which has an entry for each page of this one.
    fn parents<L, S: Summary<L>>(
        mut self,
        entries: fn(Page<V>) -> Entries<L, S>,
    ) -> Builder<Node<L, S>> {
        if !self.open.values.is_empty() {
            self.full.push(self.open.take_from(0));
        }
        let mut parents = Builder::default();
        for (place, page) in self.full.into_iter().enumerate() {
            let bound = if place == 0 {
                Vec::new()
            } else {
                page.key(0).to_vec()
            };
            parents.push(&bound, Node::new(entries(page)));
        }
        parents
    }
}
