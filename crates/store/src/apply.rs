//! Applies committed entries to the state, and queues their effects for the engine.
//!
//! `LiveGeneration` is the open store: its state in memory, its engine, and the queue between them.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{
    Command, Effects, KeyValue, LogCommand, MetadataStep, Outcome, Position, Record, Revision,
    Values,
};

use crate::{
    AppliedPoint,
    engine::EngineError,
    error::StoreFault,
    live::{LiveGeneration, ValueError},
    prefetch::prefetch,
    queue::{QueueItem, Records, StoreChange},
};

/// A log index and its command; `None` for Raft's own entries.
pub type LogEntry<'a> = (u64, Option<LogCommand<'a>>);

/// A [`LogEntry`] whose command is a [`LogCommand::Plain`].
pub type Entry = (u64, Option<Command>);

/// The effects of applied entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// One outcome for each command, in order.
    pub outcomes: Vec<Outcome>,
    /// The written records, in order of revision.
    pub records: Records,
}

/// The values as the next command sees them.
pub(crate) struct CurrentValues<'a> {
    pub(crate) live: &'a LiveGeneration,
    /// Read from the engine before the state was locked.
    pub(crate) prefetched: &'a BTreeMap<Revision, KeyValue>,
    /// Written by earlier commands of this call, in order of revision.
    pub(crate) written: &'a [(Revision, Record)],
}

impl Values for CurrentValues<'_> {
    type Error = ValueError;

    fn get(&self, wanted_revision: Revision) -> Result<KeyValue, ValueError> {
        if let Ok(position) = self
            .written
            .binary_search_by_key(&wanted_revision, |(revision, _)| *revision)
        {
            return match &self.written[position].1 {
                Record::Put(kv) => Ok(kv.clone()),
                Record::Delete { .. } => Err(ValueError::NotFound(wanted_revision)),
            };
        }

        match self.prefetched.get(&wanted_revision) {
            Some(kv) => Ok(kv.clone()),
            None => self.live.get(wanted_revision),
        }
    }
}

/// The [`Command`]s in entries.
pub(crate) fn commands<'a>(
    entries: &'a [LogEntry<'a>],
) -> impl Iterator<Item = &'a Command> + Clone {
    entries
        .iter()
        .filter_map(|(_, log_command)| log_command.as_ref()?.command())
}

/// Applies entries to a generation. No other thread may do so at the same time.
///
/// `raft_state` is Raft's own state after the last entry, which is stored as opaque bytes.
pub(crate) fn apply(
    live: &LiveGeneration,
    entries: &[LogEntry<'_>],
    raft_state: Bytes,
) -> Result<Applied, StoreFault> {
    let Some(&(last_index, _)) = entries.last() else {
        return Ok(Applied {
            outcomes: Vec::new(),
            records: Records::from([]),
        });
    };

    assert_contiguous(live, entries);
    live.wait_for_capacity()?;
    let prefetched = prefetch(live, commands(entries)).map_err(|fault| match fault {
        // Nothing has changed, so the call can be repeated after the repair.
        StoreFault::Damaged(_) => fault,
        // Marks the store as failed, unless the disk is only full.
        _ => live.record_fault(fault),
    })?;

    let mut all_effects = Effects::default();
    // Reused for each command, to avoid allocations.
    let mut command_effects = Effects::default();
    let mut outcomes = Vec::with_capacity(entries.len());
    let mut authors = Vec::new();
    // The state machine and its journal stay locked until all entries are applied.
    let mut core = live.core.write();
    for &(index, ref log_command) in entries {
        let Some(log_command) = log_command else {
            continue;
        };

        // Takes the command out of its wrapper, and unpacks a large revision that a standby copies.
        let command = &*log_command.resolve_command(&core.state);
        let values = CurrentValues {
            live,
            prefetched: &prefetched,
            written: &all_effects.records,
        };

        let compacted_before = core.state.compacted();
        match log_command.apply_resolved(
            &mut core.state,
            &values,
            command,
            &mut command_effects,
            &mut authors,
        ) {
            Ok(outcome) => {
                let revision = outcome.revision;
                // The journal lists changes of leases, users and roles for archives and standbys.
                if let Some(step) = MetadataStep::of(
                    Position { revision, index },
                    command,
                    &command_effects.metadata,
                ) {
                    core.journal.push(step);
                }
                outcomes.push(outcome);
            }
            Err(read_error) => return Err(fail_store(live, read_error)),
        }

        // A standby may never have received what its source has compacted.
        let is_standby = core.state.source().is_some();
        if core.state.compacted() != compacted_before && is_standby {
            core.mark_compacted_history_incomplete();
        }
        all_effects.append(&mut command_effects);
    }

    let point = AppliedPoint {
        index: last_index,
        raft: raft_state,
    };
    core.applied = Some(point.clone());
    let change = StoreChange::Applied {
        point,
        revision: core.state.revision(),
        compacted: core.state.compacted(),
        history_complete_from: core.history_complete_from,
    };
    let item = QueueItem {
        authors,
        ..QueueItem::new(all_effects, change)
    };
    let records = item.records.clone();
    live.queue.push(item);
    Ok(Applied { outcomes, records })
}

/// Stops the store, because a command could not read a value.
///
/// The state contains the effects of earlier commands, which will never reach the engine. So even
/// if only the disk was full, the call must not be repeated: the store has to be reopened.
fn fail_store(live: &LiveGeneration, read_error: ValueError) -> StoreFault {
    let fault = match StoreFault::from(read_error) {
        no_space @ StoreFault::NoSpace { .. } => {
            StoreFault::Engine(EngineError::SpaceRanOut(no_space.to_string()))
        }
        fault => fault,
    };

    live.queue.fail(fault.clone());
    fault
}

fn assert_contiguous(live: &LiveGeneration, entries: &[LogEntry<'_>]) {
    let applied = live.core.read().applied.as_ref().map(|point| point.index);
    let first_index = entries[0].0;
    match applied {
        Some(applied) => assert_eq!(first_index, applied + 1, "entries follow the applied one"),
        None => assert!(
            first_index <= 1,
            "the first entry ever has index 0 or 1, not {first_index}"
        ),
    }

    let is_contiguous = entries.windows(2).all(|pair| pair[1].0 == pair[0].0 + 1);
    assert!(is_contiguous, "entries follow each other");
}
