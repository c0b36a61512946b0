//! A revision that is too large for an entry of the log, as a standby applies it.
//!
//! Only deletions make a revision much larger than its request: those of a range, or of a lease.
//! The standby has the same keys as its source had before that revision, so the entry identifies
//! the deleted keys by their positions in key order. That takes at most about a byte for each key
//! of the store.
//!
//! A standby applies its source's records in batches of the type `Copied`.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Copied, KeyRange, Record, Revision, State};

/// The records of one revision. It is stored in Raft logs, so its encoding must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LargeRevision {
    /// The revision that this one follows. The packed deletions refer to the keys that exist at it.
    after: i64,
    /// The main revision of the records, which differ only in their sub-revisions.
    main: i64,
    /// The encoded records, each piece with the sub-revision of its first record.
    pieces: Vec<(i64, PackedRecords)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum PackedRecords {
    Record(Record),
    /// Run-length encoded deletions: the first key, and the lengths of alternating runs of deleted
    /// and skipped keys, starting with deleted ones.
    Deletions(Bytes, Vec<u64>),
}

/// The longest run of skipped keys. After a longer one, a new piece begins, so that the work grows
/// with the number of records, and not with the size of the store.
const SKIPPED_KEYS_MAX: u64 = 250;

impl LargeRevision {
    /// Packs the records of a revision, for the state before it. The deletion of a key that the
    /// state lacks stays a record.
    ///
    /// # Panics
    /// If there are no records.
    pub fn pack(state: &State, records: &[(Revision, Record)]) -> LargeRevision {
        let mut pieces = Vec::new();
        let mut rest = records;
        while let [(at, record), ..] = rest {
            let (count, runs) = encode_deletions(state, rest);
            let piece = match count {
                // Runs save nothing for a single deletion.
                0 | 1 => PackedRecords::Record(record.clone()),
                _ => PackedRecords::Deletions(Bytes::copy_from_slice(record.key()), runs),
            };
            pieces.push((at.sub, piece));
            let packed_records = count.max(1);
            rest = &rest[packed_records..];
        }

        let (first_at, _) = &records[0];
        LargeRevision {
            after: state.revision(),
            main: first_at.main,
            pieces,
        }
    }

    /// Expands the records into a batch. If `state` is not at the revision that they were packed
    /// for, the runs may select the wrong keys. The batch then gets the invalid revision
    /// `i64::MAX`, so that applying it fails and changes nothing.
    pub fn unpack(&self, state: &State) -> Copied {
        let mut records = Vec::new();
        for (first_sub, piece) in &self.pieces {
            let revisions = (*first_sub..i64::MAX).map(|sub| Revision {
                main: self.main,
                sub,
            });
            match piece {
                PackedRecords::Record(record) => records.extend(revisions.zip([record.clone()])),
                PackedRecords::Deletions(from, runs) => {
                    records.extend(revisions.zip(decode_deletions(state, from, runs)))
                }
            }
        }

        Copied {
            records,
            revision: if state.revision() == self.after {
                self.main
            } else {
                i64::MAX
            },
            ..Copied::default()
        }
    }
}

/// Run-length encodes the leading records that delete existing keys in ascending order. Returns the
/// number of these records, and the runs for `PackedRecords::Deletions`.
fn encode_deletions(state: &State, records: &[(Revision, Record)]) -> (usize, Vec<u64>) {
    let (first_at, first) = &records[0];
    let mut count = 0;
    let mut skipped_keys = 0;
    let mut runs = vec![0];

    // Visits the existing keys in order, until the closure returns `false`.
    state.index.visit(
        KeyRange::From(first.key()),
        state.revision(),
        |stored_key, _, _| {
            let Some((at, Record::Delete { key })) = records.get(count) else {
                return false;
            };
            // A piece stores only its first sub-revision, so the others must be consecutive.
            if at.sub != first_at.sub + count as i64 {
                return false;
            }

            if stored_key.to_vec() != *key {
                skipped_keys += 1;
                // A piece must begin with a deleted key. If `count` is 0, that key does not exist.
                return count > 0 && skipped_keys <= SKIPPED_KEYS_MAX;
            }

            if skipped_keys > 0 {
                // End the run of skipped keys, and begin a run of deleted ones.
                runs.extend([skipped_keys, 0]);
                skipped_keys = 0;
            }
            *runs.last_mut().expect("it begins with one") += 1;
            count += 1;
            true
        },
    );
    (count, runs)
}

/// Expands the runs of [`PackedRecords::Deletions`] into one record for each deleted key.
fn decode_deletions(state: &State, from: &[u8], runs: &[u64]) -> Vec<Record> {
    // For each existing key from `from` on, whether it is deleted.
    let mut deletion_flags = runs
        .iter()
        .zip([true, false].into_iter().cycle())
        .flat_map(|(count, flag)| (0..*count).map(move |_| flag));

    let mut records = Vec::new();
    state.index.visit(
        KeyRange::From(from),
        state.revision(),
        |stored_key, _, _| {
            let Some(is_deleted) = deletion_flags.next() else {
                // The runs have ended, so stop visiting keys.
                return false;
            };
            if is_deleted {
                records.push(Record::Delete {
                    key: stored_key.to_vec().into(),
                });
            }
            true
        },
    );
    records
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Command, Effects, KeyValue, Put, Values};

    struct NoValues;

    impl Values for NoValues {
        type Error = Revision;

        fn get(&self, at: Revision) -> Result<KeyValue, Revision> {
            Err(at)
        }
    }

    fn key(number: u32) -> Bytes {
        format!("some/long/key/{number:06}").into()
    }

    fn state_with_keys(numbers: impl IntoIterator<Item = u32>) -> State {
        let mut state = State::new();
        for key in numbers.into_iter().map(key) {
            let put = Command::Put(Put {
                key,
                ..Put::default()
            });
            state
                .apply(&NoValues, &put, &mut Effects::default())
                .unwrap();
        }
        state
    }

    fn deletion_records(
        state: &State,
        numbers: impl IntoIterator<Item = u32>,
    ) -> Vec<(Revision, Record)> {
        let main = state.revision() + 1;
        numbers
            .into_iter()
            .zip(0..)
            .map(|(number, sub)| (Revision { main, sub }, Record::Delete { key: key(number) }))
            .collect()
    }

    proptest! {
        #[test]
        fn deletions_round_trip(
            existing in prop::collection::btree_set(0..600_u32, 0..500),
            deleted_sets in prop::collection::vec(prop::collection::btree_set(0..600_u32, 1..60), 1..4),
            omitted: prop::sample::Index,
        ) {
            let state = state_with_keys(existing);
            // Omitting a record makes a gap in the sub-revisions. The extra key 0 ensures that at
            // least one record remains.
            let deleted = deleted_sets.into_iter().flatten().chain([0]);
            let mut records = deletion_records(&state, deleted);
            records.remove(omitted.index(records.len()));

            let copied = LargeRevision::pack(&state, &records).unpack(&state);
            prop_assert_eq!((copied.revision, copied.records), (state.revision() + 1, records));
        }
    }

    #[test]
    fn deleted_range_packs_into_one_run_that_is_invalid_in_another_state() {
        let state = state_with_keys(0..5000);
        let packed = LargeRevision::pack(&state, &deletion_records(&state, 100..4000));
        assert_eq!(
            packed.pieces,
            [(0, PackedRecords::Deletions(key(100), vec![3900]))]
        );
        assert!(packed.unpack(&state_with_keys(0..4999)).revision > crate::history::REVISION_MAX);
    }
}
