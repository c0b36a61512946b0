//! Tests of membership calls while openraft's metrics lag behind its state.
//!
//! The lag usually lasts microseconds. These tests make it last by blocking one of openraft's tasks
//! at the right point.

use std::{
    pin::pin,
    sync::{Arc, mpsc},
    task::{Context, Wake, Waker},
    time::Duration,
};

use clap::{Args as _, FromArgMatches as _};
use futures::FutureExt;
use kv_core::{Command, Put};
use openraft::{
    RaftMetrics, async_runtime::watch::WatchReceiver, impls::ProgressResponder,
    raft::AppendEntriesRequest, storage::RaftLogReader,
};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::{
    sync::Notify,
    task::{block_in_place, unconstrained},
    time::{Instant, timeout},
};

use super::Running;
use crate::{
    Change, Env, Node, ReadBarrierError, Refusal,
    cli::Args,
    consensus::raft::log_store::LogStore,
    format::types::{Proposal, TypeConfig},
};

/// Only ends a test that hangs.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

struct TestNode {
    running: Box<Running>,
    node: Node,
    peer_address: String,
    _dir: TempDir,
}

impl TestNode {
    /// Starts a node of a cluster with one voter, and waits until it serves clients.
    async fn start(flags: &str) -> TestNode {
        let dir = tempfile::tempdir().unwrap();
        let peer_address = free_address();
        let args = format!(
            "node --listen-client-urls http://{} --listen-peer-urls http://{peer_address} --min-voters 1 --max-voters 1 {flags} --data-dir",
            free_address()
        );
        let args = args.split_whitespace().chain(dir.path().to_str());
        let matches = Args::augment_args(clap::Command::new("node")).get_matches_from(args);
        let settings = Args::from_arg_matches(&matches)
            .unwrap()
            .into_settings()
            .unwrap();

        let mut running = Box::new(Running::open(settings).await.unwrap());
        let node = running.start(Env::real()).await.unwrap();
        let mut serving_rx = node.inner.is_serving.subscribe();
        let wait_result =
            timeout(TEST_TIMEOUT, serving_rx.wait_for(|is_serving| *is_serving)).await;
        drop(wait_result.unwrap().unwrap());

        TestNode {
            running,
            node,
            peer_address,
            _dir: dir,
        }
    }

    /// Starts a learner, and waits until this node's metrics show that it has the whole log.
    async fn start_learner(&self) -> TestNode {
        let learner = Box::pin(TestNode::start(&format!(
            "--name learner --join {}",
            self.peer_address
        )))
        .await;

        let wait = self.node.inner.raft.wait(Some(TEST_TIMEOUT));
        wait.metrics(
            |metrics: &RaftMetrics<TypeConfig>| {
                let applied = metrics.last_applied.map(|id| id.index);
                applied == metrics.last_log_index && applied == match_index(metrics, learner.id())
            },
            "the learner has caught up",
        )
        .await
        .unwrap();
        learner
    }

    fn id(&self) -> u64 {
        self.node.identity().member_id
    }

    fn metrics(&self) -> RaftMetrics<TypeConfig> {
        self.node.inner.raft.metrics().borrow_watched().clone()
    }

    /// Blocks openraft's main task after the messages that are queued for it, until the result is
    /// dropped. Meanwhile the node stores no entries and publishes no metrics, but still answers
    /// heartbeats.
    async fn block_raft(&self) -> mpsc::Sender<()> {
        let (release_tx, release_rx) = mpsc::channel::<()>();
        let raft = &self.node.inner.raft;
        let queued = raft.external_request(move |_| block_until_dropped(&release_rx));
        queued.await.unwrap();
        release_tx
    }

    /// Writes a key, and returns the index of the acknowledged entry. The state machine is blocked
    /// between its response and its report to openraft, until the sender is dropped.
    async fn write_and_block_state_machine(&self) -> (u64, mpsc::Sender<()>) {
        let (release_tx, release_rx) = mpsc::channel();
        let blocker = Arc::new(BlockingWaker {
            woken: Notify::new(),
            release_rx: Mutex::new(release_rx),
        });

        // Register the waker, so that sending the response blocks the state machine.
        let (responder, response) = ProgressResponder::complete_only();
        let mut response = pin!(unconstrained(response));
        let waker = Waker::from(blocker.clone());
        let polled = response.as_mut().poll(&mut Context::from_waker(&waker));
        assert!(polled.is_pending());

        let put = Command::Put(Put {
            key: "a".into(),
            ..Put::default()
        });
        let write = self.node.inner.raft.write(Proposal::new(&put).unwrap());
        write.responder(responder).await.unwrap();

        timeout(TEST_TIMEOUT, blocker.woken.notified())
            .await
            .unwrap();
        (response.await.unwrap().unwrap().log_id.index, release_tx)
    }

    /// A request with all entries of this leader, which also commits them.
    async fn full_log_request(&self) -> AppendEntriesRequest<TypeConfig> {
        let mut log = LogStore::new(self.node.wal().clone());
        let entries = log.try_get_log_entries(..).await.unwrap();
        AppendEntriesRequest {
            vote: self.metrics().vote,
            prev_log_id: None,
            leader_commit: entries.last().map(|entry| entry.log_id),
            entries,
        }
    }

    async fn stop(self) {
        Box::pin(self.running.stop(&self.node)).await;
    }
}

/// Blocks the task that wakes it.
struct BlockingWaker {
    woken: Notify,
    release_rx: Mutex<mpsc::Receiver<()>>,
}

impl Wake for BlockingWaker {
    fn wake(self: Arc<Self>) {
        self.woken.notify_one();
        block_until_dropped(&self.release_rx.lock());
    }
}

fn block_until_dropped(release_rx: &mpsc::Receiver<()>) {
    block_in_place(|| release_rx.recv()).unwrap_err();
}

fn free_address() -> String {
    let port_count = 1;
    format!(
        "127.0.0.1:{}",
        kv_process::ports::reserve(port_count).unwrap()
    )
}

fn match_index(metrics: &RaftMetrics<TypeConfig>, id: u64) -> Option<u64> {
    Some(metrics.replication.as_ref()?.get(&id)?.as_ref()?.index)
}

fn deadline() -> Instant {
    Instant::now() + TEST_TIMEOUT
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_that_lacks_an_acknowledged_write_is_not_promoted() {
    let leader = Box::pin(TestNode::start("")).await;
    let learner = leader.start_learner().await;
    let blocked_learner = learner.block_raft().await;
    let (written_index, blocked_state_machine) = leader.write_and_block_state_machine().await;

    // According to the metrics, the learner has every applied entry.
    let metrics = leader.metrics();
    let applied = metrics.last_applied.map(|id| id.index);
    assert_eq!(match_index(&metrics, learner.id()), applied);
    assert!(applied < Some(written_index));

    let promote = Change::Promote { id: learner.id() };
    let result = leader.node.change_members(promote, deadline()).await;
    assert_eq!(result, Err(Refusal::LearnerNotReady.into()));

    drop((blocked_learner, blocked_state_machine));
    learner.stop().await;
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_linearizable_member_list_includes_an_acknowledged_change() {
    let leader = Box::pin(TestNode::start("")).await;
    let learner = leader.start_learner().await;
    let block_before_append = learner.block_raft().await;
    let add = Change::Add {
        peer_urls: vec![format!("http://{}", free_address())],
        is_learner: true,
    };
    let added = leader.node.change_members(add, deadline()).await.unwrap();

    // The learner's openraft appends and commits the change, and is blocked again before it
    // publishes its metrics.
    let append = learner
        .node
        .inner
        .raft
        .append_entries(leader.full_log_request().await);
    assert!(unconstrained(append).now_or_never().is_none());
    let block_after_append = learner.block_raft().await;
    drop(block_before_append);

    // The learner has applied the change, but its metrics still show the old members.
    let index = leader.metrics().last_log_index.unwrap();
    let read_index = &learner.node.inner.read_index;
    read_index
        .wait_until_applied(index, deadline())
        .await
        .unwrap();
    assert_eq!(learner.node.members().len(), 2);
    let early_result = read_index.wait_for_metrics(Instant::now()).await;
    assert_eq!(early_result, Err(ReadBarrierError::TimedOut));

    // Once openraft continues, the barrier of a linearizable member list sees the change.
    drop(block_after_append);
    learner.node.members_barrier(deadline()).await.unwrap();
    assert_eq!(learner.node.members(), added.members);

    learner.stop().await;
    leader.stop().await;
}
