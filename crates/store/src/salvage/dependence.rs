//! What the effect of a command depends on, and which keys it can change.

use kv_core::{Command, CompareTarget, DeleteRange, KeyRange, Op, Put, Txn};

/// What must be right in a state for a command to write the right values. Each includes the ones
/// before.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Needs {
    /// Users, leases and alarms.
    #[default]
    Metadata,
    /// Which keys exist, and their revisions.
    Keys,
    /// The values of keys.
    Values,
}

#[derive(Default)]
pub(super) struct Dependence<'a> {
    pub(super) needs: Needs,
    /// The puts of all branches.
    pub(super) puts: Vec<&'a Put>,
    pub(super) deletions: Vec<KeyRange<'a>>,
}

impl<'a> Dependence<'a> {
    pub(super) fn of(command: &'a Command, has_auth: bool) -> Dependence<'a> {
        let mut dependence = Dependence::default();
        match command.bare() {
            Command::Put(put) => dependence.put(put),
            Command::DeleteRange(delete) => dependence.delete(delete),
            Command::Txn(txn) => dependence.txn(txn),
            _ => {}
        }
        // Using a lease takes permission for all its keys.
        let uses_lease = matches!(command.bare(), Command::LeaseRevoke(_))
            || dependence.puts.iter().any(|put| put.lease != 0);
        if has_auth && uses_lease {
            dependence.need(Needs::Keys);
        }
        dependence
    }

    fn need(&mut self, needs: Needs) {
        self.needs = self.needs.max(needs);
    }

    fn put(&mut self, put: &'a Put) {
        self.puts.push(put);
        if put.ignore_value || put.ignore_lease {
            self.need(Needs::Values);
        }
    }

    fn delete(&mut self, delete: &'a DeleteRange) {
        self.deletions
            .push(KeyRange::new(&delete.key, &delete.range_end));
    }

    fn txn(&mut self, txn: &'a Txn) {
        for compare in &txn.compare {
            self.need(match compare.target {
                CompareTarget::Value(_) | CompareTarget::Lease(_) => Needs::Values,
                CompareTarget::Version(_) | CompareTarget::Create(_) | CompareTarget::Mod(_) => {
                    Needs::Keys
                }
            });
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                Op::Put(put) => self.put(put),
                Op::DeleteRange(delete) => self.delete(delete),
                Op::Txn(inner) => self.txn(inner),
                // A revision that cannot be read fails the whole transaction.
                Op::Range(range) if range.revision != 0 => self.need(Needs::Keys),
                Op::Range(_) => {}
            }
        }
    }
}
