//! Random histories: the state machine and the reference model must return the same results,
//! regardless of sweeps and restarts.

use std::collections::{BTreeMap, BTreeSet};

use bincode::Options;
use bytes::Bytes;
use kv_core::{Command, Compact, Effects, Limits, MetadataEntry, Range, Record, State};
use proptest::prelude::*;
use proptest::test_runner::TestCaseResult;
use serde::{Serialize, de::DeserializeOwned};

use crate::generate::{self, Step};
use crate::memory_store::{InjectedReadError, MemoryStore};
use crate::model::Model;

fn round_trip<T: Serialize + DeserializeOwned>(value: &T) -> T {
    let options = bincode::options().with_limit(64 << 20);
    let bytes = options.serialize(value).expect("values can be encoded");
    T::deserialize(&mut bincode::Deserializer::from_slice(&bytes, options))
        .expect("values can be decoded")
}

struct Fixture {
    state: State,
    store: MemoryStore,
    model: Model,
    sweep_cursor: Option<Bytes>,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture {
            state: State::new(),
            store: MemoryStore::default(),
            model: Model::new(),
            sweep_cursor: None,
        }
    }

    fn run_step(&mut self, step: &Step) -> TestCaseResult {
        match step {
            Step::Apply(command) => self.apply(command)?,
            Step::Read(range) => self.check_read(range)?,
            Step::Sweep(max_keys) => {
                let swept = self.state.sweep(self.sweep_cursor.take(), *max_keys);
                self.store.delete_swept(&swept);
                self.sweep_cursor = swept.next;
            }
            Step::InterruptedSweep {
                max_keys,
                deleted_records,
            } => {
                let mut swept = self.state.sweep(self.sweep_cursor.take(), *max_keys);
                swept.dropped.truncate(*deleted_records);
                self.store.delete_swept(&swept);
                self.state = self.store.restore(&self.state);
            }
            Step::Restart => {
                // `restore` rebuilds the state from the store, and takes only the current and the
                // compacted revision from its argument.
                let restored = self.store.restore(&self.state);
                prop_assert_eq!(&restored, &self.state);
                self.state = restored;
                self.sweep_cursor = None;
            }
        }

        self.check_invariants()
    }

    fn apply(&mut self, command: &Command) -> TestCaseResult {
        self.check_read_failures(command)?;
        if let Command::Txn(txn) = command
            && txn.is_read_only()
        {
            let outcome = self
                .state
                .read_txn(&self.store, txn)
                .expect("no read fails");
            prop_assert_eq!(outcome, self.model.clone().apply(command));
        }

        let last_revision = self.store.records.last_key_value().map(|(at, _)| *at);
        let before = self.model.current().clone();
        let outcome = self.store.apply(&mut self.state, command);
        prop_assert_eq!(&outcome, &self.model.apply(command));

        let written = self
            .store
            .records
            .iter()
            .filter(|(at, _)| Some(**at) > last_revision);
        self.check_writes(
            before,
            written.map(|(at, record)| (at.main, record)).collect(),
        )?;

        prop_assert_eq!(round_trip(&outcome), outcome);
        prop_assert_eq!(&round_trip(command), command);
        Ok(())
    }

    /// Applying the written records, each given with its revision, to the previous content must
    /// result in the new content.
    fn check_writes(
        &self,
        mut content: crate::model::Snapshot,
        written: Vec<(i64, &Record)>,
    ) -> TestCaseResult {
        let mut last_revision = None;
        for (main, record) in written {
            // Only a command that ends several leases has several revisions, and these contain only
            // deletions.
            prop_assert!(main <= self.model.revision());
            if let (Some(last_revision), Record::Put(_)) = (last_revision, record) {
                prop_assert_eq!(main, last_revision);
            }
            last_revision = Some(main);

            match record {
                Record::Put(kv) => {
                    prop_assert_eq!(kv.mod_revision, main);
                    content.insert(kv.key.clone(), kv.clone());
                }
                Record::Delete { key } => {
                    prop_assert!(content.remove(key).is_some(), "a missing key was deleted")
                }
            }
        }

        prop_assert_eq!(&content, self.model.current());
        Ok(())
    }

    /// Whichever read fails, the command must not change anything.
    fn check_read_failures(&self, command: &Command) -> TestCaseResult {
        for successful_reads in 0.. {
            let mut state = self.state.clone();
            let mut effects = Effects::default();
            self.store.reads_before_failure.set(Some(successful_reads));
            let outcome = state.apply(&self.store, command, &mut effects);
            self.store.reads_before_failure.set(None);

            match outcome {
                Ok(_) => break,
                Err(InjectedReadError(_)) => {
                    prop_assert_eq!(&state, &self.state);
                    prop_assert_eq!(effects, Effects::default());
                }
            }
        }
        Ok(())
    }

    fn check_read(&self, range: &Range) -> TestCaseResult {
        let actual = self.state.plan(range).map(|plan| {
            let header_revision = plan.header_revision;
            let result = plan.clone().finish(&self.store).expect("no read fails");
            // Taking the keys from the index, where possible, must give the same result.
            let with_index = plan.finish_with(|lookup| self.state.look_up(lookup), &self.store);
            assert_eq!(with_index.as_ref(), Ok(&result));
            (header_revision, result)
        });
        prop_assert_eq!(actual, self.model.read(range));
        Ok(())
    }

    fn check_invariants(&self) -> TestCaseResult {
        prop_assert_eq!(self.state.revision(), self.model.revision());
        prop_assert_eq!(self.state.compacted(), self.model.compacted);
        prop_assert_eq!(self.state.keys(), self.model.current().len());

        let record_sizes = self.store.records.values().map(|record| match record {
            Record::Put(kv) => kv.key.len() + kv.value.len(),
            Record::Delete { key } => key.len(),
        });
        let sum: usize = record_sizes.sum();
        prop_assert_eq!(self.state.live_bytes(), sum as u64);

        self.check_memory()?;
        self.check_leases()
    }

    /// The memory estimate, which is updated with each write, must equal that of a state that is
    /// restored from the same records.
    fn check_memory(&self) -> TestCaseResult {
        let mut restorer = kv_core::Restorer::new();
        for (at, record) in &self.store.records {
            // The head is the record without its value.
            restorer.push(*at, record.head())?;
        }
        for entry in self.state.metadata() {
            restorer.push_metadata(entry)?;
        }
        let restored = restorer.finish(self.state.revision(), self.state.compacted())?;

        prop_assert_eq!(self.state.memory_bytes(), restored.memory_bytes());
        Ok(())
    }

    /// Compares leases, their expiry and their keys, and the stored metadata.
    fn check_leases(&self) -> TestCaseResult {
        let state = &self.state;
        let model = &self.model;
        prop_assert_eq!(state.clock_ms(), model.clock_ms);
        prop_assert_eq!(
            state.leases().collect::<Vec<_>>(),
            model.leases.keys().copied().collect::<Vec<_>>()
        );

        let mut expiries = Vec::new();
        for (&id, &(ttl_s, expiry_ms)) in &model.leases {
            let lease = state.lease(id).expect("the lease exists");
            prop_assert_eq!((lease.ttl_s, lease.expires_at_ms), (ttl_s, expiry_ms));
            prop_assert_eq!(
                state.lease_keys(id).collect::<Vec<_>>(),
                model.lease_keys(id)
            );
            expiries.push((expiry_ms, id));
        }
        expiries.sort_unstable();
        prop_assert_eq!(state.lease_ends().collect::<Vec<_>>(), expiries);

        let leased = model.current().values().filter(|kv| kv.lease != 0);
        prop_assert!(
            leased
                .into_iter()
                .all(|kv| model.leases.contains_key(&kv.lease))
        );

        let listed = state
            .metadata()
            .map(|entry: MetadataEntry| (entry.key().to_bytes(), entry.to_bytes()));
        prop_assert_eq!(
            listed.collect::<BTreeMap<_, _>>(),
            self.store.metadata.clone()
        );
        Ok(())
    }

    /// Every revision that is not compacted must be readable. A complete sweep must leave exactly
    /// the records that [`State::kept`] reports. Previous values must be those of the previous
    /// revision.
    fn check_history(&mut self) -> TestCaseResult {
        for revision in self.model.compacted.max(State::FIRST_REVISION)..=self.model.revision() {
            self.check_read(&Range {
                key: "\0".into(),
                range_end: "\0".into(),
                revision,
                ..Range::default()
            })?;
        }

        let retained: Vec<_> = self
            .store
            .records
            .iter()
            .filter(|(at, record)| self.state.kept(**at, record.key()))
            .map(|(at, _)| *at)
            .collect();
        self.check_retained_records(&retained)?;
        self.check_previous_values()?;

        let keys_per_step = 3;
        self.store.sweep(&mut self.state, keys_per_step);
        prop_assert_eq!(
            self.store.records.keys().copied().collect::<Vec<_>>(),
            retained
        );
        Ok(())
    }

    /// Exactly the records from the compacted revision on, and those visible at it, must remain.
    fn check_retained_records(&self, retained: &[kv_core::Revision]) -> TestCaseResult {
        let compacted = self.model.compacted;
        let at_compacted = usize::try_from(compacted)
            .ok()
            .map(|revision| &self.model.snapshots[revision]);

        for (at, record) in &self.store.records {
            let visible = at_compacted.and_then(|content| content.get(record.key()));
            let is_visible_at_compacted = visible.is_some_and(|visible| {
                *record == Record::Put(visible.clone())
                    && !self.is_overwritten_in_same_txn(*at, record)
            });
            let needed = at.main >= compacted || is_visible_at_compacted;
            prop_assert_eq!(
                retained.contains(at),
                needed,
                "{:?} {:?}, compacted at {}",
                at,
                record,
                compacted
            );
        }
        Ok(())
    }

    /// Whether the same transaction wrote the key again (which no validated one does).
    fn is_overwritten_in_same_txn(&self, at: kv_core::Revision, record: &Record) -> bool {
        self.store
            .records
            .range(at..)
            .skip(1)
            .take_while(|(next, _)| next.main == at.main)
            .any(|(_, next)| next.key() == record.key())
    }

    fn check_previous_values(&self) -> TestCaseResult {
        for (at, record) in &self.store.records {
            // Skip writes for which the model has no valid expectation: the previous revision is
            // compacted, or the previous value comes from the same transaction.
            if at.main <= self.model.compacted.max(State::FIRST_REVISION)
                || self.has_earlier_write_in_same_txn(*at, record)
            {
                continue;
            }

            let previous = self.state.previous(record.key(), *at);
            let expected = self.model.snapshots[at.main as usize - 1].get(record.key());
            let stored = previous.map(|previous| self.store.records[&previous].clone());
            prop_assert_eq!(stored, expected.map(|kv| Record::Put(kv.clone())));
        }
        Ok(())
    }

    fn has_earlier_write_in_same_txn(&self, at: kv_core::Revision, record: &Record) -> bool {
        let txn_start = kv_core::Revision {
            main: at.main,
            sub: 0,
        };
        self.store
            .records
            .range(txn_start..at)
            .any(|(_, earlier)| earlier.key() == record.key())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, ..ProptestConfig::default() })]

    #[test]
    fn state_machine_agrees_with_the_model(steps in generate::steps(60)) {
        let mut fixture = Fixture::new();
        for step in &steps {
            fixture.run_step(step)?;
        }
        fixture.check_history()?;

        let revision = fixture.model.revision();
        if fixture.model.compacted < revision {
            fixture.run_step(&Step::Apply(Command::Compact(Compact { revision })))?;
            fixture.check_history()?;
        }
    }

    #[test]
    fn a_valid_transaction_puts_no_key_twice(steps in generate::steps(30)) {
        let mut fixture = Fixture::new();
        for step in &steps {
            let Step::Apply(command) = step else { continue };
            if command.validate(&Limits::default()).is_err() {
                continue;
            }

            let revision = fixture.state.revision();
            fixture.apply(command)?;

            let written = fixture.store.records.iter().filter(|(at, _)| at.main > revision);
            let mut puts = BTreeSet::new();
            for (_, record) in written {
                if let Record::Put(kv) = record {
                    prop_assert!(puts.insert(kv.key.clone()), "{:?} was put twice", kv.key);
                }
            }
        }
    }
}
