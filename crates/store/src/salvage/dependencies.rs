//! What the effect of a command depends on, and which keys it can change.
//!
//! Salvage replays the log onto the readable parts of a damaged store, so it has to know whether a
//! command depends on something that was lost.

use kv_core::{Command, CompareTarget, DeleteRange, KeyRange, Op, Put, Txn};

/// The part of the state that must be intact for a command to have its original effect. Each
/// variant includes the preceding ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RequiredState {
    /// Users, leases and alarms.
    #[default]
    Metadata,
    /// Which keys exist, and their revisions.
    Keys,
    /// The values of keys.
    Values,
}

/// The state that a command depends on, and the writes that it may make.
#[derive(Default)]
pub(super) struct CommandDependencies<'a> {
    pub(super) required: RequiredState,
    /// The puts of all branches.
    pub(super) puts: Vec<&'a Put>,
    pub(super) deletions: Vec<KeyRange<'a>>,
}

impl<'a> CommandDependencies<'a> {
    pub(super) fn from_command(
        command: &'a Command,
        is_auth_enabled: bool,
    ) -> CommandDependencies<'a> {
        let mut dependencies = CommandDependencies::default();
        let without_caller = command.bare();
        match without_caller {
            Command::Put(put) => dependencies.add_put(put),
            Command::DeleteRange(delete) => dependencies.add_delete(delete),
            Command::Txn(txn) => dependencies.add_txn(txn),
            _ => {}
        }

        // Using a lease requires permission for all keys attached to it, so the result depends on
        // which keys those are.
        let uses_lease = matches!(without_caller, Command::LeaseRevoke(_))
            || dependencies.puts.iter().any(|put| put.lease != 0);
        if is_auth_enabled && uses_lease {
            dependencies.require(RequiredState::Keys);
        }
        dependencies
    }

    pub(super) fn require(&mut self, required: RequiredState) {
        self.required = self.required.max(required);
    }

    fn add_put(&mut self, put: &'a Put) {
        self.puts.push(put);
        if put.ignore_value || put.ignore_lease {
            self.require(RequiredState::Values);
        }
    }

    fn add_delete(&mut self, delete: &'a DeleteRange) {
        self.deletions
            .push(KeyRange::new(&delete.key, &delete.range_end));
    }

    fn add_txn(&mut self, txn: &'a Txn) {
        for compare in &txn.compare {
            self.require(match compare.target {
                CompareTarget::Value(_) | CompareTarget::Lease(_) => RequiredState::Values,
                CompareTarget::Version(_) | CompareTarget::Create(_) | CompareTarget::Mod(_) => {
                    RequiredState::Keys
                }
            });
        }

        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                Op::Put(put) => self.add_put(put),
                Op::DeleteRange(delete) => self.add_delete(delete),
                Op::Txn(inner) => self.add_txn(inner),
                // A revision that cannot be read fails the whole transaction.
                Op::Range(range) if range.revision != 0 => self.require(RequiredState::Keys),
                Op::Range(_) => {}
            }
        }
    }
}
