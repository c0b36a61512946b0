//! Guards against two faults of openraft 0.10.0-alpha.37 that can lose acknowledged writes. openraft 0.10.2 has neither.
//! `consensus/peer/flow.rs` guards against a third one.

use openraft::{
    errors::Fatal,
    raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse},
};

use super::{Raft, snapshot_transfer::receive::Arrival, state_machine::Snapshot};
use crate::format::types::{TypeConfig, Vote};

/// Removes the commit index from a request if it comes from a later term than the request's vote.
///
/// openraft checks that it still leads before it reads the commit index (openraft #2245). If the thread is delayed in between until
/// the node leads a later term, the follower would commit entries of the old term that have been replaced. Leaders only
/// announce commits of their own term, so the terms reveal every such request. The sender and the receiver both check,
/// because the other one may run a release that does not.
pub(crate) fn own_commit(mut request: AppendEntriesRequest<TypeConfig>) -> AppendEntriesRequest<TypeConfig> {
    let term = request.vote.leader_id.term;
    request
        .leader_commit
        .take_if(|commit| **commit.committed_leader_id() > term);
    request
}

/// Installs a snapshot, and returns only when everything that the response confirms is durable.
///
/// openraft responds at once if it knows that the snapshot's last entry is committed, although that entry may only be on
/// its way to the disk: in an earlier copy of the snapshot, or in the log. Holding `_arrival` keeps out a second copy.
/// For the log, an append without entries follows, which openraft answers after the flush.
///
/// # Errors
/// If Raft has stopped.
pub(crate) async fn install_durably(
    raft: &Raft,
    vote: Vote,
    snapshot: Snapshot,
    _arrival: Arrival,
) -> Result<SnapshotResponse<TypeConfig>, Fatal<TypeConfig>> {
    let flush = AppendEntriesRequest {
        vote,
        prev_log_id: snapshot.meta.last_log_id,
        entries: Vec::new(),
        leader_commit: None,
    };
    let installed = raft.install_full_snapshot(vote, snapshot).await?;
    match raft.append_entries(flush).await {
        Ok(AppendEntriesResponse::HigherVote(higher)) => Ok(SnapshotResponse::new(higher)),
        Ok(_) => Ok(installed),
        Err(error) => Err(error.into_fatal().unwrap_or(Fatal::Stopped)),
    }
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
                log_store::LogStore,
                snapshot_transfer::receive::Arrivals,
                state_machine::{SnapshotData, StateMachine},
            },
        },
        format::types::{Entry, LogId, SnapshotMeta},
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
        async fn of(leader: Vote) -> Follower {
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
            let network = Network::new(1, 2, Arc::new(dial), None);
            let machine = StateMachine::new(
                store.clone(),
                Hub::new(store.clone()),
                Arc::new(watch::Sender::new(None)),
                ClusterClock::new(Arc::new(Duration::default)),
                network.transfers().clone(),
                Default::default(),
                Default::default(),
            );
            let config = Arc::new(openraft::Config {
                enable_tick: false,
                ..openraft::Config::default()
            });
            let raft = Raft::new(2, config, network, LogStore::new(wal.clone()), machine.unwrap());
            let raft = raft.await.unwrap();
            let follower = Follower { raft, wal, store };
            follower.receive(append(leader, 0, None)).await;
            follower.flush();
            follower
        }

        async fn receive(&self, request: AppendEntriesRequest<TypeConfig>) {
            let response = timeout(UNTIL_IDLE, self.raft.append_entries(request)).await;
            assert!(response.is_err(), "the response waits for the disk");
        }

        fn flush(&self) {
            while self.wal.drive() == Driven::Worked {}
        }
    }

    /// A request with the first `entries` entries of the leader's log.
    fn append(vote: Vote, entries: u64, commit: Option<LogId>) -> AppendEntriesRequest<TypeConfig> {
        let entry = |index| Entry {
            log_id: LogId::new_term_index(vote.leader_id.term, index),
            payload: EntryPayload::Blank,
        };
        AppendEntriesRequest {
            vote,
            prev_log_id: None,
            entries: (0..entries).map(entry).collect(),
            leader_commit: commit,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_commit_of_a_later_term_commits_nothing_of_an_earlier_one() {
        let leader = Vote::new_committed(1, 1);
        let (own, later) = (LogId::new_term_index(1, 2), LogId::new_term_index(3, 13));
        for (commit, committed) in [(own, Some(own)), (later, None)] {
            let follower = Follower::of(leader).await;
            follower
                .receive(own_commit(append(leader, 4, Some(commit))))
                .await;
            let metrics = follower.raft.metrics();
            assert_eq!(metrics.borrow_watched().local_committed, committed);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_needless_snapshot_is_confirmed_only_after_the_log_is_flushed() {
        let (leader, last) = (Vote::new_committed(1, 1), Some(LogId::new_term_index(1, 3)));
        let follower = Follower::of(leader).await;
        follower.receive(append(leader, 4, last)).await;
        let snapshot = Snapshot {
            meta: SnapshotMeta {
                last_log_id: last,
                last_membership: Default::default(),
            },
            snapshot: SnapshotData::View(Arc::new(follower.store.snapshot().unwrap())),
        };
        let arrivals = Arrivals::default();
        let installed = install_durably(&follower.raft, leader, snapshot, arrivals.enter().unwrap());
        let mut installed = Box::pin(installed);
        assert!(timeout(UNTIL_IDLE, &mut installed).await.is_err());
        assert!(arrivals.enter().is_err(), "a second copy has to wait");
        follower.flush();
        assert_eq!(installed.await.unwrap().vote, leader);
    }
}
