//! Replays the history on a simple model, revision by revision.
//!
//! The position of every acknowledged write and every read follows from the revision in its
//! response. What has to be searched for is the origin of the unclaimed revisions, which no
//! acknowledged write created: a write with an unknown outcome, or the end of a lease. The replay
//! tries the possible origins until nothing contradicts the choice. Operations with unknown
//! outcomes that are not needed are assumed not to have happened.

use std::collections::{HashMap, HashSet};
use std::ops::{Range, RangeInclusive};

use super::key_groups::KeyGroups;
use super::known::{self, Known, Trace};
use super::makers::{self, Maker, Makers};
use super::observed::{Contradiction, Observed};
use super::store::{Change, Difference, Store};
use crate::call::{Call, CallResponse, Span};
use crate::history::{Record, Reply, Request};
use crate::names::{Id, Names};
use crate::outside_writes::OutsideWrites;
use crate::report::Verdict;

/// Revisions that are replayed after the first contradiction before giving up: per revision of the
/// history, and the minimum for short histories.
const AGAIN_PER_REVISION_MAX: u64 = 10;
const AGAIN_MIN: u64 = 200_000;

/// A successful replay.
pub(crate) struct Replayed<'a> {
    /// Every change, in revision order.
    pub(crate) changes: Vec<Change<'a>>,
    /// The leases whose end created a revision, each with that revision.
    pub(crate) lease_ends: Vec<(i64, u64)>,
    /// Number of unclaimed revisions that no client saw and that have more than one possible
    /// origin.
    pub(crate) guesses: u64,
    /// Why it could not be decided whether there is an order that also satisfies locks and leases.
    pub(super) doubt: Option<String>,
}

impl Replayed<'_> {
    /// The verdict for a lock or lease that is wrong in this order. It is undecided if another
    /// order might be valid.
    pub(crate) fn wrong(&self, explanation: String) -> Verdict {
        match &self.doubt {
            None => Verdict::Violation { explanation },
            Some(why) => Verdict::Undecided {
                why: format!("{explanation}\n(another order of events might explain it: {why})"),
            },
        }
    }
}

/// Why a replay failed.
pub(super) enum Failure {
    Violation(String),
    Undecided(String),
}

/// The input of a replay.
pub(super) struct Replay<'r, 'a> {
    pub(super) history: &'a [Record],
    pub(super) names: &'a Names,
    pub(super) known: &'r Known,
    pub(super) writers: &'r HashMap<u64, usize>,
    /// The writes of clients outside the history, if there are such clients.
    pub(super) strangers: Option<&'r OutsideWrites>,
    /// Whether the owner of a lock must have the oldest key of that lock.
    pub(super) checks_lock_order: bool,
    /// Whether a lease must not end early.
    pub(super) checks_lease_expiry: bool,
    /// What watches and reads show about the changes.
    pub(super) observed: Observed<'a>,
}

impl<'a> Replay<'_, 'a> {
    /// Replays the history with the reads that `include` accepts.
    pub(super) fn run(&self, include: impl Fn(&Record) -> bool) -> Result<Replayed<'a>, Failure> {
        let reads = reads(self.history, include);
        let traces = known::traces(self.history, self.writers);
        let base = base(self.writers, &traces, self.history);
        let failure = match self.run_from(base + 1, base, reads.clone(), traces.clone()) {
            Ok(replayed) => return Ok(replayed),
            Err(failure) => failure,
        };
        // Unacknowledged writes may have come before all other writes, and their effects may be
        // visible later.
        let unheard = unheard_before(base, self.history, self.known);
        if unheard == 0 {
            return Err(failure);
        }
        match (
            self.run_from(base.saturating_sub(unheard) + 1, base, reads, traces),
            failure,
        ) {
            (Ok(replayed), _) => Ok(replayed),
            (Err(Failure::Undecided(_)), Failure::Violation(why)) => {
                Err(Failure::Violation(format!(
                    "{why}\n(unless unacknowledged writes came before revision {base}: too many possibilities to check)"
                )))
            }
            (Err(_), failure) => Err(failure),
        }
    }

    /// Replays the history from a revision on. Clients outside the history could have created the
    /// revisions up to `base`.
    fn run_from(
        &self,
        first: u64,
        base: u64,
        reads: Vec<(u64, usize)>,
        traces: HashMap<u64, Vec<Trace<'a>>>,
    ) -> Result<Replayed<'a>, Failure> {
        let last = self
            .known
            .last()
            .max(traces.keys().copied().max().unwrap_or(0));
        let mut run = Run {
            replay: self,
            makers: Makers::of(self.history, self.known, &traces, self.checks_lease_expiry),
            strangers_until: base,
            reads,
            traces,
            store: Store::new(self.names),
            made: Vec::new(),
            used: HashSet::new(),
            choices: Vec::new(),
            key_groups: KeyGroups::of(self.history, self.names),
            wrong: HashSet::new(),
            again: 0,
            again_max: AGAIN_MIN.max((last + 1 - first) * AGAIN_PER_REVISION_MAX),
            furthest: None,
        };
        run.read_before(first)
            .map_err(|wrong| Failure::Violation(wrong.why))?;
        run.replay(first..=last)?;
        Ok(Replayed {
            lease_ends: run.lease_ends(),
            guesses: run
                .choices
                .iter()
                .filter(|choice| !run.traces.contains_key(&choice.revision))
                .count() as u64,
            changes: run.store.changes,
            doubt: None,
        })
    }
}

/// All answered operations that show the state at a revision, sorted by that revision: operations
/// that changed nothing, and operations on locks and leases.
fn reads(history: &[Record], include: impl Fn(&Record) -> bool) -> Vec<(u64, usize)> {
    let mut reads: Vec<(u64, usize)> = Vec::new();
    for (index, record) in history.iter().enumerate() {
        let Some(answer) = record.answer() else {
            continue;
        };
        let says = match CallResponse::of(record) {
            Some(said) => !said.wrote() && include(record),
            None => Remains::of(record).is_some(),
        };
        if says {
            reads.push((record.request.as_of().unwrap_or(answer.revision), index));
        }
    }
    reads.sort_unstable();
    reads
}

/// What the response of a lock or lease operation shows about the state at its revision.
enum Remains<'a> {
    /// The owner's key of this lock was created at this revision and is the oldest one of the lock.
    Held(&'a str, &'a str, u64),
    /// This owner's key does not exist.
    Free(&'a str),
    /// No key is attached to this revoked lease.
    Nothing(i64),
}

impl<'a> Remains<'a> {
    fn of(record: &'a Record) -> Option<Remains<'a>> {
        match (&record.request, &record.answer()?.reply) {
            (Request::LockAcquire { name, .. }, Reply::Lock { key, fencing }) => {
                Some(Remains::Held(name, key, *fencing))
            }
            (Request::LockRelease { key, .. }, Reply::LockReleased) => Some(Remains::Free(key)),
            (Request::LeaseRevoke { lease }, Reply::LeaseRevoked) => Some(Remains::Nothing(*lease)),
            _ => None,
        }
    }
}

/// The revision before everything in the history. The keys of the run do not exist at that
/// revision, unless an unacknowledged write came before.
fn base(
    writers: &HashMap<u64, usize>,
    traces: &HashMap<u64, Vec<Trace<'_>>>,
    history: &[Record],
) -> u64 {
    let made = writers
        .keys()
        .chain(traces.keys())
        .map(|revision| revision - 1);
    let read = history
        .iter()
        .filter(|record| record.request.as_of().is_none())
        .filter_map(|record| {
            CallResponse::of(record)
                .and(record.answer())
                .map(|answer| answer.revision)
        });
    made.min().into_iter().chain(read.min()).min().unwrap_or(0)
}

/// The maximum number of revisions up to `base` that unacknowledged operations could have created.
fn unheard_before(base: u64, history: &[Record], known: &Known) -> u64 {
    let unheard = |record: &&Record| record.is_unknown() && known.before(record.start_ns) < base;
    let made = |record: &Record| match &record.request {
        // The end of the attempt or of the lease deletes the key again.
        Request::LockAcquire { .. } | Request::Put { lease: Some(_), .. } => 2,
        request => u64::from(Call::of(request).is_some_and(|call| call.may_write())),
    };
    history.iter().filter(unheard).map(made).sum()
}

/// A revision with several possible origins.
struct Choice {
    revision: u64,
    /// Number of changes before this revision.
    changes: usize,
    /// The origins that were not tried yet, the next one last.
    others: Vec<Maker>,
}

struct Run<'r, 'a> {
    replay: &'r Replay<'r, 'a>,
    makers: Makers<'a>,
    /// Any revision up to this one can predate the history.
    strangers_until: u64,
    reads: Vec<(u64, usize)>,
    traces: HashMap<u64, Vec<Trace<'a>>>,
    store: Store<'a>,
    made: Vec<(u64, Maker)>,
    used: HashSet<Maker>,
    choices: Vec<Choice>,
    key_groups: KeyGroups,
    /// The groups of keys with contradictions; `None` stands for all groups.
    wrong: HashSet<Option<Id>>,
    /// Number of revisions replayed since the first contradiction.
    again: u64,
    again_max: u64,
    furthest: Option<(u64, String)>,
}

/// A contradiction in an order.
struct Wrong {
    why: String,
    /// The affected keys; empty if it could be any.
    keys: Vec<Range<Id>>,
}

impl<'a> Run<'_, 'a> {
    /// Replays these revisions.
    fn replay(&mut self, revisions: RangeInclusive<u64>) -> Result<(), Failure> {
        let mut revision = *revisions.start();
        while revisions.contains(&revision) {
            let made = match self.replay.writers.get(&revision) {
                Some(&writer) => self.write(writer, revision),
                None => self.choose(revision),
            };
            self.again += u64::from(self.furthest.is_some());
            match made {
                Ok(()) => revision += 1,
                Err(wrong) => {
                    self.note(revision, wrong);
                    revision = self.choose_again()? + 1;
                }
            }
        }
        Ok(())
    }

    fn note(&mut self, revision: u64, wrong: Wrong) {
        if wrong.keys.is_empty() {
            self.wrong.insert(None);
        }
        self.wrong.extend(
            wrong
                .keys
                .into_iter()
                .flatten()
                .map(|id| Some(self.key_groups.group(id))),
        );
        if self
            .furthest
            .as_ref()
            .is_none_or(|(furthest, _)| *furthest < revision)
        {
            self.furthest = Some((revision, wrong.why));
        }
    }

    /// Executes an acknowledged write.
    fn write(&mut self, writer: usize, revision: u64) -> Result<(), Wrong> {
        let record = &self.replay.history[writer];
        let (Some(call), Some(said)) = (Call::of(&record.request), CallResponse::of(record)) else {
            return Ok(());
        };
        let done_from = self.store.changes.len();
        let differs = self
            .store
            .execute(&call, revision)
            .differs(&said, self.replay.names);
        if let Some(differs) = differs {
            return Err(self.wrong(record, &call, differs, "before", revision, done_from));
        }
        self.seen(revision, done_from)
    }

    /// Compares everything that clients saw of this revision with its changes, which begin at
    /// `done_from`, and with the state.
    fn seen(&mut self, revision: u64, done_from: usize) -> Result<(), Wrong> {
        let names = self.replay.names;
        let changes = &self.store.changes[done_from..];
        if let Some(Contradiction { key, why }) =
            self.replay.observed.contradiction(revision, changes, names)
        {
            let keys: Vec<_> = std::iter::once(key..key + 1).collect();
            let why = format!("{why}{}", self.last_changes(&keys, done_from));
            return Err(Wrong { why, keys });
        }
        self.read(revision)
    }

    /// Compares all reads at this revision with the state.
    fn read(&mut self, revision: u64) -> Result<(), Wrong> {
        let first = self.reads.partition_point(|(at, _)| *at < revision);
        for place in first..self.reads.len() {
            let (at, index) = self.reads[place];
            if at > revision {
                break;
            }
            self.read_one(index, revision)?;
        }
        Ok(())
    }

    fn read_one(&mut self, index: usize, revision: u64) -> Result<(), Wrong> {
        let record = &self.replay.history[index];
        let (Some(call), Some(said)) = (Call::of(&record.request), CallResponse::of(record)) else {
            return Remains::of(record)
                .map_or(Ok(()), |remains| self.remains(record, &remains, revision));
        };
        let done_from = self.store.changes.len();
        let differs = self
            .store
            .execute(&call, revision)
            .differs(&said, self.replay.names);
        self.store.undo(done_from);
        differs.map_or(Ok(()), |differs| {
            Err(self.wrong(record, &call, differs, "after", revision, done_from))
        })
    }

    /// Compares the response of a lock or lease operation with the state.
    fn remains(&self, record: &Record, remains: &Remains<'_>, revision: u64) -> Result<(), Wrong> {
        let names = self.replay.names;
        let (fits, keys) = match *remains {
            Remains::Held(lock, key, since) => {
                let line = names.ids(Span::Prefix(&format!("{lock}/")));
                let is_first = !self.replay.checks_lock_order
                    || self.store.oldest(line.clone()) == Some(since);
                (self.store.created(key) == since && is_first, vec![line])
            }
            Remains::Free(key) => (self.store.is_absent(key), vec![names.ids(Span::Key(key))]),
            Remains::Nothing(lease) => {
                let attached = self.store.attached(lease);
                let keys = attached.iter().map(|id| *id..id + 1).collect();
                (attached.is_empty(), keys)
            }
        };
        if fits {
            return Ok(());
        }
        let why = format!(
            "the state after revision {revision} contradicts this response:\n{record}{}",
            self.last_changes(&keys, self.store.changes.len())
        );
        Err(Wrong { why, keys })
    }

    fn wrong(
        &self,
        record: &Record,
        call: &Call<'_>,
        differs: Difference,
        when: &str,
        revision: u64,
        changes: usize,
    ) -> Wrong {
        let keys = differs.key.map_or_else(
            || call.keys(self.replay.names),
            |id| std::iter::once(id..id + 1).collect(),
        );
        let why = format!(
            "{when} revision {revision}, {}, but the response differs:\n{record}{}",
            differs.text,
            self.last_changes(&keys, changes)
        );
        Wrong { why, keys }
    }

    /// Checks the reads of revisions before the first one of the history.
    fn read_before(&mut self, first: u64) -> Result<(), Wrong> {
        let count = self.reads.partition_point(|(at, _)| *at < first);
        (0..count).try_for_each(|place| self.read_one(self.reads[place].1, first - 1))
    }

    /// Chooses an origin for an unclaimed revision.
    fn choose(&mut self, revision: u64) -> Result<(), Wrong> {
        let traces = self.traces.get(&revision).map_or(&[][..], Vec::as_slice);
        let by_ns = self.replay.known.since(revision);
        let mut makers = self
            .makers
            .of_revision(revision, by_ns, traces, &self.store);
        let may_be_outside = self
            .replay
            .strangers
            .is_some_and(|writes| writes.may_include(revision));
        if traces.is_empty() && (revision <= self.strangers_until || may_be_outside) {
            makers.insert(0, Maker::Stranger(revision));
        }
        makers.retain(|maker| !self.used.contains(maker));
        makers.reverse();
        let changes = self.store.changes.len();
        self.try_each(revision, changes, makers)
    }

    /// Takes the first origin, starting from the end, that is consistent with what clients saw.
    fn try_each(
        &mut self,
        revision: u64,
        changes: usize,
        mut others: Vec<Maker>,
    ) -> Result<(), Wrong> {
        let mut read_wrong = None;
        while let Some(maker) = others.pop() {
            if self.makes(maker, revision, changes) {
                match self.seen(revision, changes) {
                    Ok(()) => {
                        self.drop_equals(maker, revision, changes, &mut others);
                        self.made.push((revision, maker));
                        if maker.once() {
                            self.used.insert(maker);
                        }
                        if !others.is_empty() {
                            self.choices.push(Choice {
                                revision,
                                changes,
                                others,
                            });
                        }
                        return Ok(());
                    }
                    Err(wrong) => read_wrong = Some(wrong),
                }
            }
            self.store.undo(changes);
        }
        let mut wrong = self.unexplained(revision);
        if let Some(read) = read_wrong {
            wrong.why = read.why;
            if !wrong.keys.is_empty() {
                wrong.keys.extend(read.keys);
            }
        }
        Err(wrong)
    }

    /// Applies the changes of `maker` as `revision`. Returns whether they include everything that
    /// clients saw of it.
    fn makes(&mut self, maker: Maker, revision: u64, changes: usize) -> bool {
        self.makers.make(maker, revision, &mut self.store);
        let traces = self.traces.get(&revision).map_or(&[][..], Vec::as_slice);
        let changed = self.store.changes.len() > changes || matches!(maker, Maker::Stranger(_));
        changed && makers::shows(&self.store, changes, traces, self.replay.names)
    }

    /// Removes the alternatives that contradict what clients saw, or that are equivalent to the
    /// chosen one.
    fn drop_equals(
        &mut self,
        taken: Maker,
        revision: u64,
        changes: usize,
        others: &mut Vec<Maker>,
    ) {
        let made = self.store.take_back(changes);
        others.retain(|&other| {
            let possible = self.makes(other, revision, changes);
            let same = self.store.changes[changes..] == made[..];
            self.store.undo(changes);
            possible && !(same && self.makers.as_good(taken, other))
        });
        self.makers.make(taken, revision, &mut self.store);
    }

    /// Backtracks to the last choice that could affect a contradiction, and chooses another origin.
    /// Returns the revision of that choice.
    fn choose_again(&mut self) -> Result<u64, Failure> {
        while let Some(choice) = self.choices.pop() {
            if self.again > self.again_max {
                let why = self
                    .furthest
                    .take()
                    .map_or_else(String::new, |(_, why)| why);
                return Err(Failure::Undecided(format!(
                    "too many possible explanations for revisions without an acknowledged write; a watch over all keys \
                     would show what they changed\n{why}"
                )));
            }
            while let Some((_, maker)) = self
                .made
                .pop_if(|(revision, _)| *revision >= choice.revision)
            {
                self.used.remove(&maker);
            }
            let concerned = self.concerned(&choice);
            self.store.undo(choice.changes);
            if concerned {
                match self.try_each(choice.revision, choice.changes, choice.others) {
                    Ok(()) => return Ok(choice.revision),
                    Err(wrong) => self.note(choice.revision, wrong),
                }
            }
        }
        let why = self
            .furthest
            .take()
            .map_or_else(String::new, |(_, why)| why);
        Err(Failure::Violation(why))
    }

    /// Whether a choice affects keys with contradictions.
    fn concerned(&self, choice: &Choice) -> bool {
        let of_any = !self.traces.contains_key(&choice.revision) || self.wrong.contains(&None);
        let made = self.store.changes[choice.changes..]
            .iter()
            .take_while(|change| change.revision == choice.revision);
        of_any
            || made.into_iter().any(|change| {
                self.wrong
                    .contains(&Some(self.key_groups.group(change.key)))
            })
    }

    fn unexplained(&self, revision: u64) -> Wrong {
        let traces = self.traces.get(&revision).map_or(&[][..], Vec::as_slice);
        let mut why = format!("no operation in the history can have created revision {revision}");
        for Trace { key, put } in traces {
            match put {
                Some(value) => {
                    why += &format!("\nit put {key} = {value:?}; {}", self.makers.origin(value))
                }
                None => why += &format!("\nit deleted {key}"),
            }
        }
        let keys = traces
            .iter()
            .map(|trace| self.replay.names.ids(Span::Key(trace.key)))
            .collect();
        Wrong { why, keys }
    }

    /// Describes the last changes of some of these keys before the change number `before`, for
    /// explanations.
    fn last_changes(&self, keys: &[Range<Id>], before: usize) -> String {
        const SHOWN_MAX: usize = 4;
        let names = self.replay.names;
        let mut text = String::new();
        let mut shown = HashSet::new();
        for change in self.store.changes[..before].iter().rev() {
            if shown.len() == SHOWN_MAX {
                break;
            }
            if !keys.iter().any(|keys| keys.contains(&change.key)) || !shown.insert(change.key) {
                continue;
            }
            let writer = self.replay.writers.get(&change.revision);
            let who = writer.map_or_else(
                || {
                    self.made
                        .iter()
                        .find(|(at, _)| *at == change.revision)
                        .map(|(_, maker)| self.who(*maker))
                },
                |writer| Some(self.replay.history[*writer].to_string()),
            );
            text += &format!(
                "\nthe last change of {} was at revision {}: {}",
                names.name(change.key),
                change.revision,
                who.unwrap_or_default()
            );
        }
        text
    }

    fn who(&self, maker: Maker) -> String {
        match maker {
            Maker::Write(index) | Maker::Join(index) | Maker::Leave(index) => {
                self.replay.history[index].to_string()
            }
            Maker::LeaseEnd(lease) => format!("the end of lease {lease:x}"),
            Maker::Stranger(_) => "a client outside the history".into(),
        }
    }

    fn lease_ends(&self) -> Vec<(i64, u64)> {
        let lease = |(revision, maker): &(u64, Maker)| match maker {
            Maker::LeaseEnd(lease) => Some((*lease, *revision)),
            _ => None,
        };
        self.made.iter().filter_map(lease).collect()
    }
}
