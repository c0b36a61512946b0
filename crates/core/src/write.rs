//! Executes the writes of a command atomically, at one revision.

use crate::derived_leases::{DerivedLeases, requested_ttl_s};
use crate::ended_leases::{EndedLeases, LeaseEnding};
use crate::index::KeyIndex;
use crate::key::Key;
use crate::lease_table::Detachment;
use crate::txn::{TxnBranch, TxnStep};
use crate::{
    DeleteRange, Effects, Error, KeyRange, KeyValue, Put, Range, Record, Response, Revision, State,
    Txn, Values,
};

/// Why a command was aborted.
pub(crate) enum WriteError<E> {
    /// An error for the client, the same on every node.
    Rejected(Error),
    /// A fault of this node, which cannot continue.
    Storage(E),
}

impl<E> From<Error> for WriteError<E> {
    fn from(error: Error) -> Self {
        WriteError::Rejected(error)
    }
}

/// Applies one command to the state, reads earlier values from `values`, and appends the records to
/// store to `effects`. Finish with [`CommandWriter::commit`] or [`CommandWriter::roll_back`].
pub(crate) struct CommandWriter<'a, V> {
    state: &'a mut State,
    values: &'a V,
    effects: &'a mut Effects,
    /// The position of this command's first record in `effects`.
    first_record_index: usize,
    /// `None` if puts may not request a TTL.
    derived_leases: Option<DerivedLeases>,
}

/// The values that the command's next operation sees: its own writes, then the store.
struct OverlayValues<'a, V> {
    stored: &'a V,
    pending_records: &'a [(Revision, Record)],
}

impl<V: Values> Values for OverlayValues<'_, V> {
    type Error = V::Error;

    fn get(&self, at: Revision) -> Result<KeyValue, V::Error> {
        // Sub-revisions are consecutive from 0, so they are also positions in `pending_records`.
        // The record there is another one if `at` belongs to an earlier command.
        let pending = usize::try_from(at.sub)
            .ok()
            .and_then(|index| self.pending_records.get(index));
        match pending {
            Some((revision, Record::Put(kv))) if *revision == at => Ok(kv.clone()),
            _ => self.stored.get(at),
        }
    }
}

impl<'a, V: Values> CommandWriter<'a, V> {
    pub(crate) fn new(state: &'a mut State, values: &'a V, effects: &'a mut Effects) -> Self {
        let first_record_index = effects.records.len();
        CommandWriter {
            state,
            values,
            effects,
            first_record_index,
            derived_leases: None,
        }
    }

    pub(crate) fn deriving(self, derived_leases: Option<DerivedLeases>) -> Self {
        CommandWriter {
            derived_leases,
            ..self
        }
    }

    /// Advances the revision if anything was written, and updates leases and prefix quotas.
    pub(crate) fn commit(mut self) {
        self.publish_records(|_, _| {});
    }

    /// Like [`CommandWriter::commit`], and ends the implicit leases that have lost their keys.
    pub(crate) fn commit_and_end_leases(mut self, ending: LeaseEnding) -> EndedLeases {
        let mut detachments = Vec::new();
        self.publish_records(|at, detachment| detachments.push((at.sub, detachment)));

        // A deliberate bug that test builds can enable, to prove that the tests detect it.
        test_only_bug!("own-lease-outlives-its-key" => detachments.clear());
        EndedLeases::end(&mut self.state.leases, &detachments, ending, self.effects)
    }

    fn publish_records(&mut self, mut on_detachment: impl FnMut(Revision, Detachment)) {
        if let Some(derived_leases) = self.derived_leases.take() {
            derived_leases.grant(&mut self.state.leases, self.effects);
        }

        self.state.revision = self.visible_revision();
        for (at, record) in &self.effects.records[self.first_record_index..] {
            if let Some(detachment) = self.state.leases.apply_record(record) {
                on_detachment(*at, detachment);
            }
            self.state.quotas.count_write(record);
        }
    }

    /// Fails if the writes so far exceed a prefix quota.
    pub(crate) fn check_quotas(&mut self) -> Result<(), Error> {
        let records = &self.effects.records[self.first_record_index..];
        self.state
            .quotas
            .check_writes(records, &self.state.index, self.state.compacted)
    }

    /// Undoes the writes of the command.
    pub(crate) fn roll_back(self) {
        for (_, record) in self.effects.records.drain(self.first_record_index..).rev() {
            self.state.index.undo(record.key());
        }
    }

    /// The records that this command has written so far.
    fn pending_records(&self) -> &[(Revision, Record)] {
        &self.effects.records[self.first_record_index..]
    }

    fn overlay(&self) -> OverlayValues<'_, V> {
        OverlayValues {
            stored: self.values,
            pending_records: self.pending_records(),
        }
    }

    /// The revision of the next write.
    fn next_revision(&self) -> Revision {
        let sub = i64::try_from(self.pending_records().len()).expect("a length fits into an i64");
        Revision {
            main: self.state.revision + 1,
            sub,
        }
    }

    /// The revision that the next operation sees as the current one.
    fn visible_revision(&self) -> i64 {
        if self.pending_records().is_empty() {
            self.state.revision
        } else {
            self.state.revision + 1
        }
    }

    fn index(&self) -> &KeyIndex {
        &self.state.index
    }

    /// The current content of the key.
    fn read_current(&self, key: &[u8]) -> Result<Option<KeyValue>, WriteError<V::Error>> {
        match self
            .index()
            .get(key)
            .and_then(|history| history.current_put())
        {
            Some(entry) => self
                .overlay()
                .get(entry.revision())
                .map(Some)
                .map_err(WriteError::Storage),
            None => Ok(None),
        }
    }

    /// Executes a put outside a transaction. Here etcd checks the lease before the key, and in a
    /// transaction after it.
    pub(crate) fn put_outside_txn(&mut self, put: &Put) -> Result<Response, WriteError<V::Error>> {
        self.check_lease(put)?;
        self.put(put)
    }

    /// Rejects a put with a lease that does not exist, and will not be derived from it.
    fn check_lease(&self, put: &Put) -> Result<(), Error> {
        let is_derived = self.derived_leases.is_some() && requested_ttl_s(put).is_some();
        if put.lease == 0 || is_derived || self.state.leases.exists(put.lease) {
            Ok(())
        } else {
            Err(Error::LeaseNotFound)
        }
    }

    fn put(&mut self, put: &Put) -> Result<Response, WriteError<V::Error>> {
        let reuses_previous = put.ignore_value || put.ignore_lease;
        let previous = if reuses_previous || put.prev_kv {
            self.read_current(&put.key)?
        } else {
            None
        };

        let mut value = &put.value;
        let mut lease = put.lease;
        if reuses_previous {
            let previous = previous.as_ref().ok_or(Error::KeyNotFound)?;
            if put.ignore_value {
                value = &previous.value;
            }
            if put.ignore_lease {
                lease = previous.lease;
            }
        }

        let at = self.next_revision();
        if let Some(derived_leases) = &mut self.derived_leases
            && !put.ignore_lease
        {
            lease = derived_leases.choose_lease(&self.state.leases, put, at)?;
        }

        let (create_revision, version) = self.state.index.put(&put.key, at, value.len());
        let kv = KeyValue {
            key: put.key.clone(),
            value: value.clone(),
            create_revision,
            mod_revision: at.main,
            version,
            lease,
        };
        self.effects.records.push((at, Record::Put(kv)));

        Ok(Response::Put {
            prev_kv: if put.prev_kv { previous } else { None },
        })
    }

    pub(crate) fn delete_range(
        &mut self,
        delete: &DeleteRange,
    ) -> Result<Response, WriteError<V::Error>> {
        let prev_kvs = if delete.prev_kv {
            self.read_for_delete(delete)?
        } else {
            Vec::new()
        };

        let at = self.next_revision();
        let records_before = self.effects.records.len();
        let keys = KeyRange::new(&delete.key, &delete.range_end);
        self.state.index.delete(keys, at, |key, at| {
            // Shares the request's bytes if they are the key. Other keys of a range are copied.
            let key = if key == delete.key {
                delete.key.clone()
            } else {
                key.to_vec().into()
            };
            self.effects.records.push((at, Record::Delete { key }));
        });

        let deleted = i64::try_from(self.effects.records.len() - records_before)
            .expect("a length fits into an i64");
        Ok(Response::DeleteRange { deleted, prev_kvs })
    }

    /// Deletes existing keys, in the given order.
    pub(crate) fn delete_keys(&mut self, keys: &[Key]) {
        for key in keys {
            let at = self.next_revision();
            let records = &mut self.effects.records;
            let index = &mut self.state.index;
            index.delete(KeyRange::One(key.as_slice()), at, |key, at| {
                let key = key.to_vec().into();
                records.push((at, Record::Delete { key }));
            });
        }
    }

    /// Reads the key-value pairs that a deletion is about to remove.
    fn read_for_delete(&self, delete: &DeleteRange) -> Result<Vec<KeyValue>, WriteError<V::Error>> {
        let range = Range {
            key: delete.key.clone(),
            range_end: delete.range_end.clone(),
            ..Range::default()
        };
        let plan = self
            .state
            .plan_with_current_revision(&range, self.visible_revision())?;
        Ok(plan
            .finish(&self.overlay())
            .map_err(WriteError::Storage)?
            .kvs)
    }

    /// Executes a transaction. Like etcd, it checks puts and reads before anything is written.
    pub(crate) fn execute_txn(&mut self, txn: &Txn) -> Result<Response, WriteError<V::Error>> {
        let branch =
            TxnBranch::choose(self.state, self.values, txn).map_err(WriteError::Storage)?;
        branch.check_puts(self.state, &|put| self.check_lease(put))?;
        branch.check_ranges(self.state)?;
        self.execute_branch(&branch)
    }

    fn execute_branch(&mut self, branch: &TxnBranch<'_>) -> Result<Response, WriteError<V::Error>> {
        let mut responses = Vec::with_capacity(branch.steps.len());
        for step in &branch.steps {
            let response = match step {
                TxnStep::Range(range) => {
                    let plan = self
                        .state
                        .plan_with_current_revision(range, self.visible_revision())?;
                    // Unlike `Plan::finish`, `execute_plan` can serve a keys-only read from the
                    // index.
                    Response::Range(
                        self.state
                            .execute_plan(plan, &self.overlay())
                            .map_err(WriteError::Storage)?,
                    )
                }
                TxnStep::Put(put) => self.put(put)?,
                TxnStep::DeleteRange(delete) => self.delete_range(delete)?,
                TxnStep::Txn(inner) => {
                    // As in etcd, the header of a nested transaction has no revision.
                    responses.push((0, self.execute_branch(inner)?));
                    continue;
                }
            };
            responses.push((self.visible_revision(), response));
        }

        Ok(Response::Txn {
            succeeded: branch.succeeded,
            responses,
        })
    }
}
