//! An in-memory journal of recent changes to leases, users and roles, which `changes` reads.
//!
//! A `MetadataStep` is what one entry of the Raft log did to them.

use std::collections::VecDeque;

use kv_core::MetadataStep;

/// Memory for steps: about 20,000 grants or ends of leases.
const JOURNAL_BYTES_MAX: usize = 4 << 20;

/// The latest steps of metadata.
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

    /// The steps after an entry; `None` if some are missing.
    pub(crate) fn steps_after(&self, index: u64) -> Option<Vec<MetadataStep>> {
        // A reader passes index 0 to ask for all metadata, which the journal cannot provide.
        if index < self.base_index.max(1) {
            return None;
        }

        let first = self.steps.partition_point(|step| step.at.index <= index);
        Some(self.steps.range(first..).cloned().collect())
    }
}
