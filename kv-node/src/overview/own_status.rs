//! What this node says about itself.

use kv_proto::cluster::{Log, Node as NodeReport, Term};
use kv_wal::Position;
use openraft::async_runtime::watch::WatchReceiver;

use super::{
    Overview,
    messages::StateResponse,
    problems::{DAMAGE_CHECK, DISK_CHECK},
    units::{micros, millis},
};
use crate::cluster::control::Members;

/// Number of terms that are reported.
const TERMS_MAX: usize = 24;

impl Overview {
    /// The state of this node. Keeps its instruments on.
    pub(super) fn own(&self) -> StateResponse {
        let (node, instruments) = (&self.0.node, self.0.node.instruments());
        instruments.watch();
        let status = node.status();
        let wal = node.wal();
        let first = wal.purged().map_or(1, |purged| purged.index + 1);
        let term_at = |index| wal.position(index).map(|position| position.term);
        let failing = node.checks().into_iter().filter_map(|check| {
            let why = check.failure?;
            Some(format!("{}: {why}", check.name))
        });
        // Not a check of readiness, because the node still serves all other values.
        let damage = node
            .store()
            .damage()
            .map(|what| format!("{DAMAGE_CHECK}: {what}"));
        let now = std::time::Duration::from_millis(node.unix_ms());
        let earlier = node.inner.last_error.recent(now);
        let damage = damage.or(earlier.map(|error| format!("{DISK_CHECK}: {error}")));
        StateResponse {
            cluster_id: node.identity().cluster_id,
            node: NodeReport {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                uptime_ms: millis(node.uptime()),
                term: status.term,
                leader: status.leader.map(|id| format!("{id:x}")),
                log: Log {
                    first,
                    last: status.last_log_index,
                    committed: status.committed_index,
                    applied: status.applied_index,
                    snapshot: self.snapshot_index(),
                    terms: wal
                        .last()
                        .map_or_else(Vec::new, |last| terms(first, last, term_at)),
                },
                revision: status.revision,
                keys: node.store().keys() as u64,
                db_bytes: status.db_size_bytes,
                db_used_bytes: status.db_used_bytes,
                quota_bytes: status.quota_bytes,
                log_bytes: wal.stats().disk_bytes,
                free_bytes: (self.0.free_bytes)(&self.0.data_dir).ok(),
                memory_bytes: resident_bytes(),
                pending: node.pending_proposals() as u64,
                watches: node.hub().stats().watches as u64,
                failing: failing.chain(damage).collect(),
                backup_failure: instruments.backup_failure(),
            },
            writes: instruments.writes().durations(),
            reads: instruments.reads().durations(),
            usage: instruments.clients().usage(tokio::time::Instant::now()),
            copies: Some(node.copies()),
            compatible_with: node.inner.compatible_with.clone(),
            ballot: instruments.ballot(),
            report: node.membership().autopilot(),
            round_trips_us: match status.leader == Some(node.identity().member_id) {
                true => self
                    .0
                    .network
                    .round_trips()
                    .into_iter()
                    .map(|(id, took)| (id, micros(took)))
                    .collect(),
                false => Default::default(),
            },
            events: instruments.timeline().events(),
        }
    }

    fn snapshot_index(&self) -> u64 {
        let metrics = self.0.node.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.snapshot.map_or(0, |id| id.index)
    }
}

/// The latest terms in a log from `first` to `last`, each with its first entry. `term_at` returns the term of an entry.
fn terms(first: u64, last: Position, term_at: impl Fn(u64) -> Option<u64>) -> Vec<Term> {
    let mut terms = Vec::new();
    let (mut index, mut term) = (last.index, last.term);
    while terms.len() < TERMS_MAX && index >= first {
        // Terms never decrease, so the beginning of this one can be found by bisection.
        let (mut low, mut high) = (first, index);
        while low < high {
            let middle = low.midpoint(high);
            if term_at(middle).is_some_and(|found| found < term) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        terms.push(Term { term, from: low });
        index = low - 1;
        match term_at(index) {
            Some(before) if before < term => term = before,
            _ => break,
        }
    }
    terms.reverse();
    terms
}

/// Resident memory of this process.
#[cfg(target_os = "linux")]
fn resident_bytes() -> Option<u64> {
    let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = statm.split(' ').nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

/// Resident memory of this process.
#[cfg(not(target_os = "linux"))]
fn resident_bytes() -> Option<u64> {
    use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System};

    let pid = sysinfo::get_current_pid().ok()?;
    let mut system = System::new();
    let memory = ProcessRefreshKind::nothing().with_memory();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, memory);
    Some(system.process(pid)?.memory())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_are_found_in_the_log() {
        let log = [0, 1, 1, 1, 1, 3, 3, 4, 4, 4];
        let found = |first: u64, last: usize| -> Vec<(u64, u64)> {
            let end = Position::new(log[last], last as u64);
            let term_at = |index: u64| (index >= first).then(|| log[index as usize]);
            terms(first, end, term_at)
                .iter()
                .map(|term| (term.term, term.from))
                .collect()
        };
        assert_eq!(found(1, 9), [(1, 1), (3, 5), (4, 7)]);
        assert_eq!(found(6, 9), [(3, 6), (4, 7)]);
        assert_eq!(found(1, 1), [(1, 1)]);
        // Everything is purged.
        assert_eq!(found(10, 9), []);
    }
}
