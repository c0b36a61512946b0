//! Finds the possible origins of unclaimed revisions, which no acknowledged write created.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::revision_times::{ObservedChange, RevisionTimes};
use super::store::ModelStore;
use crate::call::{CallOp, KeySpan, KvCall};
use crate::history::{Record, Request};
use crate::key_index::{KeyIndex, lock_owner_key};
use crate::lease_lifetime::lease_lifetimes;

/// The earliest end of a lease whose TTL is unknown or is not checked.
const MAY_END_AT_ANY_TIME: u64 = 0;

/// A possible origin of a revision. A `usize` is the index of a request in the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum RevisionOrigin {
    /// This write, which has an unknown outcome.
    Write(usize),
    /// The creation of the owner's key by this attempt to acquire a lock.
    LockKeyCreation(usize),
    /// The deletion of the owner's key, by the end of this attempt to acquire a lock or by this
    /// release.
    LockKeyDeletion(usize),
    /// The expiry or revocation of this lease.
    LeaseEnd(i64),
    /// A client outside the history, at this revision.
    OutsideClient(u64),
}

impl RevisionOrigin {
    /// Whether this origin creates at most one revision. Other origins may be chosen repeatedly, as
    /// long as they change the state each time.
    pub(super) fn is_single_use(self) -> bool {
        matches!(self, RevisionOrigin::Write(_) | RevisionOrigin::LeaseEnd(_))
    }
}

/// A request that may have created an unclaimed revision.
#[derive(Clone, Copy)]
struct CandidateRequest {
    /// The index in the history.
    index: usize,
    /// The latest revision that a client had seen when it began. Any revision that it created is
    /// newer.
    revision_at_start: u64,
}

/// All possible origins of revisions.
pub(super) struct OriginIndex<'a> {
    history: &'a [Record],
    /// Writes with an unknown outcome whose values no client saw. If a client saw one, the revision
    /// of the write is known.
    unseen_writes: Vec<CandidateRequest>,
    /// Writes with an unknown outcome, by each value that they put.
    writes_by_value: HashMap<&'a str, Vec<CandidateRequest>>,
    /// Writes with an unknown outcome that delete keys.
    deletes: Vec<CandidateRequest>,
    /// Attempts to acquire a lock and its releases, by the owner's key.
    lock_attempts: HashMap<String, Vec<CandidateRequest>>,
    lock_releases: HashMap<String, Vec<CandidateRequest>>,
    /// By lease ID, the time until which the lease certainly exists, in nanoseconds since the run
    /// began.
    earliest_lease_ends_ns: BTreeMap<i64, u64>,
}

impl<'a> OriginIndex<'a> {
    pub(super) fn new(
        history: &'a [Record],
        revision_times: &RevisionTimes,
        observed_changes: &HashMap<u64, Vec<ObservedChange<'a>>>,
        checks_lease_expiry: bool,
    ) -> OriginIndex<'a> {
        let seen_values: HashSet<&str> = observed_changes
            .values()
            .flatten()
            .filter_map(|observed| observed.new_value)
            .collect();
        let mut origins = OriginIndex {
            history,
            unseen_writes: Vec::new(),
            writes_by_value: HashMap::new(),
            deletes: Vec::new(),
            lock_attempts: HashMap::new(),
            lock_releases: HashMap::new(),
            earliest_lease_ends_ns: BTreeMap::new(),
        };

        for (index, record) in history.iter().enumerate() {
            let candidate = CandidateRequest {
                index,
                revision_at_start: revision_times.latest_revision_known_before(record.start_ns),
            };
            match &record.request {
                Request::LockAcquire {
                    name,
                    lease: Some(lease),
                } => {
                    origins
                        .earliest_lease_ends_ns
                        .insert(*lease, MAY_END_AT_ANY_TIME);
                    let key = lock_owner_key(name, *lease);
                    origins
                        .lock_attempts
                        .entry(key.clone())
                        .or_default()
                        .push(candidate);
                    // An abandoned attempt may delete the owner's key again.
                    if record.is_unknown() {
                        origins
                            .lock_releases
                            .entry(key)
                            .or_default()
                            .push(candidate);
                    }
                }
                Request::LockRelease { key, .. } => origins
                    .lock_releases
                    .entry(key.clone())
                    .or_default()
                    .push(candidate),
                Request::LeaseGrant { lease, .. } | Request::LeaseRevoke { lease } => {
                    origins
                        .earliest_lease_ends_ns
                        .insert(*lease, MAY_END_AT_ANY_TIME);
                }
                Request::Put {
                    lease: Some(lease), ..
                } => {
                    origins
                        .earliest_lease_ends_ns
                        .insert(*lease, MAY_END_AT_ANY_TIME);
                }
                _ => {}
            }
            if record.is_unknown() {
                origins.add_unknown_write(candidate, &seen_values);
            }
        }

        if checks_lease_expiry {
            for (lease, lifetime) in lease_lifetimes(history) {
                origins
                    .earliest_lease_ends_ns
                    .insert(lease, lifetime.guaranteed_until_ns());
            }
        }
        origins
    }

    fn add_unknown_write(&mut self, candidate: CandidateRequest, seen_values: &HashSet<&str>) {
        let Some(call) =
            KvCall::from_request(&self.history[candidate.index].request).filter(KvCall::may_write)
        else {
            return;
        };

        let ops = || call.then.iter().chain(&call.otherwise);
        if ops().any(|op| matches!(op, CallOp::Delete(_))) {
            self.deletes.push(candidate);
        }

        let values: HashSet<&'a str> = ops()
            .filter_map(|op| match op {
                CallOp::Put { value, .. } => Some(*value),
                _ => None,
            })
            .collect();
        if values.iter().all(|value| !seen_values.contains(value)) {
            self.unseen_writes.push(candidate);
        }
        for value in values {
            self.writes_by_value
                .entry(value)
                .or_default()
                .push(candidate);
        }
    }

    /// The possible origins of `revision`, the most likely ones first. `observed_changes` are the
    /// changes that clients saw at this revision, `store` is the state before it, and
    /// `existed_by_ns` is the time at which it certainly existed.
    pub(super) fn possible_origins(
        &self,
        revision: u64,
        existed_by_ns: Option<u64>,
        observed_changes: &[ObservedChange<'a>],
        store: &ModelStore<'a>,
    ) -> Vec<RevisionOrigin> {
        let for_key = |by_key: &HashMap<String, Vec<CandidateRequest>>, key: &str| {
            by_key.get(key).cloned().unwrap_or_default()
        };
        let for_all_keys = |by_key: &HashMap<String, Vec<CandidateRequest>>| {
            by_key.values().flatten().copied().collect()
        };

        // The first observed change is enough to narrow down the candidates. The replay compares
        // the others after it has applied an origin.
        let (writes, attempts, releases) = match observed_changes {
            [] => (
                &self.unseen_writes[..],
                for_all_keys(&self.lock_attempts),
                for_all_keys(&self.lock_releases),
            ),
            [
                ObservedChange {
                    key,
                    new_value: Some(value),
                },
                ..,
            ] => {
                let writes = self
                    .writes_by_value
                    .get(value)
                    .map_or(&[][..], Vec::as_slice);
                (writes, for_key(&self.lock_attempts, key), Vec::new())
            }
            [
                ObservedChange {
                    key,
                    new_value: None,
                },
                ..,
            ] => (
                &self.deletes[..],
                Vec::new(),
                for_key(&self.lock_releases, key),
            ),
        };

        let began_before_revision =
            |candidate: &&CandidateRequest| candidate.revision_at_start < revision;
        let mut origins = Vec::new();
        for write in writes.iter().filter(began_before_revision) {
            origins.push(RevisionOrigin::Write(write.index));
        }
        for attempt in attempts.iter().filter(began_before_revision) {
            origins.push(RevisionOrigin::LockKeyCreation(attempt.index));
        }
        for release in releases.iter().filter(began_before_revision) {
            // If an answered request took effect, it did so at the revision of its response.
            let response = self.history[release.index].answer();
            if response.is_none_or(|response| response.revision == revision) {
                origins.push(RevisionOrigin::LockKeyDeletion(release.index));
            }
        }

        // The end of a lease only deletes keys, and cannot come before its guaranteed time.
        if observed_changes
            .iter()
            .all(|observed| observed.new_value.is_none())
        {
            // Without an observed key, this returns the leases of all keys.
            let leases =
                store.attached_leases(observed_changes.first().map(|observed| observed.key));
            for lease in leases {
                if let Some(&earliest_end_ns) = self.earliest_lease_ends_ns.get(&lease)
                    && existed_by_ns.is_none_or(|time_ns| earliest_end_ns <= time_ns)
                {
                    origins.push(RevisionOrigin::LeaseEnd(lease));
                }
            }
        }
        origins
    }

    /// Applies the changes of `origin` as `revision`.
    pub(super) fn apply(&self, origin: RevisionOrigin, revision: u64, store: &mut ModelStore<'a>) {
        match origin {
            RevisionOrigin::Write(index) => {
                if let Some(call) = KvCall::from_request(&self.history[index].request) {
                    store.execute(&call, revision);
                }
            }
            RevisionOrigin::LockKeyCreation(index) => {
                if let Request::LockAcquire {
                    name,
                    lease: Some(lease),
                } = &self.history[index].request
                    && store.is_absent(&lock_owner_key(name, *lease))
                {
                    let value = "";
                    store.put(&lock_owner_key(name, *lease), value, Some(*lease), revision);
                }
            }
            RevisionOrigin::LockKeyDeletion(index) => match &self.history[index].request {
                Request::LockAcquire {
                    name,
                    lease: Some(lease),
                } => {
                    store.delete(KeySpan::Key(&lock_owner_key(name, *lease)), revision);
                }
                Request::LockRelease { key, .. } => {
                    store.delete(KeySpan::Key(key), revision);
                }
                _ => {}
            },
            RevisionOrigin::LeaseEnd(lease) => store.end_lease(lease, revision),
            RevisionOrigin::OutsideClient(_) => {}
        }
    }

    /// Whether `chosen` can replace `other` without affecting later choices, provided that both
    /// make the same changes.
    pub(super) fn can_replace(&self, chosen: RevisionOrigin, other: RevisionOrigin) -> bool {
        match (chosen, other) {
            (RevisionOrigin::Write(chosen), RevisionOrigin::Write(other)) => {
                self.history[chosen].request == self.history[other].request
            }
            // An origin that can be used repeatedly is still available after it was chosen.
            _ => !chosen.is_single_use(),
        }
    }

    /// Describes which operations wrote a value, for explanations.
    pub(super) fn describe_writers(&self, value: &str) -> String {
        let mut writers = Vec::new();
        for record in self.history {
            let Some(call) = KvCall::from_request(&record.request) else {
                continue;
            };
            let mut ops = call.then.iter().chain(&call.otherwise);
            if ops.any(|op| matches!(op, CallOp::Put { value: written, .. } if *written == value)) {
                writers.push(record.to_string());
            }
        }

        if writers.is_empty() {
            "no client wrote that value".into()
        } else {
            format!("that value was written by:\n{}", writers.join("\n"))
        }
    }
}

/// Whether the store's changes from `first_change_index` on include everything that clients saw.
pub(super) fn includes_observed_changes(
    store: &ModelStore<'_>,
    first_change_index: usize,
    observed_changes: &[ObservedChange<'_>],
    key_index: &KeyIndex,
) -> bool {
    observed_changes.iter().all(|observed| {
        store.changes[first_change_index..].iter().any(|change| {
            key_index.key(change.key) == observed.key
                && change.after.map(|after| after.value) == observed.new_value
        })
    })
}
