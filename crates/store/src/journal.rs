//! An in-memory journal of recent changes to leases, users and roles, which `changes` reads.

use std::collections::VecDeque;

use kv_core::MetadataStep;

/// Memory for steps: about 20,000 grants or ends of leases.
const JOURNAL_BYTES_MAX: usize = 4 << 20;

/// The latest steps of metadata.
#[derive(Debug)]
pub(crate) struct Journal {
    /// The journal has all steps after this log index.
    since: u64,
    steps: VecDeque<MetadataStep>,
    bytes: usize,
}

impl Journal {
    pub(crate) fn new(since: u64) -> Journal {
        Journal {
            since,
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
            self.since = oldest.at.index;
            self.bytes -= oldest.bytes();
        }
    }

    /// The steps after an entry; `None` if some are missing.
    pub(crate) fn after(&self, index: u64) -> Option<Vec<MetadataStep>> {
        let first = self.steps.partition_point(|step| step.at.index <= index);
        (index >= self.since.max(1)).then(|| self.steps.range(first..).cloned().collect())
    }
}
