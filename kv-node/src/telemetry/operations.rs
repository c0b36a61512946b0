//! Counts the operations on the store, with etcd's names. Writes are counted when they are applied,
//! so every member has them; reads on the member that serves them.

use std::sync::OnceLock;

use kv_core::{Outcome, Response};
use metrics::{Counter, counter, describe_counter};

const PUT: &str = "etcd_mvcc_put_total";
const DELETE: &str = "etcd_mvcc_delete_total";
const RANGE: &str = "etcd_mvcc_range_total";
const TXN: &str = "etcd_mvcc_txn_total";

/// Registers the descriptions for `/metrics`.
pub(crate) fn describe() {
    describe_counter!(PUT, "Puts applied by this member.");
    describe_counter!(DELETE, "Deletions applied by this member.");
    describe_counter!(RANGE, "Ranges read by this member.");
    describe_counter!(
        TXN,
        "Transactions with several operations applied by this member."
    );
}

/// Handles for the metrics.
pub(crate) struct Operations {
    put: Counter,
    delete: Counter,
    range: Counter,
    txn: Counter,
}

/// The numbers of puts, deletions and ranges that were executed.
type Tally = [u64; 3];

impl Operations {
    /// The counters of this process.
    pub(crate) fn get() -> &'static Operations {
        static ALL: OnceLock<Operations> = OnceLock::new();
        ALL.get_or_init(|| {
            crate::telemetry::metrics::install();
            Operations {
                put: counter!(PUT),
                delete: counter!(DELETE),
                range: counter!(RANGE),
                txn: counter!(TXN),
            }
        })
    }

    /// Counts a range that was not part of a command.
    pub(crate) fn ranged(&self) {
        self.range.increment(1);
    }

    /// Counts the outcomes of applied commands.
    pub(crate) fn see(&self, outcomes: &[Outcome]) {
        let mut all = Tally::default();
        for response in outcomes
            .iter()
            .filter_map(|outcome| outcome.result.as_ref().ok())
        {
            let mut own = Tally::default();
            tally(response, &mut own);
            self.txn.increment(u64::from(own.iter().sum::<u64>() > 1));
            all = std::array::from_fn(|kind| all[kind] + own[kind]);
        }
        for (counter, count) in [&self.put, &self.delete, &self.range].into_iter().zip(all) {
            counter.increment(count);
        }
    }
}

fn tally(response: &Response, counts: &mut Tally) {
    match response {
        Response::Put { .. } => counts[0] += 1,
        Response::DeleteRange { .. } => counts[1] += 1,
        Response::Range(_) => counts[2] += 1,
        Response::Txn { responses, .. } => responses
            .iter()
            .for_each(|(_, response)| tally(response, counts)),
        _ => {}
    }
}
