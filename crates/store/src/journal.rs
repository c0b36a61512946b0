//! An in-memory journal of recent changes to metadata: leases, users and roles. The archive and
//! standbys read it through the `changes` module.
//!
//! A `MetadataStep` holds the metadata changes of one entry of the Raft log.

use std::collections::VecDeque;

use kv_core::MetadataStep;

/// The journal's memory limit, which suffices for about 20,000 lease grants or revocations.
const JOURNAL_BYTES_MAX: usize = 4 << 20;

/// The metadata changes of the most recent log entries, oldest first.
#[derive(Debug)]
pub(crate) struct MetadataJournal {
    /// The journal has all steps after this log index.
    base_index: u64,
    steps: VecDeque<MetadataStep>,
    bytes: usize,
}

impl MetadataJournal {
    pub(crate) fn new(base_index: u64) -> MetadataJournal {
        MetadataJournal {
            base_index,
            steps: VecDeque::new(),
            bytes: 0,
        }
    }

    pub(crate) fn push(&mut self, step: MetadataStep) {
        self.bytes += step.bytes();
        self.steps.push_back(step);

        while self.bytes > JOURNAL_BYTES_MAX
            && let Some(oldest) = self.steps.pop_front()
        {
            self.base_index = oldest.at.index;
            self.bytes -= oldest.bytes();
        }
    }

    /// The steps after the log entry at `index`; `None` if the journal does not have them all.
    pub(crate) fn steps_after(&self, index: u64) -> Option<Vec<MetadataStep>> {
        // A reader passes index 0 to ask for all metadata, which the journal cannot provide.
        if index == 0 || index < self.base_index {
            return None;
        }

        let first = self.steps.partition_point(|step| step.at.index <= index);
        Some(self.steps.range(first..).cloned().collect())
    }
}
