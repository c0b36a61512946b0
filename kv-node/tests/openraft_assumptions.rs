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
use kv_node::internals::{LogId, Member, Proposal, TypeConfig};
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

use crate::log_suite::Plain;

type Raft = openraft::Raft<TypeConfig, Plain>;
type Entry = EntryOf<TypeConfig>;
type Vote = VoteOf<TypeConfig>;
type Append = AppendEntriesRequest<TypeConfig>;
type Rpc<T> = Result<T, RPCError<TypeConfig>>;

/// The instance under test.
const NODE: u64 = 1;
const LEADER: u64 = 2;
const OTHER: u64 = 3;

/// `consensus/raft/elections.rs` gives up a dead leader in this way.
#[tokio::test(start_paused = true)]
async fn a_transfer_to_node_0_ends_the_lease_for_the_rest_of_the_term() {
    let (raft, peers) = follower().await;
    let request = || VoteRequest::<TypeConfig>::new(Vote::new(2, OTHER), Some(log_id(1)));
    assert!(!raft.pre_vote(request()).await.unwrap().vote_granted);
    assert!(!raft.vote(request()).await.unwrap().vote_granted);

    assert!(transfer(&raft, 0, None).await);
    assert!(peers.votes.lock().is_empty(), "the node does not campaign");
    assert!(raft.pre_vote(request()).await.unwrap().vote_granted);

    // The leader is still followed, but its heartbeats no longer renew the lease.
    // `elections::rejection` makes up for that.
    append(&raft, Some(log_id(1)), Vec::new()).await;
    assert!(raft.vote(request()).await.unwrap().vote_granted);
}

/// `force` in `consensus/raft/transfer.rs` builds such a request.
#[tokio::test(start_paused = true)]
async fn a_transfer_without_a_last_log_id_makes_a_lagging_follower_campaign() {
    let (raft, peers) = follower().await;
    // openraft's own request names the leader's last entry, which this follower lacks.
    assert!(!transfer(&raft, NODE, Some(log_id(5))).await);
    assert!(peers.votes.lock().is_empty());

    assert!(transfer(&raft, NODE, None).await);
    assert_eq!(raft.current_leader().await, Some(NODE));
    let request = peers.votes.lock()[0].clone();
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

    let requests = peers.votes.lock().len();
    transfer(&raft, NODE, None).await;
    assert_eq!(
        peers.votes.lock().len(),
        requests,
        "a late request starts no second election"
    );
}

/// `consensus/peer/flow.rs` delays commit notifications by not polling.
#[tokio::test(start_paused = true)]
async fn a_commit_waits_until_the_stream_is_polled_and_joins_the_next_entries() {
    let (raft, peers) = start().await;
    raft.initialize(membership(&[NODE, OTHER])).await.unwrap();
    until_idle().await;
    peers.appends.lock().clear();
    let write = async |raft: Raft| {
        let proposal = Proposal {
            encoded: "put".into(),
        };
        raft.client_write(proposal).await.unwrap().log_id.index
    };

    // The poll that is already waiting yields the first write. The leader commits it without
    // another poll.
    let paused = peers.polling.lock().await;
    let first = write(raft.clone()).await;
    until_idle().await;
    let resume = async {
        until_idle().await;
        assert_eq!(peers.appends.lock().len(), 1);
        drop(paused);
    };
    let (second, ()) = tokio::join!(write(raft.clone()), resume);
    until_idle().await;

    let summary = |request: &Append| (request.entries.len(), request.leader_commit.unwrap().index);
    let sent: Vec<_> = peers.appends.lock().iter().map(summary).collect();
    assert_eq!(sent, [(1, first - 1), (1, first), (0, second)]);

    // Without further entries, the delayed commit gets a request of its own.
    let paused = peers.polling.lock().await;
    let third = write(raft.clone()).await;
    until_idle().await;
    assert_eq!(peers.appends.lock().last().map(summary), Some((1, second)));
    drop(paused);
    until_idle().await;
    assert_eq!(peers.appends.lock().last().map(summary), Some((0, third)));
}

/// `entries_stream` in `consensus/raft/log_store.rs` returns blank entries in place of commands.
#[tokio::test(start_paused = true)]
async fn blank_entries_for_the_state_machine_complete_writes_and_are_not_replicated() {
    let log = Log::default();
    let (raft, peers) = start_with_log(log.clone()).await;
    raft.initialize(membership(&[NODE, OTHER])).await.unwrap();
    until_idle().await;
    peers.appends.lock().clear();

    let proposal = Proposal {
        encoded: "put".into(),
    };
    let written = raft.client_write(proposal.clone()).await.unwrap().log_id;
    until_idle().await;
    assert_eq!(*log.blanked.lock(), [written.index]);

    let appends = peers.appends.lock();
    let mut sent = appends.iter().flat_map(|request| &request.entries);
    let entry = sent.find(|entry| entry.log_id == written).unwrap();
    assert!(matches!(&entry.payload, EntryPayload::Normal(command) if *command == proposal));
}

/// Starts an instance without timers, as the node does. No lease expires during a test.
async fn start() -> (Raft, Peers) {
    start_with_log(Log::default()).await
}

async fn start_with_log(log: Log) -> (Raft, Peers) {
    let config = Arc::new(Config {
        enable_tick: false,
        enable_elect: false,
        enable_pre_vote: Some(true),
        election_timeout_min: 10_000,
        election_timeout_max: 15_000,
        ..Config::default()
    });
    let peers = Peers::default();
    let raft = Box::pin(Raft::new(
        NODE,
        config,
        peers.clone(),
        log,
        Plain::default(),
    ));
    (raft.await.unwrap(), peers)
}

/// Starts one of three voters, which follows [`LEADER`] and has the log up to index 1.
async fn follower() -> (Raft, Peers) {
    let (raft, peers) = start().await;
    let members = Entry {
        log_id: LogId::new_term_index(0, 0),
        payload: EntryPayload::Membership(membership(&[NODE, LEADER, OTHER])),
    };
    let blank = Entry {
        log_id: log_id(1),
        payload: EntryPayload::Blank,
    };
    append(&raft, None, vec![members, blank]).await;
    (raft, peers)
}

async fn append(raft: &Raft, prev_log_id: Option<LogId>, entries: Vec<Entry>) {
    let request = Append {
        vote: leader_vote(),
        prev_log_id,
        entries,
        leader_commit: None,
    };
    raft.append_entries(request).await.unwrap().unwrap();
    until_idle().await;
}

/// Delivers a transfer request from [`LEADER`], and returns whether it was accepted.
async fn transfer(raft: &Raft, to: u64, last_log_id: Option<LogId>) -> bool {
    let request = TransferLeaderRequest::new(leader_vote(), to, last_log_id);
    let response = raft.handle_transfer_leader(request).await.unwrap();
    until_idle().await;
    response.is_ok()
}

/// Returns once all other tasks wait, because a paused clock advances only then.
async fn until_idle() {
    tokio::time::sleep(Duration::from_millis(100)).await;
}

fn leader_vote() -> Vote {
    Vote::new_committed(1, LEADER)
}

fn log_id(index: u64) -> LogId {
    LogId::new_term_index(1, index)
}

fn membership(voters: &[u64]) -> Membership<u64, Member> {
    let voters: BTreeSet<u64> = voters.iter().copied().collect();
    Membership::new_with_defaults(vec![voters], [])
}

/// Mock peers, which record the requests, grant every vote and acknowledge every entry.
#[derive(Clone, Default)]
struct Peers {
    votes: Arc<Mutex<Vec<VoteRequest<TypeConfig>>>>,
    appends: Arc<Mutex<Vec<Append>>>,
    /// While a test holds this lock, no stream is asked for a further request.
    polling: Arc<tokio::sync::Mutex<()>>,
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Peers;

    async fn new_client(&mut self, _: u64, _: &Member) -> Peers {
        self.clone()
    }
}

impl RaftNetworkV2<TypeConfig> for Peers {
    type SnapshotData = ();

    async fn append_entries(
        &mut self,
        request: Append,
        _: RPCOption,
    ) -> Rpc<AppendResult<TypeConfig>> {
        let last = request.entries.last().map(|entry| entry.log_id);
        let matched = last.or(request.prev_log_id);
        self.appends.lock().push(request);
        Ok(Ok(matched))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = Append> + OptionalSend + Unpin + 'static,
    {
        let input = stream::unfold(
            (input, self.polling.clone()),
            |(mut input, polling)| async move {
                drop(polling.lock().await);
                let request = input.next().await?;
                Some((request, (input, polling)))
            },
        );
        stream_append_sequential::<TypeConfig, _, _>(self, Box::pin(input), option)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        self.votes.lock().push(request.clone());
        Ok(VoteResponse::new(request.vote, None, true))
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
struct Log {
    vote: Arc<Mutex<Option<Vote>>>,
    entries: Arc<Mutex<BTreeMap<u64, Entry>>>,
    /// The indexes of the commands that were returned as blank entries.
    blanked: Arc<Mutex<Vec<u64>>>,
}

impl RaftLogReader<TypeConfig> for Log {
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
                self.blanked.lock().push(entry.log_id.index);
            }
        }
        stream::iter(entries.into_iter().map(Ok::<Entry, io::Error>))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(*self.vote.lock())
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Log;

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

    async fn get_log_reader(&mut self) -> Log {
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
