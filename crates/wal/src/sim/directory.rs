//! A simulated directory: its visible names, its durable names, and the unsynced changes between
//! the two.

use std::collections::BTreeMap;
use std::io;

use super::Crash;
use super::random::SeededRng;

#[derive(Clone)]
pub(super) enum NameChange {
    Create { name: String, id: u64 },
    Remove { name: String },
    Rename { from: String, to: String, id: u64 },
}

#[derive(Clone, Default)]
pub(super) struct SimDirectory {
    /// The ID of the file that each name refers to, like an inode number.
    visible: BTreeMap<String, u64>,
    durable: BTreeMap<String, u64>,
    unsynced: Vec<NameChange>,
}

impl SimDirectory {
    pub(super) fn get(&self, name: &str) -> Option<u64> {
        self.visible.get(name).copied()
    }

    pub(super) fn list(&self) -> Vec<String> {
        self.visible.keys().cloned().collect()
    }

    /// Files that have a name.
    pub(super) fn file_ids(&self) -> impl Iterator<Item = u64> + '_ {
        self.visible.values().copied()
    }

    pub(super) fn apply(&mut self, change: NameChange) -> io::Result<()> {
        if !apply_change(&mut self.visible, &change) {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.unsynced.push(change);
        Ok(())
    }

    pub(super) fn sync(&mut self) {
        self.durable = self.visible.clone();
        self.unsynced.clear();
    }

    pub(super) fn crash(&mut self, crash: Crash, random: &mut SeededRng) {
        for change in self.unsynced.drain(..) {
            let is_kept = match crash {
                Crash::LoseAll => false,
                Crash::KeepAll => true,
                Crash::Random(_) => random.next_bool(),
            };
            if is_kept {
                // This fails harmlessly if it removes a name whose creation was lost.
                apply_change(&mut self.durable, &change);
            }
        }

        self.visible = self.durable.clone();
    }
}

/// Applies a change. Returns `false` if the name to remove does not exist.
fn apply_change(names: &mut BTreeMap<String, u64>, change: &NameChange) -> bool {
    match change {
        NameChange::Create { name, id } => {
            names.insert(name.clone(), *id);
            true
        }
        NameChange::Remove { name } => names.remove(name).is_some(),
        NameChange::Rename { from, to, id } => {
            // If a crash has lost earlier changes, the old name may refer to another file, which
            // must keep it.
            if names.get(from) == Some(id) {
                names.remove(from);
            }
            names.insert(to.clone(), *id);
            true
        }
    }
}
