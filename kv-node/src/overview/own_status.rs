//! Builds this node's response to a request for its state.

use std::collections::BTreeMap;

use kv_proto::cluster::{Log, Node as NodeReport, Term};
use kv_serve::Clients;
use kv_tls::internals::next_client_expiry;
use kv_wal::Position;
use openraft::async_runtime::watch::WatchReceiver;

use super::{
    Overview,
    evidence::{Certificate, Evidence, Sample, StorageFaults},
    messages::{Asker, StateResponse},
    problems::{DAMAGE_CHECK, DISK_CHECK},
    units::{micros, millis},
};
use crate::{cluster::control::Members, consensus::health::limits};

/// Number of terms that are reported.
const TERMS_MAX: usize = 24;

impl Overview {
    /// The state of this node. For a watcher, it keeps the instruments on.
    pub(super) fn own(&self, asker: Asker) -> StateResponse {
        let state = self.own_at(&self.sample());
        if asker == Asker::Routine {
            return state;
        }
        let instruments = self.0.node.instruments();
        instruments.watch();
        StateResponse {
            writes: instruments.writes().durations(),
            reads: instruments.reads().durations(),
            usage: instruments.clients().usage(tokio::time::Instant::now()),
            events: instruments.timeline().events(),
            ..state
        }
    }

    /// The figures of which a trend is kept.
    pub(super) fn sample(&self) -> Sample {
        let node = &self.0.node;
        let machine = &self.0.machine;
        Sample {
            at: tokio::time::Instant::now(),
            writes: node.instruments().writes().total(),
            reads: node.instruments().reads().total(),
            used_bytes: node.inner.space.used_bytes(),
            free_bytes: (machine.free_bytes)(&machine.data_dir)
                .ok()
                .filter(|free| *free < u64::MAX),
            compacted: node.store().compacted(),
            rejected_connections: machine
                .clients
                .as_ref()
                .map_or(0, Clients::connections_refused),
            resources: (machine.resources)(),
        }
    }

    /// The state without the parts for watchers.
    pub(super) fn own_at(&self, now: &Sample) -> StateResponse {
        let node = &self.0.node;
        let instruments = self.0.node.instruments();
        let status = node.status();
        let wal = node.wal();
        let first = wal.purged().map_or(1, |purged| purged.index + 1);
        let term_at = |index| wal.position(index).map(|position| position.term);
        let failing = node.checks().into_iter().filter_map(|check| {
            let why = check.failure?;
            Some(format!("{}: {why}", check.name))
        });
        // Damage does not fail readiness, because the node still serves all other values.
        let damage = node
            .store()
            .damage()
            .map(|what| format!("{DAMAGE_CHECK}: {what}"));
        let unix_time = std::time::Duration::from_millis(node.unix_ms());
        let earlier = node.inner.last_error.recent(unix_time);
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
                free_bytes: now.free_bytes,
                memory_bytes: now.resources.memory_bytes,
                pending: node.pending_proposals() as u64,
                watches: node.hub().stats().watches as u64,
                failing: failing.chain(damage).collect(),
                backup_failure: instruments.backup_failure(),
            },
            copies: Some(node.copies()),
            compatible_with: node.inner.compatible_with.clone(),
            ballot: instruments.ballot(),
            report: node.membership().autopilot(),
            round_trips_us: if status.leader == Some(node.identity().member_id) {
                self.0
                    .network
                    .round_trips()
                    .into_iter()
                    .map(|(id, took)| (id, micros(took)))
                    .collect()
            } else {
                Default::default()
            },
            evidence: Some(self.evidence(now, status.revision)),
            ..StateResponse::default()
        }
    }

    fn evidence(&self, now: &Sample, revision: i64) -> Evidence {
        let node = &self.0.node;
        let machine = &self.0.machine;
        let (log_disk, store_disk) = node.inner.progress.lock().disk_waits();
        let storage_faults = StorageFaults {
            is_log_full: node.wal().stats().stalled_for.is_some(),
            is_apply_stalled: node.inner.progress.lock().apply_stall_ticks() >= limits::APPLY_STALL,
        };
        let in_use: Vec<_> = machine.certificates.files_in_use().collect();
        let validities = in_use.iter().flat_map(|files| &files.validities);
        let by_flag: BTreeMap<_, _> = validities.map(|one| (one.flag, one)).collect();
        let certificates = by_flag.into_values().map(|one| Certificate {
            flag: one.flag.to_owned(),
            not_before: one.not_before,
            not_after: one.not_after,
        });
        let trend = self.0.trend.lock();
        let is_uncompacted = !machine.compacts && trend.is_uncompacted(now);
        Evidence {
            member_id: format!("{:x}", node.identity().member_id),
            unix_ms: node.unix_ms(),
            links: self.0.links.evidence(),
            log_disk,
            store_disk,
            storage_faults: Some(storage_faults),
            free_inodes: (machine.free_inodes)(&machine.data_dir),
            connections: machine.clients.as_ref().map_or(0, Clients::connections),
            rejected_connections: trend.rejected_connections(now),
            memory_limit_bytes: now.resources.memory_limit_bytes,
            throttled_percent: trend.throttled_percent(now),
            certificates: certificates.collect(),
            certificate_failure: in_use.iter().find_map(|files| files.failure.clone()),
            client_certificate_expiry: machine
                .certificates
                .client
                .as_ref()
                .and_then(next_client_expiry),
            settings: machine.settings.clone(),
            shares_data_dir: machine.shares_data_dir,
            growth: trend.growth(now),
            log: Some(node.log_report()),
            awaited: node
                .inner
                .peer_logs
                .campaign_blocker()
                .map(|id| format!("{id:x}")),
            uncompacted_revisions: if is_uncompacted {
                revision.abs_diff(now.compacted.max(0))
            } else {
                0
            },
        }
    }

    fn snapshot_index(&self) -> u64 {
        let metrics = self.0.node.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.snapshot.map_or(0, |id| id.index)
    }
}

/// The latest terms in a log from `first` to `last`, each with its first entry. `term_at` returns
/// the term of an entry.
fn terms(first: u64, last: Position, term_at: impl Fn(u64) -> Option<u64>) -> Vec<Term> {
    let mut terms = Vec::new();
    let mut index = last.index;
    let mut term = last.term;
    while terms.len() < TERMS_MAX && index >= first {
        // Terms never decrease, so the beginning of this one can be found by bisection.
        let mut low = first;
        let mut high = index;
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
