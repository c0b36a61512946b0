//! A node of the tree, and the summary of the values below it.

use std::ops::Add;

// `KeyParts` is a key in two pieces: the common prefix of its page, and its own suffix.
use super::page::{ENTRIES_MAX, ENTRIES_MIN, KeyParts, Page};
use crate::KeyRange;

/// An aggregate of the values below a node. The default is the summary of no values.
pub(crate) trait Summary<V>: Default {
    /// The effect that a change of a value has on a summary. Adding two combines their effects.
    type Change: Copy + Add<Output = Self::Change>;

    /// The summary of a single value.
    fn from_value(value: &V) -> Self;

    /// Adds the summary of other values. Only for computing a new summary: `apply_change` must not
    /// have been called on `self`.
    fn merge(&mut self, other: &Self);

    /// Updates the summary after a change below the node.
    fn apply_change(&mut self, change: Self::Change, is_leaf: bool);

    /// Called after `visit_mut`, which changes values without reporting a `Change`. Copies the
    /// fields that this can affect from a summary that was just computed from the new values.
    fn refresh_after_visit(&mut self, recomputed: &Self);
}

#[derive(Clone, Debug)]
pub(super) struct Node<V, S> {
    pub(super) summary: S,
    pub(super) entries: NodeEntries<V, S>,
}

#[derive(Clone, Debug)]
pub(super) enum NodeEntries<V, S> {
    Leaf(Page<V>),
    /// The keys are lower bounds: a node has the keys from its own bound up to the next one.
    Inner(Page<Node<V, S>>),
}

impl<V, S: Summary<V>> NodeEntries<V, S> {
    pub(super) fn compute_summary(&self) -> S {
        let mut summary = S::default();
        match self {
            NodeEntries::Leaf(page) => {
                for value in &page.values {
                    summary.merge(&S::from_value(value));
                }
            }
            NodeEntries::Inner(page) => {
                for node in &page.values {
                    summary.merge(&node.summary);
                }
            }
        }
        summary
    }
}

impl<V, S: Summary<V>> Default for Node<V, S> {
    fn default() -> Self {
        Node::new(NodeEntries::Leaf(Page::default()))
    }
}

impl<V, S: Summary<V>> Node<V, S> {
    pub(super) fn new(entries: NodeEntries<V, S>) -> Self {
        Node {
            summary: entries.compute_summary(),
            entries,
        }
    }

    fn apply_change(&mut self, change: S::Change) {
        self.summary
            .apply_change(change, matches!(self.entries, NodeEntries::Leaf(_)));
    }

    /// Adds a key. If the node was full, it is split, and the result is the first key of the upper
    /// half and a new node with that half.
    pub(super) fn insert(
        &mut self,
        key: &[u8],
        value: V,
        change: S::Change,
    ) -> Option<(Vec<u8>, Self)> {
        let split = match &mut self.entries {
            NodeEntries::Leaf(page) => page
                .insert_or_split(key, value)
                .map(|(split_key, upper)| (split_key, NodeEntries::Leaf(upper))),
            NodeEntries::Inner(page) => {
                let child = page.child_index(key);
                page.values[child]
                    .insert(key, value, change)
                    .and_then(|(split_key, upper)| page.insert_or_split(&split_key, upper))
                    .map(|(split_key, upper)| (split_key, NodeEntries::Inner(upper)))
            }
        };

        let Some((split_key, upper)) = split else {
            self.apply_change(change);
            return None;
        };
        self.summary = self.entries.compute_summary();
        Some((split_key, Node::new(upper)))
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        match &mut self.entries {
            NodeEntries::Leaf(page) => {
                page.remove(page.find(key).expect("an existing key"));
            }
            NodeEntries::Inner(page) => {
                let child = page.child_index(key);
                page.values[child].remove(key);

                // Try to merge the child with its left sibling, or the first child with the second.
                let right_index = child.max(1);
                if let Some([left, right]) = page.values.get_mut(right_index - 1..=right_index)
                    && left.should_merge(right)
                {
                    let right = page.remove(right_index);
                    page.values[right_index - 1].append(right);
                }
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        match &self.entries {
            NodeEntries::Leaf(page) => page.values.len(),
            NodeEntries::Inner(page) => page.values.len(),
        }
    }

    /// Whether one of the nodes is empty, or is underfull and merging would not soon cause a split.
    fn should_merge(&self, next: &Self) -> bool {
        let smaller_len = self.len().min(next.len());
        let has_room_after_merge = self.len() + next.len() <= ENTRIES_MAX - ENTRIES_MIN;
        smaller_len == 0 || (smaller_len < ENTRIES_MIN && has_room_after_merge)
    }

    /// Adds the entries of the next node, which is on the same level.
    fn append(&mut self, next: Self) {
        match (&mut self.entries, next.entries) {
            (NodeEntries::Leaf(page), NodeEntries::Leaf(next)) => page.append(next),
            (NodeEntries::Inner(page), NodeEntries::Inner(next)) => page.append(next),
            _ => unreachable!("all leaves are on the same level"),
        }
        self.summary = self.entries.compute_summary();
    }

    /// Calls `update` for each entry of a range, and skips subtrees that fail `should_enter`.
    /// Returns the sum of the changes; `None` if nothing has changed.
    pub(super) fn update(
        &mut self,
        range: KeyRange<'_>,
        should_enter: &impl Fn(&S) -> bool,
        update: &mut impl FnMut(KeyParts<'_>, &mut V) -> Option<S::Change>,
    ) -> Option<S::Change> {
        let change = match &mut self.entries {
            NodeEntries::Leaf(page) => {
                let changes = page.key_indexes(range).filter_map(|index| {
                    let (key, value) = page.entry_mut(index);
                    update(key, value)
                });
                changes.reduce(Add::add)?
            }
            NodeEntries::Inner(page) => {
                let children = page.child_indexes(range);
                let children = page.values[children].iter_mut();
                children
                    .filter(|node| should_enter(&node.summary))
                    .filter_map(|node| node.update(range, should_enter, update))
                    .reduce(Add::add)?
            }
        };

        self.apply_change(change);
        Some(change)
    }

    /// Calls `visit` for each entry of a range, and skips subtrees that fail `should_enter`. Stops
    /// and returns false as soon as `visit` does.
    pub(super) fn visit<'a>(
        &'a self,
        range: KeyRange<'_>,
        should_enter: &impl Fn(&S) -> bool,
        visit: &mut impl FnMut(KeyParts<'a>, &'a V) -> bool,
    ) -> bool {
        match &self.entries {
            NodeEntries::Leaf(page) => page
                .key_indexes(range)
                .all(|index| visit(page.key(index), &page.values[index])),
            NodeEntries::Inner(page) => page.values[page.child_indexes(range)]
                .iter()
                .all(|node| !should_enter(&node.summary) || node.visit(range, should_enter, visit)),
        }
    }

    /// Like [`Node::visit`] with mutable values, and refreshes the summaries of the visited nodes.
    pub(super) fn visit_mut(
        &mut self,
        range: KeyRange<'_>,
        should_enter: &impl Fn(&S) -> bool,
        visit: &mut impl FnMut(KeyParts<'_>, &mut V) -> bool,
    ) -> bool {
        let has_reached_end = match &mut self.entries {
            NodeEntries::Leaf(page) => page.key_indexes(range).all(|index| {
                let (key, value) = page.entry_mut(index);
                visit(key, value)
            }),
            NodeEntries::Inner(page) => {
                let children = page.child_indexes(range);
                page.values[children].iter_mut().all(|node| {
                    !should_enter(&node.summary) || node.visit_mut(range, should_enter, visit)
                })
            }
        };

        self.summary
            .refresh_after_visit(&self.entries.compute_summary());
        has_reached_end
    }

    /// Adds up `measure` for the values from `first` up to `end`. A bound is `None` if it is
    /// outside of this node. `cached_sum` reads a subtree's sum from its summary.
    pub(super) fn sum(
        &self,
        first: Option<&[u8]>,
        end: Option<&[u8]>,
        cached_sum: &impl Fn(&S) -> Option<u64>,
        measure: &impl Fn(&V) -> u64,
    ) -> u64 {
        if first.is_none()
            && end.is_none()
            && let Some(sum) = cached_sum(&self.summary)
        {
            return sum;
        }

        match &self.entries {
            NodeEntries::Leaf(page) => {
                let start_index = first.map_or(0, |key| page.lower_bound(key));
                let end_index = end.map_or(page.values.len(), |key| page.lower_bound(key));
                let values = &page.values[start_index..end_index];
                values.iter().map(measure).sum()
            }
            NodeEntries::Inner(page) => {
                let first_child = first.map_or(0, |key| page.child_index(key));
                let last_child = end.map_or(page.values.len() - 1, |key| page.child_index(key));
                let mut total = 0;
                for (index, child) in (first_child..=last_child).zip(&page.values[first_child..]) {
                    let first = if index == first_child { first } else { None };
                    let end = if index == last_child { end } else { None };
                    total += child.sum(first, end, cached_sum, measure);
                }
                total
            }
        }
    }
}
