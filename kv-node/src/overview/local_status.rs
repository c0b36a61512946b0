//! Builds this node's response to a request for its state.
//!
//! `Overview` combines these responses into the cluster status. A request is either a routine one
//! between members, or made for a *watcher*: an operator who is viewing the status. The
//! *instruments* are the node's telemetry, which measures requests in detail only for watchers.
//! `Evidence` holds the observations from which problems are diagnosed.

use std::collections::BTreeMap;

use kv_proto::internals::KeptHistory;
use kv_proto::{
    cluster::{Log, Term},
    internals::NodeReport,
};
use kv_serve::Clients;
use kv_store::Store;
use kv_tls::internals::next_client_expiry;
use kv_wal::Position;
use openraft::async_runtime::watch::WatchReceiver;

use super::{
    Overview,
    attribution::{reached_limits, top_holders},
    evidence::{Certificate, Evidence, StorageFaults, TrendSample},
    messages::{Requester, StateResponse},
    problems::{DAMAGE_CHECK, DISK_CHECK},
    units::{micros, millis},
};
use crate::{
    cluster::control::MembershipHandler,
    consensus::{health::limits, peer::network::Network},
    node::maintenance::compaction::CompactionPolicy,
    runtime::blocking::block_in_place,
};

/// Number of terms that are reported.
const TERMS_MAX: usize = 24;

impl Overview {
    /// The state of this node. A watcher's request also turns on the detailed measurement of client
    /// requests for the next few seconds.
    pub(super) fn local_state(&self, requester: Requester) -> StateResponse {
        let state = self.state_without_request_statistics(&self.take_sample());
        if requester == Requester::Routine {
            return state;
        }

        let instruments = self.0.node.instruments();
        instruments.enable_temporarily();
        let mut usage = instruments
            .busy_clients()
            .usage(tokio::time::Instant::now());
        usage.watch_holders = top_holders(self.0.node.hub().watch_holders());

        StateResponse {
            writes: instruments.writes().bucket_counts(),
            reads: instruments.reads().bucket_counts(),
            usage,
            events: instruments.timeline().events(),
            balancers: instruments.balancers().list(tokio::time::Instant::now()),
            ..state
        }
    }

    /// Samples the counters and gauges that `Trend` records.
    pub(super) fn take_sample(&self) -> TrendSample {
        let node = &self.0.node;
        let environment = &self.0.environment;
        TrendSample {
            at: tokio::time::Instant::now(),
            writes: node.instruments().writes().total(),
            reads: node.instruments().reads().total(),
            used_bytes: node.inner.space.used_bytes(),
            // `u64::MAX` means that the file system reports no size.
            free_bytes: (environment.free_bytes)(&environment.data_dir)
                .ok()
                .filter(|free| *free < u64::MAX),
            compacted_revision: node.store().compacted(),
            rejected_connections: environment
                .clients
                .as_ref()
                .map_or(0, Clients::connections_refused),
            resources: (environment.sample_resources)(),
        }
    }

    /// The state for a routine request. It also omits the timeline.
    pub(super) fn state_without_request_statistics(&self, sample: &TrendSample) -> StateResponse {
        let node = &self.0.node;
        let instruments = self.0.node.instruments();
        let status = node.status();
        let wal = node.wal();
        let first_index = wal.purged().map_or(1, |purged| purged.index + 1);
        let term_at = |index| wal.position(index).map(|position| position.term);

        let failing_checks = node.checks().into_iter().filter_map(|check| {
            let reason = check.failure?;
            Some(format!("{}: {reason}", check.name))
        });
        // Damage does not fail readiness, because the node still serves all other values.
        let damage = node
            .store()
            .damage()
            .map(|description| format!("{DAMAGE_CHECK}: {description}"));
        let unix_time = std::time::Duration::from_millis(node.unix_ms());
        let recent_error = node.inner.last_error.describe_recent(unix_time);
        let disk_fault = damage.or(recent_error.map(|error| format!("{DISK_CHECK}: {error}")));

        StateResponse {
            cluster_id: node.identity().cluster_id,
            node: NodeReport {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                uptime_ms: millis(node.uptime()),
                term: status.term,
                leader: status.leader.map(|id| format!("{id:x}")),
                log: Log {
                    first: first_index,
                    last: status.last_log_index,
                    committed: status.committed_index,
                    applied: status.applied_index,
                    snapshot: self.snapshot_index(),
                    terms: wal
                        .last()
                        .map_or_else(Vec::new, |last| recent_terms(first_index, last, term_at)),
                },
                revision: status.revision,
                keys: node.store().keys() as u64,
                db_bytes: status.db_size_bytes,
                db_used_bytes: status.db_used_bytes,
                quota_bytes: status.quota_bytes,
                log_bytes: wal.stats().disk_bytes,
                free_bytes: sample.free_bytes,
                memory_bytes: sample.resources.memory_bytes,
                pending: node.pending_proposals() as u64,
                watches: node.hub().stats().watches as u64,
                failing: failing_checks.chain(disk_fault).collect(),
                backup_failure: instruments.backup_failure(),
            },
            // The status of the archive and of standby replication.
            copies: Some(node.archive_and_standby_report()),
            scheduled_backups: instruments.scheduled_backups(),
            // The earlier release that must remain able to run this member.
            compatible_with: node.inner.compatible_with.clone(),
            reached_limits: reached_limits(node),
            ballot: instruments.last_vote(),
            report: node.membership().autopilot_report(),
            round_trips_us: if status.leader == Some(node.identity().member_id) {
                self.0
                    .network
                    .round_trips()
                    .into_iter()
                    .map(|(id, round_trip)| (id, micros(round_trip)))
                    .collect()
            } else {
                Default::default()
            },
            evidence: Some(self.collect_evidence(sample)),
            ..StateResponse::default()
        }
    }

    fn collect_evidence(&self, sample: &TrendSample) -> Evidence {
        let node = &self.0.node;
        let environment = &self.0.environment;
        let (log_disk, store_disk) = node.inner.progress.lock().disk_waits();
        let storage_faults = StorageFaults {
            is_log_full: node.wal().stats().stalled_for.is_some(),
            is_apply_stalled: node.inner.progress.lock().apply_stall_ticks()
                >= limits::APPLY_STALL_TICKS,
        };

        let certificate_files: Vec<_> = environment.certificates.files_in_use().collect();
        let validities = certificate_files.iter().flat_map(|files| &files.validities);
        // Reports one certificate for each command-line flag that names one.
        let by_flag: BTreeMap<_, _> = validities
            .map(|validity| (validity.flag, validity))
            .collect();
        let certificates = by_flag.into_values().map(|validity| Certificate {
            flag: validity.flag.to_owned(),
            not_before: validity.not_before,
            not_after: validity.not_after,
        });

        let trend = self.0.trend.lock();
        let is_uncompacted = environment.compaction.is_none() && trend.is_uncompacted(sample);
        Evidence {
            member_id: format!("{:x}", node.identity().member_id),
            unix_ms: node.unix_ms(),
            links: self.0.links.reports(),
            log_disk,
            store_disk,
            storage_faults: Some(storage_faults),
            free_inodes: (environment.free_inodes)(&environment.data_dir),
            connections: environment.clients.as_ref().map_or(0, Clients::connections),
            rejected_connections: trend.rejected_connections(sample),
            memory_limit_bytes: sample.resources.memory_limit_bytes,
            throttled_percent: trend.throttled_percent(sample),
            certificates: certificates.collect(),
            certificate_failure: certificate_files
                .iter()
                .find_map(|files| files.failure.clone()),
            client_certificate_expiry: environment
                .certificates
                .client
                .as_ref()
                .and_then(next_client_expiry),
            settings: environment.settings.clone(),
            shares_data_dir: environment.shares_data_dir,
            held_followers: held_followers(&self.0.network),
            growth: trend.growth(sample),
            log: Some(node.log_report()),
            // A member whose log is ahead, and for which this one waits instead of campaigning.
            awaited: node
                .inner
                .peer_logs
                .campaign_blocker()
                .map(|id| format!("{id:x}")),
            compacts_when_full: environment.compaction == Some(CompactionPolicy::WhenFull),
            kept_history: kept_history(node.store(), node.unix_ms()),
            uncompacted_revisions: if is_uncompacted {
                block_in_place(|| node.store().count_kept_revisions())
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
fn recent_terms(first: u64, last: Position, term_at: impl Fn(u64) -> Option<u64>) -> Vec<Term> {
    let mut terms = Vec::new();
    let mut index = last.index;
    let mut term = last.term;
    while terms.len() < TERMS_MAX && index >= first {
        // Terms never decrease, so the beginning of this one can be found by bisection.
        let mut low = first;
        let mut high = index;
        while low < high {
            let middle = low.midpoint(high);
            if term_at(middle).is_some_and(|middle_term| middle_term < term) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }

        terms.push(Term { term, from: low });
        index = low - 1;
        match term_at(index) {
            Some(previous_term) if previous_term < term => term = previous_term,
            _ => break,
        }
    }

    terms.reverse();
    terms
}

/// The IDs of the followers that wait at an entry which their release is known not to read. Other
/// held followers are merely behind the start of the log.
fn held_followers(network: &Network) -> Vec<String> {
    let protocols = network.log_extent().borrow().protocols;
    let held = network.held_followers().list().into_iter();
    held.filter(|follower| follower.applied_index < protocols.last_newer_than(follower.protocol))
        .map(|follower| format!("{:x}", follower.id))
        .collect()
}

fn kept_history(store: &Store, now_ms: u64) -> Option<KeptHistory> {
    let oldest_revision = store.compacted().max(1);
    let limit = 1;
    // The store reports its own faults.
    let authors = block_in_place(|| store.authors(oldest_revision..=store.revision(), limit));
    Some(KeptHistory {
        oldest_revision,
        age_ms: now_ms.saturating_sub(authors.ok()?.first()?.unix_ms),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_terms_finds_first_index_of_each_term() {
        let log = [0, 1, 1, 1, 1, 3, 3, 4, 4, 4];
        let terms_between = |first: u64, last: usize| -> Vec<(u64, u64)> {
            let end = Position::new(log[last], last as u64);
            let term_at = |index: u64| (index >= first).then(|| log[index as usize]);
            recent_terms(first, end, term_at)
                .iter()
                .map(|term| (term.term, term.from))
                .collect()
        };

        assert_eq!(terms_between(1, 9), [(1, 1), (3, 5), (4, 7)]);
        assert_eq!(terms_between(6, 9), [(3, 6), (4, 7)]);
        assert_eq!(terms_between(1, 1), [(1, 1)]);
        // Everything is purged.
        assert_eq!(terms_between(10, 9), []);
    }
}
