//! An in-memory store for the state machine.
//!
//! Sweeping and saving the key index both proceed in *slices* of at most `max_keys` keys.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{
    Command, Effects, KeyValue, MetadataChange, MetadataEntry, Outcome, Record, Restorer, Revision,
    State, Swept, Values,
};

/// Records and metadata. Reads can be made to fail.
#[derive(Clone, Default)]
pub(crate) struct MemoryStore {
    pub(crate) records: BTreeMap<Revision, Record>,
    pub(crate) metadata: BTreeMap<Bytes, Bytes>,
    /// `None` if no read is to fail.
    pub(crate) reads_before_failure: Cell<Option<u32>>,
}

/// A read that was made to fail.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InjectedReadError(pub(crate) Revision);

impl Values for MemoryStore {
    type Error = InjectedReadError;

    fn get(&self, at: Revision) -> Result<KeyValue, InjectedReadError> {
        match self.reads_before_failure.get() {
            Some(0) => return Err(InjectedReadError(at)),
            Some(remaining) => self.reads_before_failure.set(Some(remaining - 1)),
            None => {}
        }

        match self.records.get(&at) {
            Some(Record::Put(kv)) => Ok(kv.clone()),
            record => panic!("{at:?} was read, which is {record:?}"),
        }
    }
}

impl MemoryStore {
    /// Applies a command and stores its effects.
    pub(crate) fn apply(&mut self, state: &mut State, command: &Command) -> Outcome {
        let mut effects = Effects::default();
        let outcome = state
            .apply(self, command, &mut effects)
            .expect("no read fails");

        self.save_effects(effects);
        outcome
    }

    pub(crate) fn save_effects(&mut self, effects: Effects) {
        for (at, record) in effects.records {
            assert!(
                self.records.insert(at, record).is_none(),
                "{at:?} is written twice"
            );
        }

        for MetadataChange { key, value } in effects.metadata {
            match value {
                Some(value) => drop(self.metadata.insert(key, value)),
                None => assert!(
                    self.metadata.remove(&key).is_some(),
                    "only existing entries are removed"
                ),
            }
        }
    }

    /// Deletes the records that a sweep dropped.
    pub(crate) fn delete_swept(&mut self, swept: &Swept) {
        for at in &swept.dropped {
            assert!(self.records.remove(at).is_some(), "{at:?} is dropped twice");
        }
    }

    /// Sweeps all keys. Returns the number of slices.
    pub(crate) fn sweep(&mut self, state: &mut State, max_keys: usize) -> usize {
        let mut cursor = None;
        let mut slices = 0;
        while slices == 0 || cursor.is_some() {
            let swept = state.sweep(cursor, max_keys);
            self.delete_swept(&swept);
            cursor = swept.next;
            slices += 1;
        }
        slices
    }

    /// The state after a restart, rebuilt from the stored data. `state` provides only the current
    /// and the compacted revision.
    pub(crate) fn restore(&self, state: &State) -> State {
        let saved_through = 0;
        self.restore_with_saved_keys(state, &[], saved_through)
    }

    /// Like `restore`, but the saved key index in `slices` replaces the records up to the revision
    /// `through`.
    pub(crate) fn restore_with_saved_keys(
        &self,
        state: &State,
        slices: &[Vec<u8>],
        through: i64,
    ) -> State {
        let mut restorer = Restorer::new();
        // The closure leaves out the writes that were swept after the index was saved.
        for slice in slices {
            restorer
                .push_saved(slice, |at| self.records.contains_key(&at))
                .expect("the slices are valid");
        }

        for (at, record) in self.records.iter().filter(|(at, _)| at.main > through) {
            restorer
                .push(*at, record.head())
                .expect("the records are valid");
        }

        for (key, value) in &self.metadata {
            let entry = MetadataEntry::from_bytes(key, value).expect("the metadata is valid");
            restorer
                .push_metadata(entry)
                .expect("entries come in order");
        }

        restorer
            .finish(state.revision(), state.compacted())
            .expect("the revisions are valid")
    }
}

/// Saves the key index with its writes up to the revision `through`, and calls `after_slice` after
/// each slice.
pub(crate) fn save_all_keys(
    state: &mut State,
    through: i64,
    max_keys: usize,
    mut after_slice: impl FnMut(&mut State),
) -> Vec<Vec<u8>> {
    let mut cursor = None;
    let mut slices = Vec::new();
    while slices.is_empty() || cursor.is_some() {
        let saved = state.save_keys(cursor, through, max_keys);
        slices.push(saved.bytes);
        cursor = saved.next;
        after_slice(state);
    }
    slices
}
