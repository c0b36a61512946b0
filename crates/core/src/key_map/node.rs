//! A node of the tree, and the summary of the values below it.

use std::ops::Add;

use super::page::{ENTRIES_MAX, ENTRIES_MIN, KeyParts, Page};
use crate::KeyRange;

/// What a node knows about the values below it. The default is the summary of no values.
pub(crate) trait Summary<V>: Default {
    /// What happened to a value. The sum of two is what happened to two values.
    type Change: Copy + Add<Output = Self::Change>;

    fn of(value: &V) -> Self;

    /// Includes other values, in a summary that has not noted any changes yet.
    fn add(&mut self, other: &Self);

    /// Follows a change below the node.
    fn note(&mut self, change: Self::Change, is_leaf: bool);

    /// Adopts the bounds of a summary that was just computed from the same values.
    fn tighten(&mut self, fresh: &Self);
}

#[derive(Clone, Debug)]
pub(super) struct Node<V, S> {
    pub(super) summary: S,
    pub(super) entries: Entries<V, S>,
}

#[derive(Clone, Debug)]
pub(super) enum Entries<V, S> {
    Leaf(Page<V>),
    /// The keys are lower bounds: a node has the keys from its own bound up to the next one.
    Inner(Page<Node<V, S>>),
}

impl<V, S: Summary<V>> Entries<V, S> {
    pub(super) fn summary(&self) -> S {
        let mut summary = S::default();
        match self {
            Entries::Leaf(page) => page
                .values
                .iter()
                .for_each(|value| summary.add(&S::of(value))),
            Entries::Inner(page) => page
                .values
                .iter()
                .for_each(|node| summary.add(&node.summary)),
        }
        summary
    }
}

impl<V, S: Summary<V>> Default for Node<V, S> {
    fn default() -> Self {
        Node::new(Entries::Leaf(Page::default()))
    }
}

impl<V, S: Summary<V>> Node<V, S> {
    pub(super) fn new(entries: Entries<V, S>) -> Self {
        Node {
            summary: entries.summary(),
            entries,
        }
    }

    fn note(&mut self, change: S::Change) {
        self.summary
            .note(change, matches!(self.entries, Entries::Leaf(_)));
    }

    /// Adds a key. If the node was full, returns its upper half, with the lower bound.
    pub(super) fn insert(
        &mut self,
        key: &[u8],
        value: V,
        change: S::Change,
    ) -> Option<(Vec<u8>, Self)> {
        let upper = match &mut self.entries {
            Entries::Leaf(page) => page
                .add(key, value)
                .map(|(bound, upper)| (bound, Entries::Leaf(upper))),
            Entries::Inner(page) => {
                let child = page.child(key);
                page.values[child]
                    .insert(key, value, change)
                    .and_then(|(bound, upper)| page.add(&bound, upper))
                    .map(|(bound, upper)| (bound, Entries::Inner(upper)))
            }
        };
        match upper {
            Some(_) => self.summary = self.entries.summary(),
            None => self.note(change),
        }
        upper.map(|(bound, upper)| (bound, Node::new(upper)))
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        match &mut self.entries {
            Entries::Leaf(page) => {
                page.remove(page.find(key).expect("an existing key"));
            }
            Entries::Inner(page) => {
                let child = page.child(key);
                page.values[child].remove(key);
                let upper = child.max(1);
                if let Some([lower, next]) = page.values.get_mut(upper - 1..=upper)
                    && lower.can_absorb(next)
                {
                    let next = page.remove(upper);
                    page.values[upper - 1].append(next);
                }
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        match &self.entries {
            Entries::Leaf(page) => page.values.len(),
            Entries::Inner(page) => page.values.len(),
        }
    }

    fn can_absorb(&self, next: &Self) -> bool {
        let own = self.len();
        let more = next.len();
        own.min(more) == 0 || own.min(more) < ENTRIES_MIN && own + more <= ENTRIES_MAX - ENTRIES_MIN
    }

    /// Adds the entries of the next node, which is on the same level.
    fn append(&mut self, next: Self) {
        match (&mut self.entries, next.entries) {
            (Entries::Leaf(page), Entries::Leaf(next)) => page.append(next),
            (Entries::Inner(page), Entries::Inner(next)) => page.append(next),
            _ => unreachable!("all leaves are on the same level"),
        }
        self.summary = self.entries.summary();
    }

    /// Returns the sum of the changes.
    pub(super) fn update(
        &mut self,
        range: KeyRange<'_>,
        update: &mut impl FnMut(KeyParts<'_>, &mut V) -> Option<S::Change>,
    ) -> Option<S::Change> {
        let change = match &mut self.entries {
            Entries::Leaf(page) => {
                let changes = page.places(range).filter_map(|place| {
                    let (key, value) = page.entry_mut(place);
                    update(key, value)
                });
                changes.reduce(Add::add)?
            }
            Entries::Inner(page) => {
                let children = page.children(range);
                let children = page.values[children].iter_mut();
                children
                    .filter_map(|node| node.update(range, update))
                    .reduce(Add::add)?
            }
        };
        self.note(change);
        Some(change)
    }

    /// Returns false if `visit` did.
    pub(super) fn visit<'a>(
        &'a self,
        range: KeyRange<'_>,
        enter: &impl Fn(&S) -> bool,
        visit: &mut impl FnMut(KeyParts<'a>, &'a V) -> bool,
    ) -> bool {
        match &self.entries {
            Entries::Leaf(page) => page
                .places(range)
                .all(|place| visit(page.key(place), &page.values[place])),
            Entries::Inner(page) => page.values[page.children(range)]
                .iter()
                .all(|node| !enter(&node.summary) || node.visit(range, enter, visit)),
        }
    }

    /// Returns false if `visit` did.
    pub(super) fn tidy(
        &mut self,
        range: KeyRange<'_>,
        enter: &impl Fn(&S) -> bool,
        visit: &mut impl FnMut(KeyParts<'_>, &mut V) -> bool,
    ) -> bool {
        let is_complete = match &mut self.entries {
            Entries::Leaf(page) => page.places(range).all(|place| {
                let (key, value) = page.entry_mut(place);
                visit(key, value)
            }),
            Entries::Inner(page) => {
                let children = page.children(range);
                page.values[children]
                    .iter_mut()
                    .all(|node| !enter(&node.summary) || node.tidy(range, enter, visit))
            }
        };
        self.summary.tighten(&self.entries.summary());
        is_complete
    }

    /// Counts from `first` up to `end`. A bound is `None` if it is outside of this node.
    pub(super) fn count(
        &self,
        first: Option<&[u8]>,
        end: Option<&[u8]>,
        known: &impl Fn(&S) -> Option<usize>,
        counts: &impl Fn(&V) -> bool,
    ) -> usize {
        if first.or(end).is_none()
            && let Some(count) = known(&self.summary)
        {
            return count;
        }
        match &self.entries {
            Entries::Leaf(page) => {
                let place = |key| page.find(key).unwrap_or_else(|place| place);
                let values =
                    &page.values[first.map_or(0, place)..end.map_or(page.values.len(), place)];
                values.iter().filter(|value| counts(value)).count()
            }
            Entries::Inner(page) => {
                let from = first.map_or(0, |key| page.child(key));
                let to = end.map_or(page.values.len() - 1, |key| page.child(key));
                let count = |child: usize| {
                    let first = first.filter(|_| child == from);
                    let end = end.filter(|_| child == to);
                    page.values[child].count(first, end, known, counts)
                };
                (from..=to).map(count).sum()
            }
        }
    }
}
