//! Builds a tree from keys in ascending order, level by level and without searching.
//!
//! A `Page` holds the entries of one B-tree node, and stores their common key prefix once. A
//! `Summary` aggregates the values below a node.

use super::node::{Node, NodeEntries, Summary};
use super::page::{ENTRIES_MAX, Page};

/// Entries per page. Pages are not filled completely, so that the first insertion into each does
/// not split it.
pub(super) const ENTRIES_PER_PAGE: usize = ENTRIES_MAX - ENTRIES_MAX / 8;

/// Collects the pages of one level of the tree, starting with the leaves.
#[derive(Debug)]
pub(crate) struct KeyMapBuilder<V> {
    full_pages: Vec<Page<V>>,
    /// The page that is being filled. It stores whole keys, because their common prefix is not
    /// known yet. `split_off(0)` moves them to a page that stores the prefix once.
    open_page: Page<V>,
}

impl<V> Default for KeyMapBuilder<V> {
    fn default() -> Self {
        KeyMapBuilder {
            full_pages: Vec::new(),
            open_page: Page::default(),
        }
    }
}

impl<V> KeyMapBuilder<V> {
    /// Adds a key, which must be greater than the previous one.
    pub(crate) fn push(&mut self, key: &[u8], value: V) {
        self.open_page.push(key, value);
        if self.open_page.is_full(ENTRIES_PER_PAGE) {
            self.full_pages.push(self.open_page.split_off(0));
        }
    }

    /// Builds the levels above the leaves, and returns the root.
    pub(super) fn finish<S: Summary<V>>(self) -> Node<V, S> {
        let mut level = self.into_parent_level(NodeEntries::Leaf);
        // Add levels until one has a single entry, which is the root. An empty map has none.
        while level.open_page.values.len() > 1 || !level.full_pages.is_empty() {
            level = level.into_parent_level(NodeEntries::Inner);
        }
        level.open_page.values.pop().unwrap_or_default()
    }

    /// The next level, which has an entry for each page of this one. `wrap_page` marks a page as a
    /// leaf or an inner page, and `L` is the type of the values in the leaves.
    fn into_parent_level<L, S: Summary<L>>(
        mut self,
        wrap_page: fn(Page<V>) -> NodeEntries<L, S>,
    ) -> KeyMapBuilder<Node<L, S>> {
        if !self.open_page.values.is_empty() {
            self.full_pages.push(self.open_page.split_off(0));
        }

        let mut parents = KeyMapBuilder::default();
        for (index, page) in self.full_pages.into_iter().enumerate() {
            // The first page also receives future keys that are less than all existing ones.
            let lower_bound = if index == 0 {
                Vec::new()
            } else {
                page.key(0).to_vec()
            };
            parents.push(&lower_bound, Node::new(wrap_page(page)));
        }
        parents
    }
}
