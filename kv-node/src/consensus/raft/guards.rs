//! Guards against a bug in the openraft version of releases up to 0.1.2, whose leaders this node
//! may follow during an upgrade.

use openraft::raft::AppendEntriesRequest;

use crate::format::types::TypeConfig;

/// Removes the commit index from a request if it comes from a later term than the request's vote.
///
/// The affected openraft checks that it still leads before it reads the commit index (openraft
/// #2245). If the thread is delayed in between until the node leads a later term, the follower
/// would commit entries of the old term that have been replaced. Leaders only announce commits of
/// their own term, so the terms reveal every such request.
pub(crate) fn strip_later_term_commit(
    mut request: AppendEntriesRequest<TypeConfig>,
) -> AppendEntriesRequest<TypeConfig> {
    let request_term = request.vote.leader_id.term;
    request.leader_commit.take_if(|commit| {
        let commit_term = **commit.committed_leader_id();
        commit_term > request_term
    });
    request
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use kv_store::{Store, sim::SimDir};
    use kv_wal::{Driven, Wal, sim::SimDisk};
    use openraft::{EntryPayload, async_runtime::watch::WatchReceiver};
    use tokio::{sync::watch, time::timeout};

    use super::*;
    use crate::{
        consensus::{
            clock::ClusterClock,
            peer::network::{Network, dial},
            raft::{
                Raft,
                log_store::LogStore,
                state_machine::{RaftStorage, Snapshot, SnapshotData, StateMachine},
            },
        },
        format::types::{Entry, LogId, SnapshotMeta, Vote},
        watch::Hub,
    };

    /// The clock is paused, so this much time passes only when no task can run.
    const UNTIL_IDLE: Duration = Duration::from_secs(60);

    /// A follower whose log only reaches the disk in [`Follower::flush`].
    struct Follower {
        raft: Raft,
        wal: Wal,
        store: Store,
    }

    impl Follower {
        async fn new(leader: Vote) -> Follower {
            let options = kv_wal::Options {
                segment_bytes: 64 << 10,
                max_record_bytes: 1 << 10,
                drive: kv_wal::Drive::Caller,
                ..kv_wal::Options::default()
            };
            let (wal, _) = Wal::open(SimDisk::new().mount(), options).unwrap();

            let options = kv_store::Options {
                drive: kv_store::Drive::Caller,
                ..kv_store::Options::default()
            };
            let store = Store::open_simulated(&SimDir::new(), options).unwrap();

            let cluster_id = 1;
            let node_id = 2;
            let tls = None;
            let network = Network::new(cluster_id, node_id, Arc::new(dial), tls);
            let applied_index = Arc::new(watch::Sender::new(None));
            let instruments = Default::default();
            let stop_token = Default::default();
            let frozen_clock = ClusterClock::new(Arc::new(Duration::default));
            let machine = StateMachine::new(
                RaftStorage {
                    wal: wal.clone(),
                    store: store.clone(),
                    // The log's term history. The network sends it to peers to detect forks.
                    history: network.history().clone(),
                },
                Hub::new(store.clone()),
                applied_index,
                frozen_clock,
                network.snapshot_transfers().clone(),
                instruments,
                stop_token,
            );

            let config = Arc::new(openraft::Config {
                enable_tick: false,
                enable_elect: false,
                ..openraft::Config::default()
            });
            let raft = Raft::new(
                node_id,
                config,
                network,
                LogStore::new(wal.clone()),
                machine.unwrap(),
            );
            let raft = raft.await.unwrap();

            let follower = Follower { raft, wal, store };
            // An empty request makes the follower store its vote for the leader.
            follower.receive(append_request(leader, 0, None)).await;
            follower.flush();
            follower
        }

        /// Passes a request to Raft, and asserts that it gets no response before the next flush.
        async fn receive(&self, request: AppendEntriesRequest<TypeConfig>) {
            let response = timeout(UNTIL_IDLE, self.raft.append_entries(request)).await;
            assert!(response.is_err(), "the response waits for the disk");
        }

        /// With `Drive::Caller` the log has no thread, so `drive` performs its pending writes.
        fn flush(&self) {
            while self.wal.drive() == Driven::Worked {}
        }
    }

    /// A request with the first `entry_count` entries of the leader's log.
    fn append_request(
        vote: Vote,
        entry_count: u64,
        commit: Option<LogId>,
    ) -> AppendEntriesRequest<TypeConfig> {
        let entry = |index| Entry {
            log_id: LogId::new_term_index(vote.leader_id.term, index),
            payload: EntryPayload::Blank,
        };
        AppendEntriesRequest {
            vote,
            prev_log_id: None,
            entries: (0..entry_count).map(entry).collect(),
            leader_commit: commit,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn commit_index_of_a_later_term_is_ignored() {
        let leader = Vote::new_committed(1, 1);
        let same_term = LogId::new_term_index(1, 2);
        let later_term = LogId::new_term_index(3, 13);

        for (commit, committed) in [(same_term, Some(same_term)), (later_term, None)] {
            let follower = Follower::new(leader).await;
            follower
                .receive(strip_later_term_commit(append_request(
                    leader,
                    4,
                    Some(commit),
                )))
                .await;
            let metrics = follower.raft.metrics();
            assert_eq!(metrics.borrow_watched().local_committed, committed);
        }
    }

    /// Versions of openraft before 0.10.2 respond at once, which can lose an acknowledged write.
    #[tokio::test(start_paused = true)]
    async fn redundant_snapshot_is_acknowledged_only_after_the_log_is_flushed() {
        let leader = Vote::new_committed(1, 1);
        let last = Some(LogId::new_term_index(1, 3));
        let follower = Follower::new(leader).await;
        follower.receive(append_request(leader, 4, last)).await;
        let snapshot = Snapshot {
            meta: SnapshotMeta {
                last_log_id: last,
                last_membership: Default::default(),
            },
            snapshot: SnapshotData::View(Arc::new(follower.store.snapshot().unwrap())),
        };

        let mut installed = Box::pin(follower.raft.install_full_snapshot(leader, snapshot));
        assert!(timeout(UNTIL_IDLE, &mut installed).await.is_err());

        follower.flush();
        assert_eq!(installed.await.unwrap().vote, leader);
    }
}
