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

/// An undo, revert or import of the checked keys.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rewrite {
    /// Reverses a revision. If its keys have changed since, the request is refused unless the flag
    /// (force) is set.
    Undo(u64, bool),
    /// Restores all keys to their state at a revision.
    Revert(u64),
    /// Writes these keys. If the flag (prune) is set, all other keys are deleted.
    Import(Contents, bool),
}

/// The outcome of a request, as its client saw it.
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

/// A request that may have been executed.
#[derive(Clone, Copy)]
struct UnknownRequest<'a> {
    rewrite: &'a Rewrite,
    /// The revision that the request is assumed to have written.
    assigned_revision: Option<u64>,
}

/// The contents of the keys at every revision.
struct HistoryModel<'a> {
    writes: &'a Writes,
    /// The contents after each of these revisions.
    contents: BTreeMap<u64, Contents>,
}

impl HistoryModel<'_> {
    fn new(writes: &Writes) -> HistoryModel<'_> {
        let mut current = Contents::new();
        let mut contents = BTreeMap::from([(0, current.clone())]);
        for (revision, writes) in writes {
            for (key, value) in writes {
                put_or_delete(&mut current, key, value.as_ref());
            }
            contents.insert(*revision, current.clone());
        }
        HistoryModel { writes, contents }
    }

    fn contents_at(&self, revision: u64) -> &Contents {
        let entry = self.contents.range(..=revision).next_back();
        let (_, contents) = entry.expect("revision 0 is there");
        contents
    }

    /// The contents after executing a request on those at `revision`; `None` if it must be refused.
    fn expected_contents(&self, rewrite: &Rewrite, revision: u64) -> Option<Contents> {
        let mut contents = self.contents_at(revision).clone();
        match rewrite {
            Rewrite::Undo(target, _) | Rewrite::Revert(target) if *target > revision => {
                return None;
            }
            Rewrite::Undo(undone, force) => {
                for (key, value) in self.writes.get(undone).into_iter().flatten() {
                    if !force && contents.get(key) != value.as_ref() {
                        return None;
                    }
                    put_or_delete(&mut contents, key, self.contents_at(undone - 1).get(key));
                }
            }
            Rewrite::Revert(target) => contents.clone_from(self.contents_at(*target)),
            Rewrite::Import(keys, prune) if *prune => contents.clone_from(keys),
            Rewrite::Import(keys, _) => contents.extend(keys.clone()),
        }
        Some(contents)
    }

    /// Whether a request would have made exactly the changes of a revision.
    fn explains_revision(&self, rewrite: &Rewrite, revision: u64) -> bool {
        self.writes.contains_key(&revision)
            && self.expected_contents(rewrite, revision - 1).as_ref()
                == Some(self.contents_at(revision))
    }

    /// Assigns a request with an unknown outcome to a revision that it explains, and returns
    /// whether there is one. A request that is already assigned can be taken if another request is
    /// found for its revision, as in the augmenting-path algorithm for bipartite matching. `tried`
    /// has the indexes that this search has visited.
    fn assign_request(
        &self,
        revision: u64,
        unknown_requests: &mut [UnknownRequest<'_>],
        tried: &mut BTreeSet<usize>,
    ) -> bool {
        for index in 0..unknown_requests.len() {
            let UnknownRequest {
                rewrite,
                assigned_revision,
            } = unknown_requests[index];
            let is_assignable = self.explains_revision(rewrite, revision)
                && tried.insert(index)
                && assigned_revision.is_none_or(|assigned_revision| {
                    self.assign_request(assigned_revision, unknown_requests, tried)
                });
            if is_assignable {
                unknown_requests[index].assigned_revision = Some(revision);
                return true;
            }
        }
        false
    }
}

fn put_or_delete(contents: &mut Contents, key: &str, value: Option<&String>) {
    match value {
        Some(value) => contents.insert(key.to_owned(), value.clone()),
        None => contents.remove(key),
    };
}

/// Checks that each request had the effect that its outcome reports, in a single revision, and that
/// the requests explain all `writes`. Nothing else may write these keys, and none may have a lease.
///
/// # Errors
/// The first violation.
pub fn check(requests: &[(Rewrite, Ending)], writes: &Writes) -> Result<(), String> {
    let model = HistoryModel::new(writes);
    let mut unexplained: BTreeSet<u64> = writes.keys().copied().collect();
    let mut unknown_requests = Vec::new();

    for (rewrite, outcome) in requests {
        let is_consistent = match *outcome {
            Ending::Wrote(revision) => {
                model.explains_revision(rewrite, revision) && unexplained.remove(&revision)
            }
            Ending::Needless(revision) => {
                model.expected_contents(rewrite, revision).as_ref()
                    == Some(model.contents_at(revision))
            }
            Ending::Refused => true,
            Ending::Unknown => {
                unknown_requests.push(UnknownRequest {
                    rewrite,
                    assigned_revision: None,
                });
                true
            }
        };
        if !is_consistent && let Ending::Wrote(revision) | Ending::Needless(revision) = outcome {
            return Err(format!(
                "{rewrite:?}: {outcome:?}, but the keys are {:?} then",
                model.contents_at(*revision)
            ));
        }
    }

    for revision in unexplained {
        if !model.assign_request(revision, &mut unknown_requests, &mut BTreeSet::new()) {
            return Err(format!(
                "no request explains revision {revision}: {:?}",
                writes[&revision]
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_revision_must_be_explained_by_exactly_one_request() {
        let prune = false;
        let forced_undo = |revision| Rewrite::Undo(revision, true);
        let unforced_undo = |revision| Rewrite::Undo(revision, false);
        let import =
            |value: &str| Rewrite::Import([("a".to_owned(), value.to_owned())].into(), prune);
        // Two imports set the key at revisions 2 and 3. The cases must explain its deletion at 5.
        let values = [(2, Some("1")), (3, Some("2")), (5, None)];
        let writes: Writes = values
            .map(|(revision, value)| (revision, vec![("a".to_owned(), value.map(str::to_owned))]))
            .into();
        let passes_with = |later_requests: &[(Rewrite, Ending)]| {
            let imports = [
                (import("1"), Ending::Wrote(2)),
                (import("2"), Ending::Unknown),
            ];
            check(&[&imports, later_requests].concat(), &writes).is_ok()
        };

        assert!(passes_with(&[(Rewrite::Revert(1), Ending::Wrote(5))]));
        assert!(passes_with(&[
            (forced_undo(2), Ending::Unknown),
            (Rewrite::Revert(3), Ending::Needless(4))
        ]));

        assert!(
            !passes_with(&[(unforced_undo(2), Ending::Wrote(5))]),
            "it has changed since"
        );
        assert!(
            !passes_with(&[(unforced_undo(3), Ending::Wrote(5))]),
            "another value"
        );
        // No request explains revision 5.
        assert!(!passes_with(&[(Rewrite::Revert(1), Ending::Refused)]));
        // Two requests claim revision 5.
        assert!(!passes_with(&[
            (Rewrite::Revert(1), Ending::Wrote(5)),
            (Rewrite::Revert(1), Ending::Wrote(5))
        ]));
        // At revision 4, a revert to revision 2 would have changed the key.
        assert!(!passes_with(&[
            (Rewrite::Revert(1), Ending::Wrote(5)),
            (Rewrite::Revert(2), Ending::Needless(4))
        ]));
    }
}
