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
use super::observations::{ObservationMismatch, Observations};
use super::origins::{self, OriginIndex, RevisionOrigin};
use super::revision_times::{self, ObservedChange, RevisionTimes};
use super::store::{Difference, KeyChange, ModelStore};
use crate::call::{CallResponse, KeySpan, KvCall};
use crate::history::{Record, Reply, Request};
use crate::key_index::{KeyId, KeyIndex};
use crate::outside_writes::OutsideWrites;
use crate::report::Verdict;

/// The number of revisions that are replayed after the first contradiction before giving up, per
/// revision of the history.
const RETRIES_PER_REVISION_MAX: u64 = 10;
/// At least this many revisions are replayed before giving up, even for a short history.
const RETRY_LIMIT_MIN: u64 = 200_000;

/// A successful replay.
pub(crate) struct ReplayResult<'a> {
    /// Every change, in revision order.
    pub(crate) changes: Vec<KeyChange<'a>>,
    /// The leases whose end created a revision, each with that revision.
    pub(crate) lease_ends: Vec<(i64, u64)>,
    /// Number of unclaimed revisions that no client saw and that have more than one possible
    /// origin.
    pub(crate) ambiguous_revision_count: u64,
    /// Why it could not be decided whether there is an order that also satisfies locks and leases.
    /// `None` if this order satisfies them, or if it is certain that no order does.
    pub(super) undecided_reason: Option<String>,
}

impl ReplayResult<'_> {
    /// The verdict for a lock or lease that is wrong in this order. It is undecided if another
    /// order might be valid.
    pub(crate) fn violation_verdict(&self, explanation: String) -> Verdict {
        match &self.undecided_reason {
            None => Verdict::Violation { explanation },
            Some(reason) => Verdict::Undecided {
                why: format!("{explanation}\n(another order of events might explain it: {reason})"),
            },
        }
    }
}

/// Why a replay failed.
pub(super) enum ReplayError {
    Violation(String),
    Undecided(String),
}

/// The input of a replay.
pub(super) struct Replayer<'r, 'a> {
    pub(super) history: &'a [Record],
    pub(super) key_index: &'a KeyIndex,
    pub(super) revision_times: &'r RevisionTimes,
    /// For each revision of an acknowledged write, the index of that write in `history`.
    pub(super) writers: &'r HashMap<u64, usize>,
    /// The writes of clients outside the history, if there are such clients.
    pub(super) outside_writes: Option<&'r OutsideWrites>,
    /// Whether the owner of a lock must have the oldest key of that lock.
    pub(super) checks_lock_order: bool,
    /// Whether a lease must not end early.
    pub(super) checks_lease_expiry: bool,
    /// What watches and reads show about the changes.
    pub(super) observations: Observations<'a>,
}

impl<'a> Replayer<'_, 'a> {
    /// Replays the history with the reads that `should_include` accepts.
    pub(super) fn run(
        &self,
        should_include: impl Fn(&Record) -> bool,
    ) -> Result<ReplayResult<'a>, ReplayError> {
        let reads = collect_reads(self.history, should_include);
        let observed_changes =
            revision_times::changes_without_acknowledged_write(self.history, self.writers);
        let base = base_revision(self.writers, &observed_changes, self.history);

        // The first attempt assumes that no key exists at `base`, where the history begins.
        let failure = match self.run_from(base + 1, base, reads.clone(), observed_changes.clone()) {
            Ok(result) => return Ok(result),
            Err(failure) => failure,
        };

        // Unacknowledged writes may have come before all other writes, and their effects may be
        // visible later. So the second attempt starts early enough to include them.
        let earlier_revisions_max =
            unacknowledged_revisions_max(base, self.history, self.revision_times);
        if earlier_revisions_max == 0 {
            return Err(failure);
        }

        let first_revision = base.saturating_sub(earlier_revisions_max) + 1;
        match (
            self.run_from(first_revision, base, reads, observed_changes),
            failure,
        ) {
            (Ok(result), _) => Ok(result),
            (Err(ReplayError::Undecided(_)), ReplayError::Violation(reason)) => {
                Err(ReplayError::Violation(format!(
                    "{reason}\n(unless unacknowledged writes came before revision {base}: too many possibilities to check)"
                )))
            }
            (Err(_), failure) => Err(failure),
        }
    }

    /// Replays the history from `first_revision` on, starting with an empty store. Clients outside
    /// the history could have created the revisions up to `base`.
    fn run_from(
        &self,
        first_revision: u64,
        base: u64,
        reads: Vec<(u64, usize)>,
        observed_changes: HashMap<u64, Vec<ObservedChange<'a>>>,
    ) -> Result<ReplayResult<'a>, ReplayError> {
        let last_revision = self
            .revision_times
            .latest_known_revision()
            .max(observed_changes.keys().copied().max().unwrap_or(0));
        let mut search = OriginSearch {
            input: self,
            origins: OriginIndex::new(
                self.history,
                self.revision_times,
                &observed_changes,
                self.checks_lease_expiry,
            ),
            base_revision: base,
            reads,
            observed_changes,
            store: ModelStore::new(self.key_index),
            chosen_origins: Vec::new(),
            used_origins: HashSet::new(),
            choices: Vec::new(),
            key_groups: KeyGroups::from_history(self.history, self.key_index),
            contradicted_groups: HashSet::new(),
            are_all_groups_contradicted: false,
            retries: 0,
            retries_max: RETRY_LIMIT_MIN
                .max((last_revision + 1 - first_revision) * RETRIES_PER_REVISION_MAX),
            furthest_failure: None,
        };

        search
            .check_reads_before(first_revision)
            .map_err(|contradiction| ReplayError::Violation(contradiction.reason))?;
        search.replay(first_revision..=last_revision)?;

        Ok(ReplayResult {
            lease_ends: search.lease_ends(),
            ambiguous_revision_count: search
                .choices
                .iter()
                .filter(|choice| !search.observed_changes.contains_key(&choice.revision))
                .count() as u64,
            changes: search.store.changes,
            undecided_reason: None,
        })
    }
}

/// All answered operations that show the state at a revision, sorted by that revision: operations
/// that changed nothing, and operations on locks and leases. Each is returned as its revision and
/// its index in the history.
fn collect_reads(
    history: &[Record],
    should_include: impl Fn(&Record) -> bool,
) -> Vec<(u64, usize)> {
    let mut reads: Vec<(u64, usize)> = Vec::new();
    for (index, record) in history.iter().enumerate() {
        let Some(answer) = record.answer() else {
            continue;
        };
        let shows_state = match CallResponse::from_record(record) {
            Some(response) => !response.has_written() && should_include(record),
            None => ExpectedState::from_record(record).is_some(),
        };
        if shows_state {
            // `as_of` is the revision to read at, if the request names one.
            reads.push((record.request.as_of().unwrap_or(answer.revision), index));
        }
    }

    reads.sort_unstable();
    reads
}

/// What the response of a lock or lease operation shows about the state at its revision.
enum ExpectedState<'a> {
    /// The owner's key was created at the revision of the token, and is the oldest one of the lock.
    LockHeld {
        lock: &'a str,
        key: &'a str,
        fencing_token: u64,
    },
    /// This owner's key does not exist.
    KeyAbsent(&'a str),
    /// No key is attached to this revoked lease.
    LeaseWithoutKeys(i64),
}

impl<'a> ExpectedState<'a> {
    fn from_record(record: &'a Record) -> Option<ExpectedState<'a>> {
        match (&record.request, &record.answer()?.reply) {
            (Request::LockAcquire { name, .. }, Reply::Lock { key, fencing }) => {
                Some(ExpectedState::LockHeld {
                    lock: name,
                    key,
                    fencing_token: *fencing,
                })
            }
            (Request::LockRelease { key, .. }, Reply::LockReleased) => {
                Some(ExpectedState::KeyAbsent(key))
            }
            (Request::LeaseRevoke { lease }, Reply::LeaseRevoked) => {
                Some(ExpectedState::LeaseWithoutKeys(*lease))
            }
            _ => None,
        }
    }
}

/// The revision at which the history begins: the lowest one that a response reports as current, or
/// that precedes a known change. No key of the run exists then, unless an unacknowledged write came
/// before.
fn base_revision(
    writers: &HashMap<u64, usize>,
    observed_changes: &HashMap<u64, Vec<ObservedChange<'_>>>,
    history: &[Record],
) -> u64 {
    let before_writes = writers
        .keys()
        .chain(observed_changes.keys())
        .map(|revision| revision - 1);
    let response_revisions = history
        .iter()
        .filter(|record| record.request.as_of().is_none())
        .filter_map(|record| {
            CallResponse::from_record(record)
                .and(record.answer())
                .map(|answer| answer.revision)
        });

    before_writes.chain(response_revisions).min().unwrap_or(0)
}

/// The maximum number of revisions up to `base` that unacknowledged operations could have created.
fn unacknowledged_revisions_max(
    base: u64,
    history: &[Record],
    revision_times: &RevisionTimes,
) -> u64 {
    history
        .iter()
        .filter(|record| {
            record.is_unknown()
                && revision_times.latest_revision_known_before(record.start_ns) < base
        })
        .map(|record| match &record.request {
            // These can create two revisions: one writes the key, and another deletes it when the
            // attempt to lock is abandoned or the lease ends.
            Request::LockAcquire { .. } | Request::Put { lease: Some(_), .. } => 2_u64,
            request if KvCall::from_request(request).is_some_and(|call| call.may_write()) => 1,
            _ => 0,
        })
        .sum()
}

/// A revision with several possible origins.
struct ChoicePoint {
    revision: u64,
    /// Where the changes of this revision begin in the store's list of changes.
    first_change_index: usize,
    /// The origins that were not tried yet, the next one last.
    alternatives: Vec<RevisionOrigin>,
}

/// The state of the backtracking search for the origins of unclaimed revisions.
struct OriginSearch<'r, 'a> {
    input: &'r Replayer<'r, 'a>,
    origins: OriginIndex<'a>,
    /// Any revision up to this one can predate the history.
    base_revision: u64,
    /// The revision of each read, and its index in the history.
    reads: Vec<(u64, usize)>,
    observed_changes: HashMap<u64, Vec<ObservedChange<'a>>>,
    store: ModelStore<'a>,
    /// The unclaimed revisions that were replayed so far, each with its origin.
    chosen_origins: Vec<(u64, RevisionOrigin)>,
    /// The chosen origins that cannot create a second revision.
    used_origins: HashSet<RevisionOrigin>,
    /// The revisions to which the search can backtrack.
    choices: Vec<ChoicePoint>,
    /// Groups of keys that can affect each other. Backtracking skips unrelated groups.
    key_groups: KeyGroups,
    /// The groups of keys with contradictions.
    contradicted_groups: HashSet<KeyId>,
    /// Whether there was a contradiction that any key could have caused.
    are_all_groups_contradicted: bool,
    /// Number of revisions replayed since the first contradiction.
    retries: u64,
    retries_max: u64,
    /// The highest revision with a contradiction, and its explanation.
    furthest_failure: Option<(u64, String)>,
}

/// A contradiction in an order.
struct Contradiction {
    reason: String,
    /// The affected keys; empty if it could be any.
    keys: Vec<Range<KeyId>>,
}

impl<'a> OriginSearch<'_, 'a> {
    /// Replays these revisions.
    fn replay(&mut self, revisions: RangeInclusive<u64>) -> Result<(), ReplayError> {
        let mut revision = *revisions.start();
        while revisions.contains(&revision) {
            let result = match self.input.writers.get(&revision) {
                Some(&writer) => self.apply_write(writer, revision),
                None => self.choose_origin(revision),
            };
            if self.furthest_failure.is_some() {
                self.retries += 1;
            }

            match result {
                Ok(()) => revision += 1,
                Err(contradiction) => {
                    self.record_contradiction(revision, contradiction);
                    revision = self.backtrack()? + 1;
                }
            }
        }
        Ok(())
    }

    fn record_contradiction(&mut self, revision: u64, contradiction: Contradiction) {
        if contradiction.keys.is_empty() {
            self.are_all_groups_contradicted = true;
        }
        for id in contradiction.keys.into_iter().flatten() {
            self.contradicted_groups
                .insert(self.key_groups.group_id(id));
        }

        if self
            .furthest_failure
            .as_ref()
            .is_none_or(|(furthest, _)| *furthest < revision)
        {
            self.furthest_failure = Some((revision, contradiction.reason));
        }
    }

    /// Executes an acknowledged write.
    fn apply_write(&mut self, writer: usize, revision: u64) -> Result<(), Contradiction> {
        let record = &self.input.history[writer];
        let (Some(call), Some(response)) = (
            KvCall::from_request(&record.request),
            CallResponse::from_record(record),
        ) else {
            return Ok(());
        };

        let first_change_index = self.store.changes.len();
        let difference = self
            .store
            .execute(&call, revision)
            .find_difference(&response, self.input.key_index);
        if let Some(difference) = difference {
            return Err(self.response_contradiction(
                record,
                &call,
                difference,
                "before",
                revision,
                first_change_index,
            ));
        }

        self.check_observations(revision, first_change_index)
    }

    /// Compares everything that clients saw of this revision with its changes, which begin at
    /// `first_change_index`, and with the state.
    fn check_observations(
        &mut self,
        revision: u64,
        first_change_index: usize,
    ) -> Result<(), Contradiction> {
        let key_index = self.input.key_index;
        let changes = &self.store.changes[first_change_index..];
        if let Some(ObservationMismatch { key, reason }) = self
            .input
            .observations
            .find_mismatch(revision, changes, key_index)
        {
            let keys: Vec<_> = std::iter::once(key..key + 1).collect();
            let reason = format!(
                "{reason}{}",
                self.describe_last_changes(&keys, first_change_index)
            );
            return Err(Contradiction { reason, keys });
        }

        self.check_reads_at(revision)
    }

    /// Compares all reads at this revision with the state.
    fn check_reads_at(&mut self, revision: u64) -> Result<(), Contradiction> {
        let start = self
            .reads
            .partition_point(|(read_revision, _)| *read_revision < revision);
        for position in start..self.reads.len() {
            let (read_revision, index) = self.reads[position];
            if read_revision > revision {
                break;
            }
            self.check_read(index, revision)?;
        }
        Ok(())
    }

    /// Compares the response of the operation at `index` in the history with the state.
    fn check_read(&mut self, index: usize, revision: u64) -> Result<(), Contradiction> {
        let record = &self.input.history[index];
        let (Some(call), Some(response)) = (
            KvCall::from_request(&record.request),
            CallResponse::from_record(record),
        ) else {
            return match ExpectedState::from_record(record) {
                Some(expected) => self.check_expected_state(record, &expected, revision),
                None => Ok(()),
            };
        };

        let first_change_index = self.store.changes.len();
        let difference = self
            .store
            .execute(&call, revision)
            .find_difference(&response, self.input.key_index);
        self.store.roll_back_to(first_change_index);

        match difference {
            Some(difference) => Err(self.response_contradiction(
                record,
                &call,
                difference,
                "after",
                revision,
                first_change_index,
            )),
            None => Ok(()),
        }
    }

    /// Compares the response of a lock or lease operation with the state.
    fn check_expected_state(
        &self,
        record: &Record,
        expected: &ExpectedState<'_>,
        revision: u64,
    ) -> Result<(), Contradiction> {
        let key_index = self.input.key_index;
        let (is_consistent, keys) = match *expected {
            ExpectedState::LockHeld {
                lock,
                key,
                fencing_token,
            } => {
                let lock_keys = key_index.ids(KeySpan::Prefix(&format!("{lock}/")));
                let is_in_order = !self.input.checks_lock_order
                    || self.store.oldest_create_revision(lock_keys.clone()) == Some(fencing_token);
                (
                    self.store.create_revision(key) == fencing_token && is_in_order,
                    vec![lock_keys],
                )
            }
            ExpectedState::KeyAbsent(key) => (
                self.store.is_absent(key),
                vec![key_index.ids(KeySpan::Key(key))],
            ),
            ExpectedState::LeaseWithoutKeys(lease) => {
                let attached = self.store.attached_keys(lease);
                let keys = attached.iter().map(|id| *id..id + 1).collect();
                (attached.is_empty(), keys)
            }
        };
        if is_consistent {
            return Ok(());
        }

        let reason = format!(
            "the state after revision {revision} contradicts this response:\n{record}{}",
            self.describe_last_changes(&keys, self.store.changes.len())
        );
        Err(Contradiction { reason, keys })
    }

    /// The contradiction for a response that differs from the model's result. `before_or_after`
    /// says which state the explanation describes: that before `revision` for a write, and that
    /// after it for a read.
    fn response_contradiction(
        &self,
        record: &Record,
        call: &KvCall<'_>,
        difference: Difference,
        before_or_after: &str,
        revision: u64,
        first_change_index: usize,
    ) -> Contradiction {
        let keys = match difference.key {
            Some(id) => std::iter::once(id..id + 1).collect(),
            None => call.key_ranges(self.input.key_index),
        };
        let reason = format!(
            "{before_or_after} revision {revision}, {}, but the response differs:\n{record}{}",
            difference.text,
            self.describe_last_changes(&keys, first_change_index)
        );
        Contradiction { reason, keys }
    }

    /// Checks the reads of revisions before the first one of the history, at which no key may
    /// exist.
    fn check_reads_before(&mut self, first_revision: u64) -> Result<(), Contradiction> {
        let count = self
            .reads
            .partition_point(|(read_revision, _)| *read_revision < first_revision);
        for position in 0..count {
            let (_, history_index) = self.reads[position];
            self.check_read(history_index, first_revision - 1)?;
        }
        Ok(())
    }

    /// Chooses an origin for an unclaimed revision.
    fn choose_origin(&mut self, revision: u64) -> Result<(), Contradiction> {
        let observed_changes = self
            .observed_changes
            .get(&revision)
            .map_or(&[][..], Vec::as_slice);
        let existed_by_ns = self.input.revision_times.first_known_ns(revision);
        let mut origins =
            self.origins
                .possible_origins(revision, existed_by_ns, observed_changes, &self.store);

        let may_be_outside = self
            .input
            .outside_writes
            .is_some_and(|writes| writes.may_include(revision));
        // Outside clients write only other keys, so none created a revision whose change was seen.
        if observed_changes.is_empty() && (revision <= self.base_revision || may_be_outside) {
            origins.insert(0, RevisionOrigin::OutsideClient(revision));
        }

        origins.retain(|origin| !self.used_origins.contains(origin));
        // `try_origins` starts at the end, so the most likely origin must come last.
        origins.reverse();
        let first_change_index = self.store.changes.len();
        self.try_origins(revision, first_change_index, origins)
    }

    /// Applies the last of `alternatives` that is consistent with what clients saw, and saves the
    /// untried ones for backtracking.
    fn try_origins(
        &mut self,
        revision: u64,
        first_change_index: usize,
        mut alternatives: Vec<RevisionOrigin>,
    ) -> Result<(), Contradiction> {
        let mut last_mismatch = None;
        while let Some(origin) = alternatives.pop() {
            if self.apply_origin(origin, revision, first_change_index) {
                match self.check_observations(revision, first_change_index) {
                    Ok(()) => {
                        self.prune_alternatives(
                            origin,
                            revision,
                            first_change_index,
                            &mut alternatives,
                        );
                        self.chosen_origins.push((revision, origin));
                        if origin.is_single_use() {
                            self.used_origins.insert(origin);
                        }
                        if !alternatives.is_empty() {
                            self.choices.push(ChoicePoint {
                                revision,
                                first_change_index,
                                alternatives,
                            });
                        }
                        return Ok(());
                    }
                    Err(contradiction) => last_mismatch = Some(contradiction),
                }
            }
            self.store.roll_back_to(first_change_index);
        }

        let mut contradiction = self.no_origin_contradiction(revision);
        if let Some(mismatch) = last_mismatch {
            contradiction.reason = mismatch.reason;
            // An empty list already stands for all keys.
            if !contradiction.keys.is_empty() {
                contradiction.keys.extend(mismatch.keys);
            }
        }
        Err(contradiction)
    }

    /// Applies the changes of `origin` as `revision`. Returns whether they include everything that
    /// clients saw of it.
    fn apply_origin(
        &mut self,
        origin: RevisionOrigin,
        revision: u64,
        first_change_index: usize,
    ) -> bool {
        self.origins.apply(origin, revision, &mut self.store);
        let observed_changes = self
            .observed_changes
            .get(&revision)
            .map_or(&[][..], Vec::as_slice);
        // A revision must change something. An outside client changes keys that the model lacks.
        let has_changed = self.store.changes.len() > first_change_index
            || matches!(origin, RevisionOrigin::OutsideClient(_));
        has_changed
            && origins::includes_observed_changes(
                &self.store,
                first_change_index,
                observed_changes,
                self.input.key_index,
            )
    }

    /// Removes the alternatives that contradict what clients saw, or that are equivalent to the
    /// chosen one.
    fn prune_alternatives(
        &mut self,
        chosen: RevisionOrigin,
        revision: u64,
        first_change_index: usize,
        alternatives: &mut Vec<RevisionOrigin>,
    ) {
        let chosen_changes = self.store.roll_back_and_take_changes(first_change_index);
        alternatives.retain(|&other| {
            let is_possible = self.apply_origin(other, revision, first_change_index);
            let makes_same_changes = self.store.changes[first_change_index..] == chosen_changes[..];
            self.store.roll_back_to(first_change_index);
            let is_equivalent = makes_same_changes && self.origins.can_replace(chosen, other);
            is_possible && !is_equivalent
        });
        self.origins.apply(chosen, revision, &mut self.store);
    }

    /// Backtracks to the last choice that could affect a contradiction, and chooses another origin.
    /// Returns the revision of that choice.
    fn backtrack(&mut self) -> Result<u64, ReplayError> {
        while let Some(choice) = self.choices.pop() {
            if self.retries > self.retries_max {
                let reason = self.take_failure_reason();
                return Err(ReplayError::Undecided(format!(
                    "too many possible explanations for revisions without an acknowledged write; a watch over all keys \
                     would show what they changed\n{reason}"
                )));
            }

            while let Some((_, origin)) = self
                .chosen_origins
                .pop_if(|(revision, _)| *revision >= choice.revision)
            {
                self.used_origins.remove(&origin);
            }

            let is_relevant = self.affects_contradiction(&choice);
            self.store.roll_back_to(choice.first_change_index);
            if is_relevant {
                match self.try_origins(
                    choice.revision,
                    choice.first_change_index,
                    choice.alternatives,
                ) {
                    Ok(()) => return Ok(choice.revision),
                    Err(contradiction) => self.record_contradiction(choice.revision, contradiction),
                }
            }
        }

        Err(ReplayError::Violation(self.take_failure_reason()))
    }

    fn take_failure_reason(&mut self) -> String {
        self.furthest_failure
            .take()
            .map_or_else(String::new, |(_, reason)| reason)
    }

    /// Whether a choice affects keys with contradictions.
    fn affects_contradiction(&self, choice: &ChoicePoint) -> bool {
        // If no client saw the revision, its other origins can change any key.
        if !self.observed_changes.contains_key(&choice.revision) || self.are_all_groups_contradicted
        {
            return true;
        }

        self.store.changes[choice.first_change_index..]
            .iter()
            .take_while(|change| change.revision == choice.revision)
            .any(|change| {
                self.contradicted_groups
                    .contains(&self.key_groups.group_id(change.key))
            })
    }

    fn no_origin_contradiction(&self, revision: u64) -> Contradiction {
        let observed_changes = self
            .observed_changes
            .get(&revision)
            .map_or(&[][..], Vec::as_slice);
        let mut reason =
            format!("no operation in the history can have created revision {revision}");
        for ObservedChange { key, new_value } in observed_changes {
            match new_value {
                Some(value) => {
                    reason += &format!(
                        "\nit put {key} = {value:?}; {}",
                        self.origins.describe_writers(value)
                    )
                }
                None => reason += &format!("\nit deleted {key}"),
            }
        }

        let keys = observed_changes
            .iter()
            .map(|observed| self.input.key_index.ids(KeySpan::Key(observed.key)))
            .collect();
        Contradiction { reason, keys }
    }

    /// Describes the last changes of some of these keys among the store's first `change_count`
    /// changes, for explanations.
    fn describe_last_changes(&self, keys: &[Range<KeyId>], change_count: usize) -> String {
        const SHOWN_KEYS_MAX: usize = 4;
        let key_index = self.input.key_index;
        let mut text = String::new();
        let mut shown_keys = HashSet::new();

        for change in self.store.changes[..change_count].iter().rev() {
            if shown_keys.len() == SHOWN_KEYS_MAX {
                break;
            }
            if !keys.iter().any(|keys| keys.contains(&change.key)) || !shown_keys.insert(change.key)
            {
                continue;
            }

            let cause = match self.input.writers.get(&change.revision) {
                Some(&writer) => Some(self.input.history[writer].to_string()),
                None => self
                    .chosen_origins
                    .iter()
                    .find(|(revision, _)| *revision == change.revision)
                    .map(|(_, origin)| self.describe_origin(*origin)),
            };
            text += &format!(
                "\nthe last change of {} was at revision {}: {}",
                key_index.key(change.key),
                change.revision,
                cause.unwrap_or_default()
            );
        }
        text
    }

    fn describe_origin(&self, origin: RevisionOrigin) -> String {
        match origin {
            RevisionOrigin::Write(index)
            | RevisionOrigin::LockKeyCreation(index)
            | RevisionOrigin::LockKeyDeletion(index) => self.input.history[index].to_string(),
            RevisionOrigin::LeaseEnd(lease) => format!("the end of lease {lease:x}"),
            RevisionOrigin::OutsideClient(_) => "a client outside the history".into(),
        }
    }

    fn lease_ends(&self) -> Vec<(i64, u64)> {
        self.chosen_origins
            .iter()
            .filter_map(|(revision, origin)| match origin {
                RevisionOrigin::LeaseEnd(lease) => Some((*lease, *revision)),
                _ => None,
            })
            .collect()
    }
}
