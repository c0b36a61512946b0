//! Finds the possible origins of unclaimed revisions, which no acknowledged write created.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::known::{Known, Trace};
use super::store::Store;
use crate::call::{Call, CallOp, Span};
use crate::history::{Record, Request};
use crate::lives::{Life, lives};
use crate::names::{Names, owner_key};

/// A possible origin of a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Maker {
    /// The write of this record, which has an unknown outcome.
    Write(usize),
    /// The creation of the owner's key by this attempt to acquire a lock.
    Join(usize),
    /// The deletion of the owner's key, by the end of this attempt to acquire a lock or by this
    /// release.
    Leave(usize),
    /// The expiry or revocation of this lease.
    LeaseEnd(i64),
    /// A client outside the history, at this revision.
    Stranger(u64),
}

impl Maker {
    /// Whether it creates at most one revision. The others are limited by the state: a key that
    /// does not exist cannot be deleted.
    pub(super) fn once(self) -> bool {
        matches!(self, Maker::Write(_) | Maker::LeaseEnd(_))
    }
}

/// The index of a request, and the latest revision that was known before it began. Any revision
/// that it created is newer.
type Asked = (usize, u64);

/// All possible origins of revisions.
pub(super) struct Makers<'a> {
    history: &'a [Record],
    /// Writes with an unknown outcome whose values no client saw. If a client saw one, the revision
    /// of the write is known.
    writes: Vec<Asked>,
    by_value: HashMap<&'a str, Vec<Asked>>,
    /// Writes with an unknown outcome that delete keys.
    deletes: Vec<Asked>,
    /// Attempts to acquire a lock and its releases, by the owner's key.
    joins: HashMap<String, Vec<Asked>>,
    leaves: HashMap<String, Vec<Asked>>,
    /// By lease ID, the time until which the lease certainly exists, in nanoseconds since the run
    /// began.
    leases: BTreeMap<i64, u64>,
}

impl<'a> Makers<'a> {
    pub(super) fn of(
        history: &'a [Record],
        known: &Known,
        traces: &HashMap<u64, Vec<Trace<'a>>>,
        checks_lease_expiry: bool,
    ) -> Makers<'a> {
        let seen: HashSet<&str> = traces
            .values()
            .flatten()
            .filter_map(|trace| trace.put)
            .collect();
        let mut makers = Makers {
            history,
            writes: Vec::new(),
            by_value: HashMap::new(),
            deletes: Vec::new(),
            joins: HashMap::new(),
            leaves: HashMap::new(),
            leases: BTreeMap::new(),
        };
        for (index, record) in history.iter().enumerate() {
            let asked = (index, known.before(record.start_ns));
            match &record.request {
                Request::LockAcquire {
                    name,
                    lease: Some(lease),
                } => {
                    makers.leases.insert(*lease, 0);
                    let key = owner_key(name, *lease);
                    makers.joins.entry(key.clone()).or_default().push(asked);
                    if record.is_unknown() {
                        makers.leaves.entry(key).or_default().push(asked);
                    }
                }
                Request::LockRelease { key, .. } => {
                    makers.leaves.entry(key.clone()).or_default().push(asked)
                }
                Request::LeaseGrant { lease, .. } | Request::LeaseRevoke { lease } => {
                    makers.leases.insert(*lease, 0);
                }
                Request::Put {
                    lease: Some(lease), ..
                } => {
                    makers.leases.insert(*lease, 0);
                }
                _ => {}
            }
            if record.is_unknown() {
                makers.add_write(asked, &seen);
            }
        }
        if checks_lease_expiry {
            let until = |(lease, life): (i64, Life<'_>)| (lease, life.certain_until_ns());
            makers.leases.extend(lives(history).into_iter().map(until));
        }
        makers
    }

    fn add_write(&mut self, asked: Asked, seen: &HashSet<&str>) {
        let Some(call) = Call::of(&self.history[asked.0].request).filter(Call::may_write) else {
            return;
        };
        let acts = || call.then.iter().chain(&call.otherwise);
        if acts().any(|act| matches!(act, CallOp::Delete(_))) {
            self.deletes.push(asked);
        }
        let values: HashSet<&'a str> = acts()
            .filter_map(|act| match act {
                CallOp::Put { value, .. } => Some(*value),
                _ => None,
            })
            .collect();
        if values.iter().all(|value| !seen.contains(value)) {
            self.writes.push(asked);
        }
        for value in values {
            self.by_value.entry(value).or_default().push(asked);
        }
    }

    /// The possible origins of `revision`, the most likely ones first. `traces` are the changes
    /// that clients saw at this revision, `store` is the state before it, and `by_ns` is the time
    /// at which it certainly existed.
    pub(super) fn of_revision(
        &self,
        revision: u64,
        by_ns: Option<u64>,
        traces: &[Trace<'a>],
        store: &Store<'a>,
    ) -> Vec<Maker> {
        let of_key =
            |of: &HashMap<String, Vec<Asked>>, key: &str| of.get(key).cloned().unwrap_or_default();
        let of_all = |of: &HashMap<String, Vec<Asked>>| of.values().flatten().copied().collect();
        let (writes, joins, leaves) = match traces {
            [] => (&self.writes[..], of_all(&self.joins), of_all(&self.leaves)),
            [
                Trace {
                    key,
                    put: Some(value),
                },
                ..,
            ] => {
                let writes = self.by_value.get(value).map_or(&[][..], Vec::as_slice);
                (writes, of_key(&self.joins, key), Vec::new())
            }
            [Trace { key, put: None }, ..] => {
                (&self.deletes[..], Vec::new(), of_key(&self.leaves, key))
            }
        };
        let began = |asked: &&Asked| asked.1 < revision;
        // If an answered request took effect, it did so at the revision of its response.
        let here = |asked: &&Asked| {
            let answer = self.history[asked.0].answer();
            answer.is_none_or(|answer| answer.revision == revision)
        };
        let mut makers: Vec<Maker> = writes
            .iter()
            .filter(began)
            .map(|asked| Maker::Write(asked.0))
            .collect();
        makers.extend(joins.iter().filter(began).map(|asked| Maker::Join(asked.0)));
        let leaves = leaves.iter().filter(began).filter(here);
        makers.extend(leaves.map(|asked| Maker::Leave(asked.0)));
        if traces.iter().all(|trace| trace.put.is_none()) {
            let attached = store.leases_of(traces.first().map(|trace| trace.key));
            let may_end = |lease: &i64| {
                let until_ns = self.leases.get(lease);
                until_ns.is_some_and(|until_ns| by_ns.is_none_or(|by_ns| *until_ns <= by_ns))
            };
            makers.extend(attached.into_iter().filter(may_end).map(Maker::LeaseEnd));
        }
        makers
    }

    /// Applies the changes of `maker` as `revision`.
    pub(super) fn make(&self, maker: Maker, revision: u64, store: &mut Store<'a>) {
        match maker {
            Maker::Write(index) => {
                if let Some(call) = Call::of(&self.history[index].request) {
                    store.execute(&call, revision);
                }
            }
            Maker::Join(index) => {
                if let Request::LockAcquire {
                    name,
                    lease: Some(lease),
                } = &self.history[index].request
                    && store.is_absent(&owner_key(name, *lease))
                {
                    store.put(&owner_key(name, *lease), "", Some(*lease), revision);
                }
            }
            Maker::Leave(index) => match &self.history[index].request {
                Request::LockAcquire {
                    name,
                    lease: Some(lease),
                } => {
                    store.delete(Span::Key(&owner_key(name, *lease)), revision);
                }
                Request::LockRelease { key, .. } => {
                    store.delete(Span::Key(key), revision);
                }
                _ => {}
            },
            Maker::LeaseEnd(lease) => store.end_lease(lease, revision),
            Maker::Stranger(_) => {}
        }
    }

    /// Whether `one` can replace `other` without affecting later choices, provided that both make
    /// the same changes.
    pub(super) fn as_good(&self, one: Maker, other: Maker) -> bool {
        match (one, other) {
            (Maker::Write(one), Maker::Write(other)) => {
                self.history[one].request == self.history[other].request
            }
            _ => !one.once(),
        }
    }

    /// Describes which operations wrote a value, for explanations.
    pub(super) fn origin(&self, value: &str) -> String {
        let wrote = |record: &&Record| {
            Call::of(&record.request).is_some_and(|call| {
                let puts = |act: &CallOp<'_>| matches!(act, CallOp::Put { value: put, .. } if *put == value);
                call.then.iter().chain(&call.otherwise).any(puts)
            })
        };
        let origins: Vec<String> = self
            .history
            .iter()
            .filter(wrote)
            .map(ToString::to_string)
            .collect();
        if origins.is_empty() {
            "no client wrote that value".into()
        } else {
            format!("that value was written by:\n{}", origins.join("\n"))
        }
    }
}

/// Whether the changes since `done_from` include everything that clients saw.
pub(super) fn shows(
    store: &Store<'_>,
    done_from: usize,
    traces: &[Trace<'_>],
    names: &Names,
) -> bool {
    traces.iter().all(|trace| {
        store.changes[done_from..].iter().any(|change| {
            names.name(change.key) == trace.key
                && change.after.map(|after| after.value) == trace.put
        })
    })
}
