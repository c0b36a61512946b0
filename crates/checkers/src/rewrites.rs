//! Checks undo, revert and import.
//!
//! These requests write old values again, so a value does not identify its write, as the other
//! checkers assume. This checker instead reads all writes of some keys from the store, and requires
//! that exactly one request explains each revision.

use std::collections::{BTreeMap, BTreeSet};

/// The keys with their values.
pub type Contents = BTreeMap<String, String>;
/// The writes of each revision that has any: a key, and its value unless it is deleted.
pub type Writes = BTreeMap<u64, Vec<(String, Option<String>)>>;

/// A request for the keys.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rewrite {
    /// Reverses a revision, even if its keys have changed since if the flag is set.
    Undo(u64, bool),
    /// Makes all keys what they were at a revision.
    Revert(u64),
    /// Writes these keys, and deletes all others if the flag is set.
    Import(Contents, bool),
}

/// What the client of a request has learned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ending {
    /// The request wrote this revision.
    Wrote(u64),
    /// At this revision, there was nothing to change.
    Needless(u64),
    /// The request was certainly not executed.
    Refused,
    /// The request may have been executed.
    Unknown,
}

struct Model<'a> {
    writes: &'a Writes,
    /// The contents after each of these revisions.
    contents: BTreeMap<u64, Contents>,
}

impl Model<'_> {
    fn new(writes: &Writes) -> Model<'_> {
        let mut now = Contents::new();
        let mut contents = BTreeMap::from([(0, now.clone())]);
        for (revision, writes) in writes {
            writes
                .iter()
                .for_each(|(key, value)| set(&mut now, key, value.as_ref()));
            contents.insert(*revision, now.clone());
        }
        Model { writes, contents }
    }

    fn at(&self, revision: u64) -> &Contents {
        let found = self.contents.range(..=revision).next_back();
        found.expect("revision 0 is there").1
    }

    /// What a request makes of the contents at a revision; `None` if it must be refused.
    fn after(&self, rewrite: &Rewrite, revision: u64) -> Option<Contents> {
        let mut contents = self.at(revision).clone();
        match rewrite {
            Rewrite::Undo(past, _) | Rewrite::Revert(past) if *past > revision => return None,
            Rewrite::Undo(undone, force) => {
                for (key, value) in self.writes.get(undone).into_iter().flatten() {
                    if !force && contents.get(key) != value.as_ref() {
                        return None;
                    }
                    set(&mut contents, key, self.at(undone - 1).get(key));
                }
            }
            Rewrite::Revert(to) => contents.clone_from(self.at(*to)),
            Rewrite::Import(keys, true) => contents.clone_from(keys),
            Rewrite::Import(keys, false) => contents.extend(keys.clone()),
        }
        Some(contents)
    }

    fn explains(&self, rewrite: &Rewrite, revision: u64) -> bool {
        self.writes.contains_key(&revision)
            && self.after(rewrite, revision - 1).as_ref() == Some(self.at(revision))
    }

    /// Finds one of the `unknown` requests for a revision, if necessary by reassigning the requests
    /// of other revisions.
    fn assign(
        &self,
        revision: u64,
        unknown: &mut [(&Rewrite, Option<u64>)],
        tried: &mut BTreeSet<usize>,
    ) -> bool {
        (0..unknown.len()).any(|at| {
            let (rewrite, holder) = unknown[at];
            let is_free = self.explains(rewrite, revision)
                && tried.insert(at)
                && holder.is_none_or(|holder| self.assign(holder, unknown, tried));
            if is_free {
                unknown[at].1 = Some(revision);
            }
            is_free
        })
    }
}

fn set(contents: &mut Contents, key: &str, value: Option<&String>) {
    match value {
        Some(value) => contents.insert(key.to_owned(), value.clone()),
        None => contents.remove(key),
    };
}

/// Checks that the requests, which are all that wrote these keys, have done what they say, each in
/// one revision. No key may have a lease.
///
/// # Errors
/// The first violation.
pub fn check(requests: &[(Rewrite, Ending)], writes: &Writes) -> Result<(), String> {
    let model = Model::new(writes);
    let mut unexplained: BTreeSet<u64> = writes.keys().copied().collect();
    let mut unknown = Vec::new();
    for (rewrite, ending) in requests {
        let is_right = match *ending {
            Ending::Wrote(revision) => {
                model.explains(rewrite, revision) && unexplained.remove(&revision)
            }
            Ending::Needless(revision) => {
                model.after(rewrite, revision).as_ref() == Some(model.at(revision))
            }
            Ending::Refused => true,
            Ending::Unknown => {
                unknown.push((rewrite, None));
                true
            }
        };
        if !is_right && let Ending::Wrote(revision) | Ending::Needless(revision) = ending {
            return Err(format!(
                "{rewrite:?}: {ending:?}, but the keys are {:?} then",
                model.at(*revision)
            ));
        }
    }
    let stray = unexplained
        .into_iter()
        .find(|revision| !model.assign(*revision, &mut unknown, &mut BTreeSet::new()));
    stray.map_or(Ok(()), |revision| {
        Err(format!(
            "no request explains revision {revision}: {:?}",
            writes[&revision]
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_revision_needs_a_request_that_makes_it() {
        let import =
            |value: &str| Rewrite::Import([("a".to_owned(), value.to_owned())].into(), false);
        let values = [(2, Some("1")), (3, Some("2")), (5, None)];
        let writes: Writes = values
            .map(|(revision, value)| (revision, vec![("a".to_owned(), value.map(str::to_owned))]))
            .into();
        let with = |last: &[(Rewrite, Ending)]| {
            let first = [
                (import("1"), Ending::Wrote(2)),
                (import("2"), Ending::Unknown),
            ];
            check(&[&first, last].concat(), &writes).is_ok()
        };
        assert!(with(&[(Rewrite::Revert(1), Ending::Wrote(5))]));
        assert!(with(&[
            (Rewrite::Undo(2, true), Ending::Unknown),
            (Rewrite::Revert(3), Ending::Needless(4))
        ]));
        assert!(
            !with(&[(Rewrite::Undo(2, false), Ending::Wrote(5))]),
            "it has changed since"
        );
        assert!(
            !with(&[(Rewrite::Undo(3, false), Ending::Wrote(5))]),
            "another value"
        );
        assert!(!with(&[(Rewrite::Revert(1), Ending::Refused)]));
        assert!(!with(&[
            (Rewrite::Revert(1), Ending::Wrote(5)),
            (Rewrite::Revert(1), Ending::Wrote(5))
        ]));
        assert!(!with(&[
            (Rewrite::Revert(1), Ending::Wrote(5)),
            (Rewrite::Revert(2), Ending::Needless(4))
        ]));
    }
}
