//! Tests the undocumented behaviour of openraft that the node relies on, so that an update of
//! openraft fails here first.
//!
//! Each test runs one openraft instance with an in-memory log, mock peers and a paused clock. Only
//! the type configuration is the node's.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    io,
    ops::RangeBounds,
    sync::Arc,
    time::Duration,
};

use futures::{Stream, StreamExt, stream};
use kv_node::{LogId, Member, Proposal, TypeConfig};
use openraft::{
    Config, EntryPayload, Membership, OptionalSend, RaftLogReader,
    alias::{EntryOf, SnapshotOf, VoteOf},
    base::{BoxFuture, BoxStream},
    errors::{RPCError, ReplicationClosed, StreamingError},
    network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential},
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, VoteRequest,
        VoteResponse,
    },
    storage::{IOFlushed, LogState, RaftLogStorage},
};
use parking_lot::Mutex;

use crate::log_suite::MinimalStateMachine;

type Raft = openraft::Raft<TypeConfig, MinimalStateMachine>;
type Entry = EntryOf<TypeConfig>;
type Vote = VoteOf<TypeConfig>;
type AppendRequest = AppendEntriesRequest<TypeConfig>;
type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// The instance under test.
const LOCAL_ID: u64 = 1;
const LEADER_ID: u64 = 2;
const PEER_ID: u64 = 3;
/// An ID that no member has.
const NO_MEMBER_ID: u64 = 0;
/// The term in which [`LEADER_ID`] leads.
const LEADER_TERM: u64 = 1;
/// For a transfer request that does not require the follower to have any particular entry.
const NO_LAST_LOG_ID: Option<LogId> = None;

/// While the leader's lease lasts, a follower rejects all candidates. To end the lease of a dead
/// leader early, `consensus/raft/elections.rs` requests a transfer to an ID that no member has.
#[tokio::test(start_paused = true)]
async fn a_transfer_to_node_0_ends_the_lease_for_the_rest_of_the_term() {
    let (raft, peers) = start_follower().await;
    let vote_request =
        || VoteRequest::<TypeConfig>::new(Vote::new(LEADER_TERM + 1, PEER_ID), Some(log_id(1)));
    assert!(!raft.pre_vote(vote_request()).await.unwrap().vote_granted);
    assert!(!raft.vote(vote_request()).await.unwrap().vote_granted);

    assert!(request_transfer(&raft, NO_MEMBER_ID, NO_LAST_LOG_ID).await);
    assert!(
        peers.vote_requests.lock().is_empty(),
        "the node does not campaign"
    );
    assert!(raft.pre_vote(vote_request()).await.unwrap().vote_granted);

    // The leader is still followed, but its heartbeats no longer renew the lease. The node must
    // therefore reject candidates itself while heartbeats arrive, in `elections::vote_rejection`.
    append(&raft, Some(log_id(1)), Vec::new()).await;
    assert!(raft.vote(vote_request()).await.unwrap().vote_granted);
}

/// `force_transfer` in `consensus/raft/transfer.rs` relies on this.
#[tokio::test(start_paused = true)]
async fn a_transfer_without_a_last_log_id_makes_a_lagging_follower_campaign() {
    let (raft, peers) = start_follower().await;
    // openraft's own request names the leader's last entry, which this follower lacks.
    assert!(!request_transfer(&raft, LOCAL_ID, Some(log_id(5))).await);
    assert!(peers.vote_requests.lock().is_empty());

    assert!(request_transfer(&raft, LOCAL_ID, NO_LAST_LOG_ID).await);
    assert_eq!(raft.current_leader().await, Some(LOCAL_ID));
    let request = peers.vote_requests.lock()[0].clone();
    assert_eq!(
        request.leadership_transfer_from,
        Some(leader_vote()),
        "voters ignore the leader's lease"
    );
    assert_eq!(
        request.last_log_id,
        Some(log_id(1)),
        "voters can still reject a short log"
    );

    let vote_request_count = peers.vote_requests.lock().len();
    request_transfer(&raft, LOCAL_ID, NO_LAST_LOG_ID).await;
    assert_eq!(
        peers.vote_requests.lock().len(),
        vote_request_count,
        "a late request starts no second election"
    );
}

/// `consensus/peer/flow.rs` delays commit notifications by not polling openraft's stream of append
/// requests. The new commit index must then be sent with the next entries.
#[tokio::test(start_paused = true)]
async fn a_commit_waits_until_the_stream_is_polled_and_joins_the_next_entries() {
    let (raft, peers) = start().await;
    raft.initialize(membership(&[LOCAL_ID, PEER_ID]))
        .await
        .unwrap();
    wait_until_idle().await;
    peers.append_requests.lock().clear();
    let write = async |raft: Raft| {
        let proposal = Proposal {
            encoded: "put".into(),
        };
        raft.client_write(proposal).await.unwrap().log_id.index
    };

    // The poll that is already waiting yields the first write. The leader commits it without
    // another poll.
    let polling_pause = peers.poll_gate.lock().await;
    let first_index = write(raft.clone()).await;
    wait_until_idle().await;
    let resume = async {
        wait_until_idle().await;
        assert_eq!(peers.append_requests.lock().len(), 1);
        drop(polling_pause);
    };
    let (second_index, ()) = tokio::join!(write(raft.clone()), resume);
    wait_until_idle().await;

    // Each request is summarized as its number of entries and its commit index. The commit of the
    // first write was sent together with the second write, and not in a request of its own.
    let summary =
        |request: &AppendRequest| (request.entries.len(), request.leader_commit.unwrap().index);
    let sent: Vec<_> = peers.append_requests.lock().iter().map(summary).collect();
    assert_eq!(
        sent,
        [(1, first_index - 1), (1, first_index), (0, second_index)]
    );

    // Without further entries, the delayed commit gets a request of its own.
    let polling_pause = peers.poll_gate.lock().await;
    let third_index = write(raft.clone()).await;
    wait_until_idle().await;
    assert_eq!(
        peers.append_requests.lock().last().map(summary),
        Some((1, second_index))
    );
    drop(polling_pause);
    wait_until_idle().await;
    assert_eq!(
        peers.append_requests.lock().last().map(summary),
        Some((0, third_index))
    );
}

/// `entries_stream` in `consensus/raft/log_store.rs` returns blank entries in place of commands.
#[tokio::test(start_paused = true)]
async fn blank_entries_for_the_state_machine_complete_writes_and_are_not_replicated() {
    let log = MemoryLog::default();
    let (raft, peers) = start_with_log(log.clone()).await;
    raft.initialize(membership(&[LOCAL_ID, PEER_ID]))
        .await
        .unwrap();
    wait_until_idle().await;
    peers.append_requests.lock().clear();

    let proposal = Proposal {
        encoded: "put".into(),
    };
    let written = raft.client_write(proposal.clone()).await.unwrap().log_id;
    wait_until_idle().await;
    assert_eq!(*log.blanked_indexes.lock(), [written.index]);

    let appends = peers.append_requests.lock();
    let mut sent = appends.iter().flat_map(|request| &request.entries);
    let entry = sent.find(|entry| entry.log_id == written).unwrap();
    assert!(matches!(&entry.payload, EntryPayload::Normal(command) if *command == proposal));
}

/// Starts an instance without timers, as the node does. No lease expires during a test.
async fn start() -> (Raft, MockPeers) {
    start_with_log(MemoryLog::default()).await
}

async fn start_with_log(log: MemoryLog) -> (Raft, MockPeers) {
    let config = Arc::new(Config {
        enable_tick: false,
        enable_elect: false,
        enable_pre_vote: Some(true),
        election_timeout_min: 10_000,
        election_timeout_max: 15_000,
        ..Config::default()
    });

    let peers = MockPeers::default();
    let raft = Box::pin(Raft::new(
        LOCAL_ID,
        config,
        peers.clone(),
        log,
        MinimalStateMachine::default(),
    ));
    (raft.await.unwrap(), peers)
}

/// Starts one of three voters, which follows [`LEADER_ID`] and has the log up to index 1.
async fn start_follower() -> (Raft, MockPeers) {
    let (raft, peers) = start().await;
    // As in every openraft log, the initial membership has term 0 and index 0.
    let members = Entry {
        log_id: LogId::new_term_index(0, 0),
        payload: EntryPayload::Membership(membership(&[LOCAL_ID, LEADER_ID, PEER_ID])),
    };
    let blank = Entry {
        log_id: log_id(1),
        payload: EntryPayload::Blank,
    };
    let prev_log_id = None;
    append(&raft, prev_log_id, vec![members, blank]).await;
    (raft, peers)
}

/// Delivers an append request from [`LEADER_ID`]. Without entries, it is a heartbeat.
async fn append(raft: &Raft, prev_log_id: Option<LogId>, entries: Vec<Entry>) {
    let request = AppendRequest {
        vote: leader_vote(),
        prev_log_id,
        entries,
        leader_commit: None,
    };
    raft.append_entries(request).await.unwrap().unwrap();
    wait_until_idle().await;
}

/// Delivers a transfer request from [`LEADER_ID`], and returns whether it was accepted.
async fn request_transfer(raft: &Raft, to: u64, last_log_id: Option<LogId>) -> bool {
    let request = TransferLeaderRequest::new(leader_vote(), to, last_log_id);
    let response = raft.handle_transfer_leader(request).await.unwrap();
    wait_until_idle().await;
    response.is_ok()
}

/// Returns once all other tasks wait, because a paused clock advances only then.
async fn wait_until_idle() {
    tokio::time::sleep(Duration::from_millis(100)).await;
}

fn leader_vote() -> Vote {
    Vote::new_committed(LEADER_TERM, LEADER_ID)
}

fn log_id(index: u64) -> LogId {
    LogId::new_term_index(LEADER_TERM, index)
}

fn membership(voters: &[u64]) -> Membership<u64, Member> {
    let voters: BTreeSet<u64> = voters.iter().copied().collect();
    let learners = [];
    Membership::new_with_defaults(vec![voters], learners)
}

/// Mock peers, which record the requests, grant every vote and acknowledge every entry.
#[derive(Clone, Default)]
struct MockPeers {
    vote_requests: Arc<Mutex<Vec<VoteRequest<TypeConfig>>>>,
    append_requests: Arc<Mutex<Vec<AppendRequest>>>,
    /// While a test holds this lock, no stream is asked for a further request.
    poll_gate: Arc<tokio::sync::Mutex<()>>,
}

impl RaftNetworkFactory<TypeConfig> for MockPeers {
    type Network = MockPeers;

    async fn new_client(&mut self, _: u64, _: &Member) -> MockPeers {
        self.clone()
    }
}

impl RaftNetworkV2<TypeConfig> for MockPeers {
    type SnapshotData = ();

    async fn append_entries(
        &mut self,
        request: AppendRequest,
        _: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let last = request.entries.last().map(|entry| entry.log_id);
        let matched = last.or(request.prev_log_id);
        self.append_requests.lock().push(request);
        Ok(Ok(matched))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendRequest> + OptionalSend + Unpin + 'static,
    {
        let input = stream::unfold(
            (input, self.poll_gate.clone()),
            |(mut input, poll_gate)| async move {
                drop(poll_gate.lock().await);
                let request = input.next().await?;
                Some((request, (input, poll_gate)))
            },
        );
        stream_append_sequential::<TypeConfig, _, _>(self, Box::pin(input), option)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.vote_requests.lock().push(request.clone());
        let last_log_id = None;
        let is_granted = true;
        Ok(VoteResponse::new(request.vote, last_log_id, is_granted))
    }

    async fn full_snapshot(
        &mut self,
        _: Vote,
        _: SnapshotOf<TypeConfig, ()>,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        unreachable!("no test purges the log")
    }
}

/// An append-only log in memory.
#[derive(Clone, Default)]
struct MemoryLog {
    vote: Arc<Mutex<Option<Vote>>>,
    entries: Arc<Mutex<BTreeMap<u64, Entry>>>,
    /// The indexes of the commands that were returned as blank entries.
    blanked_indexes: Arc<Mutex<Vec<u64>>>,
}

impl RaftLogReader<TypeConfig> for MemoryLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let entries = self.entries.lock();
        Ok(entries
            .range(range)
            .map(|(_, entry)| entry.clone())
            .collect())
    }

    /// Replaces commands with blank entries, as the node's log does.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let mut entries = self.try_get_log_entries(range).await.unwrap();
        for entry in &mut entries {
            if matches!(entry.payload, EntryPayload::Normal(_)) {
                entry.payload = EntryPayload::Blank;
                self.blanked_indexes.lock().push(entry.log_id.index);
            }
        }
        stream::iter(entries.into_iter().map(Ok::<Entry, io::Error>))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(*self.vote.lock())
    }
}

impl RaftLogStorage<TypeConfig> for MemoryLog {
    type LogReader = MemoryLog;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        Ok(LogState {
            last_purged_log_id: None,
            last_log_id: self
                .entries
                .lock()
                .last_key_value()
                .map(|(_, entry)| entry.log_id),
        })
    }

    async fn get_log_reader(&mut self) -> MemoryLog {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        *self.vote.lock() = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().map(|entry| (entry.log_id.index, entry));
        self.entries.lock().extend(entries);
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, _: Option<LogId>) -> io::Result<()> {
        unreachable!("no test has conflicting entries")
    }

    async fn purge(&mut self, _: LogId) -> io::Result<()> {
        unreachable!("no test purges the log")
    }
}
