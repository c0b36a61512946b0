//! Which writes were acknowledged, which of them must still exist, and which of them reads must
//! return. No I/O.
//!
//! One loss is tolerated: that of a write which, after a fault, is only in the log of members that
//! do not know it to be committed. They cannot tell it from a write that was never acknowledged.
//!
//! An *incident* lasts from a fault that replaces disks until the cluster continues with one
//! history.

use std::collections::BTreeSet;

use super::contents::{StoredWrites, WriteId};

#[derive(Default)]
pub(super) struct Ledger {
    next_id: WriteId,
    acknowledged: BTreeSet<WriteId>,
    /// The number of injected faults that may have destroyed data.
    fault_count: u64,
    /// The first write that was sent after the latest fault.
    first_id_after_fault: WriteId,
    /// The writes that some machine knew to be committed right after the latest fault.
    committed_after_fault: BTreeSet<WriteId>,
    /// The writes that some machine held right after the latest fault, including uncommitted log
    /// entries.
    stored_after_fault: BTreeSet<WriteId>,
    /// What every linearizable read must return, unless `may_lose_writes`.
    expected: BTreeSet<WriteId>,
    /// The first write whose acknowledgement adds it to `expected`. Earlier ones were in flight
    /// when disks were replaced.
    first_expected_id: WriteId,
    /// Whether an incident is in progress that may lose acknowledged writes.
    may_lose_writes: bool,
    /// The lost writes that are not a violation, because no machine knew them to be committed.
    tolerated_losses: BTreeSet<WriteId>,
}

impl Ledger {
    pub(super) fn next_write_id(&mut self) -> WriteId {
        self.next_id += 1;
        self.next_id - 1
    }

    pub(super) fn acknowledge(&mut self, write: WriteId) {
        self.acknowledged.insert(write);
        if write >= self.first_expected_id {
            self.expected.insert(write);
        }
    }

    /// Records what the machines hold right after a fault. A write that disappears later was
    /// destroyed by a node, not by the fault.
    pub(super) fn record_fault(&mut self, machines: &[StoredWrites]) {
        self.fault_count += 1;
        self.first_id_after_fault = self.next_id;
        self.committed_after_fault = machines
            .iter()
            .flat_map(|machine| &machine.committed)
            .copied()
            .collect();
        self.stored_after_fault = machines
            .iter()
            .flat_map(|machine| &machine.all)
            .copied()
            .collect();
    }

    /// Checks that each acknowledged write that has survived the latest fault, or came after it, is
    /// still on some machine.
    pub(super) fn check_no_last_copy_destroyed(
        &mut self,
        machines: &[StoredWrites],
    ) -> Result<(), String> {
        let stored_now: BTreeSet<WriteId> = machines
            .iter()
            .flat_map(|machine| &machine.all)
            .copied()
            .collect();
        for write in self.acknowledged.difference(&stored_now) {
            if *write >= self.first_id_after_fault || self.committed_after_fault.contains(write) {
                return Err(format!(
                    "the last copy of the acknowledged write {write} was destroyed"
                ));
            }
            // A write that no machine held after the fault was destroyed by the fault itself.
            if self.stored_after_fault.contains(write) {
                self.tolerated_losses.insert(*write);
            }
        }
        Ok(())
    }

    /// Whether a machine has every write that reads must return.
    pub(super) fn has_all_expected_writes(&self, machine: &StoredWrites) -> bool {
        self.expected
            .iter()
            .all(|write| machine.all.contains(write))
    }

    /// Begins an incident. `must_lose_nothing` holds if a machine with all expected writes is
    /// reachable when the others start.
    pub(super) fn begin_incident(&mut self, must_lose_nothing: bool) {
        self.first_expected_id = self.next_id;
        self.may_lose_writes = !must_lose_nothing;
    }

    /// Ends an incident: the cluster continues with this history. Returns whether acknowledged
    /// writes from before it are missing.
    pub(super) fn end_incident(&mut self, history: &[WriteId]) -> bool {
        let surviving = history
            .iter()
            .filter(|write| self.acknowledged.contains(write));
        let previously_expected =
            std::mem::replace(&mut self.expected, surviving.copied().collect());
        self.first_expected_id = self.next_id;
        self.may_lose_writes = false;
        !previously_expected.is_subset(&self.expected)
    }

    /// What a linearizable read that begins now must return.
    pub(super) fn expected_writes(&self) -> BTreeSet<WriteId> {
        if self.may_lose_writes {
            BTreeSet::new()
        } else {
            self.expected.clone()
        }
    }

    pub(super) fn sent_count(&self) -> u64 {
        self.next_id.into()
    }

    pub(super) fn acknowledged_count(&self) -> u64 {
        self.acknowledged.len() as u64
    }

    pub(super) fn fault_count(&self) -> u64 {
        self.fault_count
    }

    pub(super) fn tolerated_loss_count(&self) -> u64 {
        self.tolerated_losses.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn single_machine(committed: &[WriteId], all: &[WriteId]) -> [StoredWrites; 1] {
        [StoredWrites {
            committed: committed.to_vec(),
            all: all.to_vec(),
            ..StoredWrites::default()
        }]
    }

    #[test]
    fn only_writes_not_known_to_be_committed_may_be_lost() {
        let mut ledger = Ledger::default();
        for _ in 0..3 {
            let write = ledger.next_write_id();
            ledger.acknowledge(write);
        }

        // The fault itself has destroyed write 2.
        ledger.record_fault(&single_machine(&[0], &[0, 1]));
        assert_eq!(
            ledger.check_no_last_copy_destroyed(&single_machine(&[], &[0])),
            Ok(())
        );
        assert_eq!(ledger.tolerated_loss_count(), 1);
        assert!(
            ledger
                .check_no_last_copy_destroyed(&single_machine(&[], &[1]))
                .is_err()
        );

        let later = ledger.next_write_id();
        ledger.acknowledge(later);
        assert!(
            ledger
                .check_no_last_copy_destroyed(&single_machine(&[0], &[0]))
                .is_err()
        );
    }
}
