//! Which writes were acknowledged, which of them must still exist, and which of them reads must
//! return. No I/O.
//!
//! One loss is excused: that of a write which, after a fault, is only in the log of members that do
//! not know it to be committed. They cannot tell it from a write that was never acknowledged.

use std::collections::BTreeSet;

use super::contents::{Contents, Write};

#[derive(Default)]
pub(super) struct Ledger {
    next: Write,
    acknowledged: BTreeSet<Write>,
    /// The number of injected faults that may have destroyed data.
    faults: u64,
    /// The first write that was sent after the latest fault.
    first_after_fault: Write,
    /// The writes that some machine knew to be committed right after the latest fault.
    committed: BTreeSet<Write>,
    /// The writes that some machine held right after the latest fault, including uncommitted log
    /// entries.
    held: BTreeSet<Write>,
    /// What every linearizable read must return, unless `may_lose`.
    expected: BTreeSet<Write>,
    /// The first write whose acknowledgement adds it to `expected`. Earlier ones were in flight
    /// when disks were replaced.
    first_expected: Write,
    may_lose: bool,
    excused: BTreeSet<Write>,
}

impl Ledger {
    pub(super) fn next_write(&mut self) -> Write {
        self.next += 1;
        self.next - 1
    }

    pub(super) fn acknowledge(&mut self, write: Write) {
        self.acknowledged.insert(write);
        if write >= self.first_expected {
            self.expected.insert(write);
        }
    }

    /// Notes what the machines hold right after a fault. Whatever is missing later was destroyed by
    /// a node.
    pub(super) fn note_fault(&mut self, machines: &[Contents]) {
        self.faults += 1;
        self.first_after_fault = self.next;
        self.committed = machines
            .iter()
            .flat_map(|it| &it.committed)
            .copied()
            .collect();
        self.held = machines.iter().flat_map(|it| &it.all).copied().collect();
    }

    /// Checks that each acknowledged write that has survived the latest fault, or came after it, is
    /// still on some machine.
    pub(super) fn check_copies(&mut self, machines: &[Contents]) -> Result<(), String> {
        let held: BTreeSet<Write> = machines.iter().flat_map(|it| &it.all).copied().collect();
        for write in self.acknowledged.difference(&held) {
            if *write >= self.first_after_fault || self.committed.contains(write) {
                return Err(format!(
                    "the last copy of the acknowledged write {write} was destroyed"
                ));
            }
            if self.held.contains(write) {
                self.excused.insert(*write);
            }
        }
        Ok(())
    }

    /// Whether a machine has every write that reads must return.
    pub(super) fn is_complete(&self, machine: &Contents) -> bool {
        self.expected
            .iter()
            .all(|write| machine.all.contains(write))
    }

    /// Begins an incident. Nothing may be lost if it `is_protected` by a complete machine that the
    /// others can reach when they start.
    pub(super) fn begin_incident(&mut self, is_protected: bool) {
        self.first_expected = self.next;
        self.may_lose = !is_protected;
    }

    /// Ends an incident: the cluster continues with this history. Returns whether acknowledged
    /// writes from before it are missing.
    pub(super) fn end_incident(&mut self, history: &[Write]) -> bool {
        let kept = history
            .iter()
            .filter(|write| self.acknowledged.contains(write));
        let before = std::mem::replace(&mut self.expected, kept.copied().collect());
        self.first_expected = self.next;
        self.may_lose = false;
        !before.is_subset(&self.expected)
    }

    /// What a linearizable read that begins now must return.
    pub(super) fn expected(&self) -> BTreeSet<Write> {
        if self.may_lose {
            BTreeSet::new()
        } else {
            self.expected.clone()
        }
    }

    pub(super) fn sent(&self) -> u64 {
        self.next.into()
    }

    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged.len() as u64
    }

    pub(super) fn faults(&self) -> u64 {
        self.faults
    }

    pub(super) fn excused(&self) -> u64 {
        self.excused.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(committed: &[Write], all: &[Write]) -> [Contents; 1] {
        [Contents {
            committed: committed.to_vec(),
            all: all.to_vec(),
            ..Contents::default()
        }]
    }

    #[test]
    fn only_the_loss_of_a_write_that_nobody_knew_to_be_committed_is_excused() {
        let mut ledger = Ledger::default();
        for _ in 0..3 {
            let write = ledger.next_write();
            ledger.acknowledge(write);
        }
        // The fault itself has destroyed write 2.
        ledger.note_fault(&machine(&[0], &[0, 1]));
        assert_eq!(ledger.check_copies(&machine(&[], &[0])), Ok(()));
        assert_eq!(ledger.excused(), 1);
        assert!(ledger.check_copies(&machine(&[], &[1])).is_err());

        let later = ledger.next_write();
        ledger.acknowledge(later);
        assert!(ledger.check_copies(&machine(&[0], &[0])).is_err());
    }
}
