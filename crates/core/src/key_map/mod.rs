//! An ordered map with compressed keys.
//!
//! The map is a B+ tree. Neighbouring keys usually share a prefix, as in
//! `/registry/pods/default/web-1`, so a page stores that prefix once, followed by the suffix of
//! each key:
//!
//! ```text
//! /registry/pods/default/web- │ 1 │ 2 │ 3
//! ```
//!
//! A lookup searches a few hundred neighbouring bytes in each of two to four pages. A B-tree of
//! whole keys, such as the standard library's, reads some twenty keys instead, each from another
//! place in memory, and needs three times as much of it.
//!
//! Every node has a [`Summary`] of the values below it, so that counting and searching can pass
//! over whole subtrees.
//!
//! The key index is the largest part of a server's memory, and no maintained library offers
//! compressed keys with ordered ranges.

mod build;
mod node;
mod page;
#[cfg(test)]
mod tests;

pub(crate) use build::KeyMapBuilder;
pub(crate) use node::Summary;
use node::{Node, NodeEntries};
use page::Page;
// `KeyParts` is a key as the prefix of its page and its own suffix.
pub(crate) use page::{KeyParts, common_prefix_len};

use crate::KeyRange;

/// A B+ tree from keys to values `V`, with a summary `S` of each subtree.
#[derive(Clone, Debug)]
pub(crate) struct KeyMap<V, S> {
    root: Node<V, S>,
}

impl<V, S: Summary<V>> Default for KeyMap<V, S> {
    fn default() -> Self {
        KeyMap {
            root: Node::default(),
        }
    }
}

impl<V: PartialEq, S: Summary<V>> PartialEq for KeyMap<V, S> {
    /// Equal maps can distribute their entries differently.
    fn eq(&self, other: &Self) -> bool {
        self.entries() == other.entries()
    }
}

impl<V: Eq, S: Summary<V>> Eq for KeyMap<V, S> {}

impl<V, S: Summary<V>> From<KeyMapBuilder<V>> for KeyMap<V, S> {
    fn from(builder: KeyMapBuilder<V>) -> Self {
        KeyMap {
            root: builder.finish(),
        }
    }
}

impl<V, S: Summary<V>> KeyMap<V, S> {
    /// The summary of all values.
    pub(crate) fn summary(&self) -> &S {
        &self.root.summary
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&V> {
        let mut node = &self.root;
        loop {
            match &node.entries {
                NodeEntries::Inner(page) => node = &page.values[page.child_index(key)],
                NodeEntries::Leaf(page) => return Some(&page.values[page.find(key).ok()?]),
            }
        }
    }

    /// Adds a key, which must be new. `change` is its effect on the summaries.
    pub(crate) fn insert(&mut self, key: &[u8], value: V, change: S::Change) {
        if let Some((split_key, right)) = self.root.insert(key, value, change) {
            // The root has split, so its halves become the children of a new root. Each child is
            // stored under its lower bound, which is the empty key for the first one.
            let mut page = Page::default();
            page.insert(0, &[], std::mem::take(&mut self.root));
            page.insert(1, &split_key, right);
            self.root = Node::new(NodeEntries::Inner(page));
        }
    }

    /// Removes a key, which must exist. The summaries are not adjusted, so the caller must first
    /// subtract the key from them with [`KeyMap::update`].
    pub(crate) fn remove(&mut self, key: &[u8]) {
        self.root.remove(key);
        if let NodeEntries::Inner(page) = &mut self.root.entries
            && page.values.len() == 1
            && let Some(only_child) = page.values.pop()
        {
            self.root = only_child;
        }
    }

    /// Calls `update` for each entry of a range, in order. `update` returns the change to apply to
    /// the summaries, or `None` if it has not changed the value.
    pub(crate) fn update(
        &mut self,
        range: KeyRange<'_>,
        update: impl FnMut(KeyParts<'_>, &mut V) -> Option<S::Change>,
    ) {
        self.update_subtrees(range, |_| true, update);
    }

    /// Like [`KeyMap::update`], but passes over subtrees for which `should_enter` returns false.
    pub(crate) fn update_subtrees(
        &mut self,
        range: KeyRange<'_>,
        should_enter: impl Fn(&S) -> bool,
        mut update: impl FnMut(KeyParts<'_>, &mut V) -> Option<S::Change>,
    ) {
        self.root.update(range, &should_enter, &mut update);
    }

    /// Calls `visit` for each entry of a range, in order, until it returns false. Passes over
    /// subtrees for which `should_enter` returns false.
    pub(crate) fn visit<'a>(
        &'a self,
        range: KeyRange<'_>,
        should_enter: impl Fn(&S) -> bool,
        mut visit: impl FnMut(KeyParts<'a>, &'a V) -> bool,
    ) {
        self.root.visit(range, &should_enter, &mut visit);
    }

    /// Like [`KeyMap::visit`], but `visit` may change the values. It must only affect those parts
    /// of the summaries that [`Summary::refresh_after_visit`] updates afterwards.
    pub(crate) fn visit_mut(
        &mut self,
        range: KeyRange<'_>,
        should_enter: impl Fn(&S) -> bool,
        mut visit: impl FnMut(KeyParts<'_>, &mut V) -> bool,
    ) {
        self.root.visit_mut(range, &should_enter, &mut visit);
    }

    /// The number of values in a range for which `predicate` holds. `cached_count` returns that
    /// number for a subtree, if its summary has it.
    pub(crate) fn count(
        &self,
        range: KeyRange<'_>,
        cached_count: impl Fn(&S) -> Option<usize>,
        predicate: impl Fn(&V) -> bool,
    ) -> usize {
        let count = self.sum(
            range,
            |summary| cached_count(summary).map(|count| count as u64),
            |value| u64::from(predicate(value)),
        );
        count as usize
    }

    /// Adds up `measure` for the values in a range. `cached_sum` returns that sum for a subtree, if
    /// its summary has it.
    pub(crate) fn sum(
        &self,
        range: KeyRange<'_>,
        cached_sum: impl Fn(&S) -> Option<u64>,
        measure: impl Fn(&V) -> u64,
    ) -> u64 {
        match range {
            KeyRange::One(key) => self.get(key).map_or(0, measure),
            KeyRange::From(first) => self.root.sum(Some(first), None, &cached_sum, &measure),
            KeyRange::Span(first, end) => {
                self.root.sum(Some(first), Some(end), &cached_sum, &measure)
            }
            KeyRange::Nothing => 0,
        }
    }

    fn entries(&self) -> Vec<(Vec<u8>, &V)> {
        let mut entries = Vec::new();
        self.visit(
            KeyRange::From(&[]),
            |_| true,
            |key, value| {
                entries.push((key.to_vec(), value));
                true
            },
        );
        entries
    }
}
