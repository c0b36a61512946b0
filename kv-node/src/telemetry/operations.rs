//! Counts the operations on the store, with etcd's names. Writes are counted when they are applied,
//! so every member has them; reads on the member that serves them.

use std::sync::OnceLock;

use kv_core::{Outcome, Response};
use metrics::Counter;

use super::catalog;

/// Handles for the Prometheus counters.
pub(crate) struct OperationCounters {
    put: Counter,
    delete: Counter,
    range: Counter,
    txn: Counter,
}

/// The numbers of puts, deletions and ranges that were executed.
#[derive(Default)]
struct OperationTally {
    puts: u64,
    deletes: u64,
    ranges: u64,
}

impl OperationCounters {
    /// The counters of this process.
    pub(crate) fn global() -> &'static OperationCounters {
        static COUNTERS: OnceLock<OperationCounters> = OnceLock::new();
        COUNTERS.get_or_init(|| {
            crate::telemetry::metrics::install();
            OperationCounters {
                put: catalog::MVCC_PUT.handle(),
                delete: catalog::MVCC_DELETE.handle(),
                range: catalog::MVCC_RANGE.handle(),
                txn: catalog::MVCC_TXN.handle(),
            }
        })
    }

    /// Counts a range request that was served directly, rather than through the log.
    pub(crate) fn record_range(&self) {
        self.range.increment(1);
    }

    /// Counts the outcomes of applied commands.
    pub(crate) fn record_outcomes(&self, outcomes: &[Outcome]) {
        let mut counts = OperationTally::default();
        for response in outcomes
            .iter()
            .filter_map(|outcome| outcome.result.as_ref().ok())
        {
            let total_before = counts.total();
            counts.add_response(response);
            // A command counts as a transaction only if it has executed several operations.
            if counts.total() - total_before > 1 {
                self.txn.increment(1);
            }
        }

        self.put.increment(counts.puts);
        self.delete.increment(counts.deletes);
        self.range.increment(counts.ranges);
    }
}

impl OperationTally {
    fn add_response(&mut self, response: &Response) {
        match response {
            Response::Put { .. } => self.puts += 1,
            Response::DeleteRange { .. } => self.deletes += 1,
            Response::Range(_) => self.ranges += 1,
            Response::Txn { responses, .. } => {
                for (_, response) in responses {
                    self.add_response(response);
                }
            }
            _ => {}
        }
    }

    fn total(&self) -> u64 {
        self.puts + self.deletes + self.ranges
    }
}
