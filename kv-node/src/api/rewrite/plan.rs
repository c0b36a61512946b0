//! Determines the target state of each key of a rewrite.

use bytes::Bytes;
use kv_core::{Caller, Command, Error, KeyValue, Put, Revision, internals::KeyWrites};
use kv_proto::rewrite::{Data, REWRITE_BYTES_MAX, Report};
use kv_store::Store;

use super::{
    draft::{Draft, Guard, Written},
    error::RewriteError,
    mark,
    report::{Action, Listed, Reporter},
    request::{Later, Options, Rewrite},
    select::{Candidate, Selecting, Source},
};
use crate::api::errors::ApiError;

/// What a rewrite has to do.
#[derive(Debug)]
pub(super) struct Planned {
    pub(super) txn: Command,
    pub(super) report: Report,
    /// Of the keys that the transaction depends on, the one that was written last, with its
    /// revision.
    pub(super) newest: Option<Written>,
}

/// Compares the keys, as they are now, with what they should become. `began` is the revision of an
/// earlier attempt that failed with a conflict.
pub(super) fn plan(
    store: &Store,
    caller: &Caller,
    rewrite: &Rewrite,
    options: &Options,
    began: Option<i64>,
) -> Result<Planned, RewriteError> {
    let now = store.revision();
    let selecting = Selecting {
        store,
        caller,
        now,
        part: options.part.as_ref(),
    };
    let planner = Planner {
        store,
        rewrite,
        options,
        began: began.unwrap_or(now),
        draft: Draft::new(
            guarded_range(rewrite).filter(|_| options.part.is_none()),
            now,
        ),
        reporter: Reporter::new(now, options.listed),
    };
    planner.run(&selecting).map_err(|error| match error {
        RewriteError::Api(ApiError::Refused(Error::Compacted)) => RewriteError::Compacted {
            oldest: store.compacted(),
        },
        error => error,
    })
}

/// The range in which a new key would have to be deleted, too. Between the keys of a pattern,
/// others come and go all the time.
fn guarded_range(rewrite: &Rewrite) -> Option<(Bytes, Bytes)> {
    match rewrite {
        Rewrite::Revert { keys, .. }
        | Rewrite::Import {
            pruned: Some(keys), ..
        } => keys.is_range().then(|| keys.range()),
        Rewrite::Undo { .. } | Rewrite::Import { .. } => None,
    }
}

/// The target state of a key.
#[derive(Debug)]
enum Target {
    /// The key is already in its target state, so its value need not be read.
    Same,
    Absent,
    /// The lease of its earlier value has ended, and would have taken the key with it. A lock whose
    /// holder is gone must not return.
    Expired,
    Value {
        value: Bytes,
        lease: i64,
    },
    /// The key has a lease, so no imported file contains it, and pruning skips it.
    Spared,
}

struct Planner<'a> {
    store: &'a Store,
    rewrite: &'a Rewrite,
    options: &'a Options,
    /// A key written after this revision has conflicted with an earlier attempt.
    began: i64,
    draft: Draft,
    reporter: Reporter,
}

impl Planner<'_> {
    fn run(mut self, selecting: &Selecting<'_>) -> Result<Planned, RewriteError> {
        let selection = selecting.select(self.rewrite)?;
        if self
            .options
            .previewed
            .is_some_and(|previewed| previewed > selecting.now)
        {
            return Err(Error::FutureRevision.into());
        }
        let candidates = &selection.candidates;
        let oldest = selecting.oldest_needed(self.rewrite);
        let mut earlier = self.values(candidates.iter().map(|one| to_read(one).0), oldest)?;
        let mut current =
            self.values(candidates.iter().map(|one| to_read(one).1), selecting.now)?;
        for candidate in candidates {
            let (of_earlier, of_now) = to_read(candidate);
            let earlier = of_earlier.and_then(|_| earlier.next()).transpose()?;
            let current = of_now.and_then(|_| current.next()).transpose()?;
            let target = self.target(candidate, earlier, current.as_ref());
            self.add(candidate, current, target)?;
        }
        let mut report = self.reporter.finish(self.store)?;
        report.found_no_keys = candidates.is_empty() && self.options.part.is_none();
        report.next = selection.next.map(Data);
        if let Rewrite::Undo { revision, .. } = self.rewrite {
            report.leaves_other_parts =
                mark::of(self.store, *revision)?.is_some_and(|mark| mark.part_of.is_some());
        }
        let (txn, newest) = self.draft.finish()?;
        Ok(Planned {
            txn: Command::Txn(txn),
            report,
            newest,
        })
    }

    fn values<P: Iterator<Item = Option<Revision>>>(
        &self,
        places: P,
        revision: i64,
    ) -> Result<impl Iterator<Item = Result<KeyValue, kv_store::ReadError>> + use<P>, RewriteError>
    {
        Ok(self
            .store
            .puts_at(places.flatten().collect(), revision, REWRITE_BYTES_MAX)?)
    }

    fn target(
        &self,
        candidate: &Candidate<'_>,
        earlier: Option<KeyValue>,
        current: Option<&KeyValue>,
    ) -> Target {
        let held = current.map_or(0, |kv| kv.lease);
        let (value, lease) = match (candidate.source, earlier) {
            (Source::Earlier(None), _) => return Target::Absent,
            (Source::Earlier(Some(_)), None) => return Target::Same,
            (Source::Earlier(_), Some(kv)) => (kv.value, kv.lease),
            (Source::Given(entry), _) => (entry.value.clone(), entry.lease.unwrap_or(held)),
            (Source::Surplus, _) if held == 0 => return Target::Absent,
            (Source::Surplus, _) => return Target::Spared,
        };
        match (self.has_ended(lease), candidate.source) {
            (false, _) => Target::Value { value, lease },
            (true, Source::Given(_)) if held != 0 => Target::Spared,
            (true, _) => Target::Expired,
        }
    }

    fn has_ended(&self, lease: i64) -> bool {
        lease != 0 && self.store.with_state(|state| state.lease(lease).is_none())
    }

    fn add(
        &mut self,
        candidate: &Candidate<'_>,
        current: Option<KeyValue>,
        target: Target,
    ) -> Result<(), RewriteError> {
        let is_reached = match &target {
            Target::Same | Target::Spared => true,
            Target::Absent | Target::Expired => candidate.now.is_none(),
            Target::Value { value, lease } => current
                .as_ref()
                .is_some_and(|kv| kv.value == value && kv.lease == *lease),
        };
        let later = self.later_change(candidate)?;
        self.check_conflict(candidate, later, is_reached)?;
        let listed = |action, after| Listed {
            action,
            key: candidate.key.clone(),
            before: candidate.now.map(|now| now.at),
            after,
            later: later.map(|_| candidate.last_write),
        };
        if is_reached {
            if matches!(target, Target::Expired) {
                self.reporter.add(Listed {
                    later: None,
                    ..listed(Action::LeaveOut, None)
                });
            }
            let guard = self.guard_of_unchanged(candidate, current, &target);
            return self.draft.guard(candidate, guard);
        }
        if later == Some(Later::Keep) {
            self.reporter.add(listed(Action::Keep, None));
            return Ok(());
        }
        self.draft.guard(candidate, Guard::Revision)?;
        let key = candidate.key.clone();
        let Target::Value { value, lease } = target else {
            self.reporter.add(listed(Action::Delete, None));
            return self.draft.delete(key);
        };
        let action = candidate.now.map_or(Action::Create, |_| Action::Update);
        self.reporter.add(listed(action, Some(value.clone())));
        self.draft.put(Put {
            key,
            value,
            lease,
            ..Put::default()
        })
    }

    /// The conflict policy for a key, if it was written after the revision to undo.
    fn later_change(&self, candidate: &Candidate<'_>) -> Result<Option<Later>, RewriteError> {
        let &Rewrite::Undo { revision, later } = self.rewrite else {
            return Ok(None);
        };
        if candidate.last_write <= revision {
            return Ok(None);
        }
        // If the undone revision attached a lease to the key, a deletion by that lease does not
        // count as a later change.
        let mistake = self.store.with_state(|state| {
            let trail = KeyWrites::new(state, &candidate.key);
            let writes = trail.count_through(candidate.last_write) - trail.count_through(revision);
            trail
                .value_at(revision)
                .filter(|_| writes == 1 && candidate.now.is_none())
        });
        let mistake = mistake
            .map(|stored| self.store.put_at(stored.at))
            .transpose()?
            .flatten();
        Ok((!mistake.is_some_and(|kv| self.has_ended(kv.lease))).then_some(later))
    }

    fn check_conflict(
        &self,
        candidate: &Candidate<'_>,
        later: Option<Later>,
        is_reached: bool,
    ) -> Result<(), RewriteError> {
        let is_since_undone =
            later == Some(Later::Refuse) || (later == Some(Later::Resume) && !is_reached);
        let is_written = !is_reached && later != Some(Later::Keep);
        let is_unseen = is_written
            && self
                .options
                .previewed
                .is_some_and(|previewed| candidate.last_write > previewed);
        if !is_since_undone && !is_unseen {
            return Ok(());
        }
        let key = candidate.key.clone();
        let at = candidate.last_write;
        Err(match (self.rewrite, mark::of(self.store, at)?) {
            (Rewrite::Undo { revision, .. }, Some(mark))
                if is_reached && mark.action == "undo" && mark.revision == Some(*revision) =>
            {
                RewriteError::Repeated {
                    key,
                    at,
                    is_part: mark.part_of.is_some(),
                }
            }
            _ => RewriteError::Changed {
                key,
                at,
                is_since_undone,
            },
        })
    }

    /// The guard for a key that the rewrite does not write. Concurrent writes should fail the
    /// transaction only if they move the key out of its target state.
    fn guard_of_unchanged(
        &self,
        candidate: &Candidate<'_>,
        current: Option<KeyValue>,
        target: &Target,
    ) -> Guard {
        let may_change = self.options.part.is_some()
            || matches!(
                self.rewrite,
                Rewrite::Undo {
                    later: Later::Keep,
                    ..
                }
            );
        match (target, current) {
            _ if may_change => Guard::None,
            (Target::Spared, _) => Guard::Leased,
            // Comparing values makes every member read them, so do it only for keys that were
            // written since the earlier attempt.
            (_, Some(kv)) if candidate.last_write > self.began => Guard::Value(kv),
            _ => Guard::Revision,
        }
    }
}

/// The places of the earlier and the current value, as far as the decision depends on them.
fn to_read(candidate: &Candidate<'_>) -> (Option<Revision>, Option<Revision>) {
    let now = candidate.now.map(|now| now.at);
    match candidate.source {
        Source::Earlier(Some(earlier)) if Some(earlier.at) != now => (Some(earlier.at), now),
        Source::Earlier(_) => (None, None),
        Source::Given(_) | Source::Surplus => (None, now),
    }
}
