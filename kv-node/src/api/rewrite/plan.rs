//! Determines the target state of each key of a rewrite.
//!
//! A *guard* is a comparison that fails the transaction if a key has changed since it was planned.
//! A *mark* records which rewrite wrote a revision. An import that *prunes* also deletes the
//! selected keys that its file lacks.

use bytes::Bytes;
use kv_core::{
    Caller, Command, Error, KeyValue, KeyWrites, Put, Revision, ValueLocation, derived_ttl_s,
    is_implicit_lease, ttl_request,
};
use kv_proto::rewrite::{Data, REWRITE_BYTES_MAX, Report};
use kv_store::Store;

use super::{
    draft::{KeyGuard, TxnBuilder, WrittenKey},
    error::RewriteError,
    implicit_lease::{LeaseHistory, LeasedPut, RestoredLease},
    mark,
    report::{Action, KeyChange, ReportBuilder},
    request::{ConflictPolicy, Options, Rewrite},
    select::{Candidate, CandidateFinder, Selection, ValueSource},
};
use crate::api::errors::ApiError;

/// What a rewrite has to do.
#[derive(Debug)]
pub(super) struct RewritePlan {
    pub(super) txn: Command,
    /// The leases to grant again before the transaction, if it cannot derive them.
    pub(super) grants: Vec<RestoredLease>,
    pub(super) report: Report,
    /// Of the keys that the transaction depends on, the one that was written last, with its
    /// revision.
    pub(super) latest_write: Option<WrittenKey>,
}

/// Compares the keys, as they are now, with what they should become. `first_attempt_revision` is
/// set on a retry after a conflict. `now_ms` is the time in milliseconds since 1970.
/// `derives_leases` says whether the transaction may request TTLs.
pub(super) fn plan(
    store: &Store,
    caller: &Caller,
    rewrite: &Rewrite,
    options: &Options,
    first_attempt_revision: Option<i64>,
    now_ms: u64,
    derives_leases: bool,
) -> Result<RewritePlan, RewriteError> {
    let current_revision = store.revision();
    let finder = CandidateFinder {
        store,
        caller,
        current_revision,
        part: options.part.as_ref(),
    };
    let plan_selection = |selection: Selection<'_>| {
        let planner = Planner {
            store,
            rewrite,
            options,
            first_attempt_revision: first_attempt_revision.unwrap_or(current_revision),
            builder: TxnBuilder::new(
                // A rewrite in parts is not atomic, so it does not guard against new keys.
                guarded_range(rewrite).filter(|_| options.part.is_none()),
                current_revision,
            ),
            reporter: ReportBuilder::new(current_revision, options.listed_keys_max),
            lease_history: LeaseHistory::new(
                store,
                current_revision,
                now_ms,
                &selection.candidates,
            ),
            derives_leases,
            grants: Vec::new(),
        };
        planner.run(&finder, &selection)
    };

    let plan = finder.select(rewrite).and_then(plan_selection);
    plan.map_err(|error| match error {
        RewriteError::Api(ApiError::Refused(Error::Compacted)) => RewriteError::Compacted {
            oldest: store.compacted(),
        },
        error => error,
    })
}

/// The range in which a new key must fail the transaction, because the rewrite would have to delete
/// it too. A glob pattern other than `*` has none, because its range also contains unrelated keys.
fn guarded_range(rewrite: &Rewrite) -> Option<(Bytes, Bytes)> {
    match rewrite {
        Rewrite::Revert { keys, .. }
        | Rewrite::Import {
            prune_scope: Some(keys),
            ..
        } => (keys.is_range() || keys.text == "*").then(|| keys.range()),
        Rewrite::Undo { .. } | Rewrite::Import { .. } => None,
    }
}

/// The target state of a key.
#[derive(Debug)]
enum TargetState {
    /// The key is already in its target state, so its value need not be read.
    Unchanged,
    Absent,
    /// Like `Absent`, because the lease of the target value has ended, which would have deleted the
    /// key. For example, a lock whose holder is gone must not be restored.
    Expired,
    Value {
        value: Bytes,
        lease: i64,
        /// The lease, if it has ended, and the value needs a new one with its TTL.
        grant: Option<RestoredLease>,
    },
    /// The lease of the target value has ended, but the key has been written with another lease. It
    /// stays as it is, because it belongs to a running application, and expires without that.
    ExpiredButLeased,
    /// The target value had a TTL that is no longer known. The key stays as it is, because nothing
    /// shows that it has expired.
    TtlUnknown,
    /// The key would be deleted, but stays as it is, because it has a lease.
    SkippedLeased,
}

struct Planner<'a> {
    store: &'a Store,
    rewrite: &'a Rewrite,
    options: &'a Options,
    /// A key written after this revision has conflicted with an earlier attempt.
    first_attempt_revision: i64,
    builder: TxnBuilder,
    reporter: ReportBuilder,
    lease_history: LeaseHistory<'a>,
    derives_leases: bool,
    grants: Vec<RestoredLease>,
}

impl Planner<'_> {
    fn run(
        mut self,
        finder: &CandidateFinder<'_>,
        selection: &Selection<'_>,
    ) -> Result<RewritePlan, RewriteError> {
        if self
            .options
            .preview_revision
            .is_some_and(|previewed| previewed > finder.current_revision)
        {
            return Err(Error::FutureRevision.into());
        }

        let candidates = &selection.candidates;
        let source_revision = finder.source_revision(self.rewrite);
        let reads = candidates.iter().map(values_to_read);
        let mut earlier_values =
            self.read_values(reads.clone().map(|read| read.earlier), source_revision)?;
        let mut current_values =
            self.read_values(reads.map(|read| read.current), finder.current_revision)?;

        // The iterators yield a value only for the candidates that need one.
        for candidate in candidates {
            let read = values_to_read(candidate);
            let earlier = read
                .earlier
                .and_then(|_| earlier_values.next())
                .transpose()?;
            let current = read
                .current
                .and_then(|_| current_values.next())
                .transpose()?;
            let target = self.target_state(candidate, earlier, current.as_ref())?;
            self.plan_key(candidate, current, target)?;
        }

        let mut report = self.reporter.finish(self.store)?;
        report.found_no_keys = candidates.is_empty() && self.options.part.is_none();
        report.next = selection.next_part_start.clone().map(Data);
        if let Rewrite::Undo { revision, .. } = self.rewrite {
            report.leaves_other_parts =
                mark::read(self.store, *revision)?.is_some_and(|mark| mark.part_of.is_some());
        }

        let (txn, latest_write) = self.builder.finish()?;
        Ok(RewritePlan {
            txn: Command::Txn(txn),
            grants: self.grants,
            report,
            latest_write,
        })
    }

    /// Reads the puts at the given positions in the history, skipping each `None`. Fails if
    /// `revision`, at which the positions were looked up, has been compacted.
    fn read_values<P: Iterator<Item = Option<Revision>>>(
        &self,
        positions: P,
        revision: i64,
    ) -> Result<impl Iterator<Item = Result<KeyValue, kv_store::ReadError>> + use<P>, RewriteError>
    {
        Ok(self
            .store
            .puts_at(positions.flatten().collect(), revision, REWRITE_BYTES_MAX)?)
    }

    /// `earlier` and `current` are the values that [`values_to_read`] has asked for.
    fn target_state(
        &mut self,
        candidate: &Candidate<'_>,
        earlier: Option<KeyValue>,
        current: Option<&KeyValue>,
    ) -> Result<TargetState, RewriteError> {
        let current_lease = current.map_or(0, |kv| kv.lease);
        let (value, lease) = match (candidate.source, earlier) {
            (ValueSource::Earlier(None), _) if self.is_kept_for_its_lease(candidate) => {
                return Ok(TargetState::SkippedLeased);
            }
            (ValueSource::Earlier(None), _) => return Ok(TargetState::Absent),
            // The earlier value was not read, because it is still the current one.
            (ValueSource::Earlier(Some(_)), None) => return Ok(TargetState::Unchanged),
            (ValueSource::Earlier(_), Some(kv)) => (kv.value, kv.lease),
            (ValueSource::Imported(entry), _) => {
                (entry.value.clone(), entry.lease.unwrap_or(current_lease))
            }
            (ValueSource::Pruned, _) if current_lease == 0 => return Ok(TargetState::Absent),
            (ValueSource::Pruned, _) => return Ok(TargetState::SkippedLeased),
        };

        let key = &candidate.key;
        let implicit_put = self.put_with_implicit_lease(candidate, lease, current_lease)?;
        let restored = match implicit_put {
            Some(put) => {
                let restored = self.lease_history.lease_to_restore(key, put)?;
                restored.map(|lease| (lease.id, lease.has_ended.then_some(lease)))
            }
            None if !self.has_lease_ended(lease) => Some((lease, None)),
            // The history lacks the imported put. A missing key may have expired or been revoked,
            // but this one was overwritten without a TTL.
            None if matches!(candidate.source, ValueSource::Imported(_))
                && current.is_some_and(|kv| kv.lease == 0)
                && is_implicit_lease(lease, key) =>
            {
                return Ok(overwritten_target(key, value, lease));
            }
            None => None,
        };

        let is_refreshed = implicit_put.is_some() && is_implicit_lease(current_lease, key);
        Ok(match (restored, candidate.source) {
            (Some((lease, grant)), _) => TargetState::Value {
                value,
                lease,
                grant,
            },
            // An imported key whose lease has ended counts as missing from the file. So, as in
            // pruning, the existing key stays if it has a lease.
            (None, ValueSource::Imported(_)) if current_lease != 0 => TargetState::SkippedLeased,
            (None, _) if is_refreshed || self.is_kept_for_its_lease(candidate) => {
                TargetState::ExpiredButLeased
            }
            (None, _) => TargetState::Expired,
        })
    }

    /// Whether a key must not be deleted, because a running application holds it. Deleting the key
    /// of a lock would give the lock a second holder.
    fn is_kept_for_its_lease(&self, candidate: &Candidate<'_>) -> bool {
        // An undo reverses the writes of the revision that the user has named, with or without a
        // lease. Only a forced one touches a key that was written later.
        if let &Rewrite::Undo {
            revision,
            on_conflict,
        } = self.rewrite
            && (on_conflict != ConflictPolicy::Overwrite
                || candidate.last_write_revision <= revision)
        {
            return false;
        }

        let key = &candidate.key;
        candidate.current.is_some() && self.store.with_state(|state| state.lease_of_key(key)) != 0
    }

    /// The put that gave the key the lease of its target value, if that is an implicit lease and
    /// the history has the put.
    fn put_with_implicit_lease(
        &mut self,
        candidate: &Candidate<'_>,
        lease: i64,
        current_lease: i64,
    ) -> Result<Option<LeasedPut>, RewriteError> {
        // A deliberate bug that test builds can enable, to prove that the tests detect it.
        test_only_bug!("replaced-lease-counts-as-expired" => return Ok(None));

        if !is_implicit_lease(lease, &candidate.key) {
            return Ok(None);
        }
        if let Some(ValueLocation { at, .. }) = candidate.current {
            let lease = current_lease;
            self.lease_history.remember(LeasedPut { at, lease });
        }

        match candidate.source {
            ValueSource::Earlier(Some(ValueLocation { at, .. })) => {
                Ok(Some(LeasedPut { at, lease }))
            }
            _ => self.lease_history.find_put(&candidate.key, lease),
        }
    }

    fn has_lease_ended(&self, lease: i64) -> bool {
        lease != 0 && self.store.with_state(|state| state.lease(lease).is_none())
    }

    /// Adds what a key needs to reach its target state to the transaction and the report.
    fn plan_key(
        &mut self,
        candidate: &Candidate<'_>,
        current: Option<KeyValue>,
        target: TargetState,
    ) -> Result<(), RewriteError> {
        let is_at_target = match &target {
            TargetState::Unchanged
            | TargetState::SkippedLeased
            | TargetState::ExpiredButLeased
            | TargetState::TtlUnknown => true,
            TargetState::Absent | TargetState::Expired => candidate.current.is_none(),
            TargetState::Value { value, lease, .. } => current
                .as_ref()
                .is_some_and(|kv| kv.value == value && kv.lease == *lease),
        };
        let on_conflict = self.conflict_policy(candidate)?;
        self.check_conflict(candidate, on_conflict, is_at_target)?;

        let key_change = |action, new_value| KeyChange {
            action,
            key: candidate.key.clone(),
            old_value_at: candidate.current.map(|stored| stored.at),
            new_value,
            conflict_revision: on_conflict.map(|_| candidate.last_write_revision),
        };

        if is_at_target {
            match target {
                TargetState::Expired | TargetState::ExpiredButLeased | TargetState::TtlUnknown => {
                    self.reporter.add(KeyChange {
                        conflict_revision: None,
                        ..key_change(Action::SkipExpired, None)
                    });
                }
                TargetState::SkippedLeased => self.reporter.count_kept_leased_key(),
                _ => {}
            }
            let guard = self.guard_for_unchanged_key(candidate, current, &target);
            return self.builder.add_guard(candidate, guard);
        }

        if on_conflict == Some(ConflictPolicy::KeepLaterChange) {
            self.reporter.add(key_change(Action::KeepLaterChange, None));
            return Ok(());
        }

        self.builder.add_guard(candidate, KeyGuard::Revision)?;
        let key = candidate.key.clone();
        let TargetState::Value {
            value,
            lease,
            grant,
        } = target
        else {
            self.reporter.add(key_change(Action::Delete, None));
            return self.builder.delete(key);
        };

        let action = if candidate.current.is_some() {
            Action::Update
        } else {
            Action::Create
        };
        self.reporter.add(key_change(action, Some(value.clone())));
        let request = grant.and_then(|ended| ttl_request(ended.ttl_s));
        let request = request.filter(|_| self.derives_leases);
        self.grants.extend(grant.filter(|_| request.is_none()));
        self.builder.put(Put {
            key,
            value,
            lease: request.unwrap_or(lease),
            ..Put::default()
        })
    }

    /// The conflict policy for a key that was written after the revision to undo. `None` if the key
    /// has no such conflict, or the rewrite is not an undo.
    fn conflict_policy(
        &mut self,
        candidate: &Candidate<'_>,
    ) -> Result<Option<ConflictPolicy>, RewriteError> {
        let &Rewrite::Undo {
            revision,
            on_conflict,
        } = self.rewrite
        else {
            return Ok(None);
        };
        if candidate.last_write_revision <= revision {
            return Ok(None);
        }

        // If the revision to undo attached a lease to the key, its expiry is not a later change.
        if self.is_deleted_by_lease_since(candidate, revision)? {
            return Ok(None);
        }
        Ok(Some(on_conflict))
    }

    /// Whether the only write to a key since `revision` is a deletion, and the lease that the key
    /// had at that revision has ended, other than by that deletion.
    fn is_deleted_by_lease_since(
        &mut self,
        candidate: &Candidate<'_>,
        revision: i64,
    ) -> Result<bool, RewriteError> {
        let deleted_value = self.store.with_state(|state| {
            let key_writes = KeyWrites::new(state, &candidate.key);
            let later_writes = key_writes.count_through(candidate.last_write_revision)
                - key_writes.count_through(revision);
            key_writes
                .value_at(revision)
                .filter(|_| later_writes == 1 && candidate.current.is_none())
        });
        let Some(ValueLocation { at, .. }) = deleted_value else {
            return Ok(false);
        };
        let deleted_put = self.store.put_at(at)?;
        let Some(KeyValue { lease, .. }) = deleted_put.filter(|kv| self.has_lease_ended(kv.lease))
        else {
            return Ok(false);
        };

        let put = LeasedPut { at, lease };
        Ok(!self
            .lease_history
            .is_ended_by_next_write(&candidate.key, put)?)
    }

    /// Fails if the key has changed since the revision to undo and `on_conflict` forbids that, or
    /// if it would be written although it has changed since the preview.
    fn check_conflict(
        &self,
        candidate: &Candidate<'_>,
        on_conflict: Option<ConflictPolicy>,
        is_at_target: bool,
    ) -> Result<(), RewriteError> {
        let conflicts_with_undo = on_conflict == Some(ConflictPolicy::Reject)
            || (on_conflict == Some(ConflictPolicy::RejectUnlessRestored) && !is_at_target);
        let will_write = !is_at_target && on_conflict != Some(ConflictPolicy::KeepLaterChange);
        let is_changed_since_preview = will_write
            && self
                .options
                .preview_revision
                .is_some_and(|previewed| candidate.last_write_revision > previewed);
        if !conflicts_with_undo && !is_changed_since_preview {
            return Ok(());
        }

        let key = candidate.key.clone();
        let written_at_revision = candidate.last_write_revision;
        // If the change is an earlier run of this same undo, the error says so.
        Err(
            match (self.rewrite, mark::read(self.store, written_at_revision)?) {
                (Rewrite::Undo { revision, .. }, Some(mark))
                    if is_at_target
                        && mark.action == "undo"
                        && mark.revision == Some(*revision) =>
                {
                    RewriteError::AlreadyUndone {
                        key,
                        written_at_revision,
                        is_part: mark.part_of.is_some(),
                    }
                }
                _ => RewriteError::Changed {
                    key,
                    written_at_revision,
                    conflicts_with_undo,
                },
            },
        )
    }

    /// The guard for a key that the rewrite does not write. Concurrent writes should fail the
    /// transaction only if they move the key out of its target state.
    fn guard_for_unchanged_key(
        &self,
        candidate: &Candidate<'_>,
        current: Option<KeyValue>,
        target: &TargetState,
    ) -> KeyGuard {
        // A rewrite in parts is not atomic, and `KeepLaterChange` accepts later changes.
        let accepts_concurrent_writes = self.options.part.is_some()
            || matches!(
                self.rewrite,
                Rewrite::Undo {
                    on_conflict: ConflictPolicy::KeepLaterChange,
                    ..
                }
            );
        match (target, current) {
            _ if accepts_concurrent_writes => KeyGuard::None,
            (TargetState::SkippedLeased | TargetState::ExpiredButLeased, _) => KeyGuard::Leased,
            // Each refresh of a key with a TTL changes its revision and its lease. With many such
            // keys, no attempt would succeed.
            _ if self.lease_history.current(&candidate.key).is_some() => KeyGuard::Leased,
            // Comparing values makes every member read them, so do it only for keys that were
            // written since the earlier attempt.
            (_, Some(kv)) if candidate.last_write_revision > self.first_attempt_revision => {
                KeyGuard::Value(kv)
            }
            _ => KeyGuard::Revision,
        }
    }
}

/// The target state of a key whose value had the implicit lease `id` until it was overwritten.
fn overwritten_target(key: &[u8], value: Bytes, id: i64) -> TargetState {
    let Some(ttl_s) = derived_ttl_s(id, key) else {
        return TargetState::TtlUnknown;
    };
    TargetState::Value {
        value,
        lease: id,
        grant: Some(RestoredLease {
            id,
            ttl_s,
            has_ended: true,
        }),
    }
}

/// The revisions of a key's values that have to be read to determine its target state. `earlier`
/// is the value that an undo or revert restores.
struct ValuesToRead {
    earlier: Option<Revision>,
    current: Option<Revision>,
}

fn values_to_read(candidate: &Candidate<'_>) -> ValuesToRead {
    let current = candidate.current.map(|stored| stored.at);
    let (earlier, current) = match candidate.source {
        ValueSource::Earlier(Some(earlier)) if Some(earlier.at) != current => {
            (Some(earlier.at), current)
        }
        // The key did not exist earlier, or still has the same put, so no value is compared.
        ValueSource::Earlier(_) => (None, None),
        ValueSource::Imported(_) | ValueSource::Pruned => (None, current),
    };
    ValuesToRead { earlier, current }
}
