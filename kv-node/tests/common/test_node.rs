//! Helpers that start and stop nodes, and read and write keys through them.

use bytes::Bytes;
use futures::future::{BoxFuture, join_all, maybe_done};
use kv_core::{
    Command, Compare, CompareResult, CompareTarget, KeyValue, Op, Put, Range, Response, Txn,
};
use kv_node::{Env, Node, ProposeError, ReadBarrierError, Running, Settings, run_node};
use kv_process::words::format_with_causes;
use tokio::time::Instant;

use super::{Machine, POLL_INTERVAL, TEST_TIMEOUT, static_bootstrap, wait_until};

/// How many writes [`TestNode::put_keys`] has in progress. It is below the snapshot count, so that
/// snapshots are taken meanwhile.
const CONCURRENT_PUTS: usize = 25;

/// A running node.
pub(crate) struct TestNode {
    /// Owns the node's tasks and ports, and stops them.
    pub(crate) running: Box<Running>,
    pub(crate) node: Node,
}

pub(crate) fn start(settings: Settings) -> BoxFuture<'static, TestNode> {
    start_with_env(Env::real(), settings)
}

pub(crate) fn start_with_env(env: Env, settings: Settings) -> BoxFuture<'static, TestNode> {
    Box::pin(async move {
        let mut running = Box::new(Running::open(settings).await.unwrap());
        let node = running.start(env).await.unwrap();
        TestNode { running, node }
    })
}

/// Runs a node that must end with an error, and returns the message with its causes.
pub(crate) async fn run_until_error(settings: Settings) -> String {
    let run = run_node(settings, Env::real(), std::future::pending());
    format_with_causes(&Box::pin(run).await.unwrap_err())
}

impl TestNode {
    pub(crate) async fn stop(self) {
        self.running.stop(&self.node).await;
    }

    /// Writes a key in exactly one revision, even if the leader changes meanwhile.
    ///
    /// A proposal with an unknown outcome can still be applied after a read has missed it. Each
    /// attempt therefore requires that the key is unchanged, so at most one of them takes effect.
    /// No other task may write the key at the same time.
    pub(crate) async fn put(&self, key: &str, value: &(impl AsRef<[u8]> + ?Sized)) {
        let deadline = Instant::now() + TEST_TIMEOUT;
        let value = value.as_ref();
        let mod_revision = self
            .get_key_value(key)
            .await
            .map_or(0, |kv| kv.mod_revision);
        let put = put_if_unchanged(key, value, mod_revision);

        loop {
            match self.node.propose(put.clone(), deadline).await {
                Ok(outcome) => {
                    if let Response::Txn {
                        succeeded: true, ..
                    } = outcome.result.unwrap()
                    {
                        return;
                    }
                }
                Err(error) => {
                    let is_outcome_unknown = error.is_unknown();
                    assert!(
                        is_outcome_unknown || error == ProposeError::NoLeader,
                        "{key}: {error}"
                    );
                }
            }

            // The outcome is unknown, or the key has changed. Check whether an attempt took effect.
            if let Some(written) = self
                .get_key_value(key)
                .await
                .filter(|kv| kv.mod_revision != mod_revision)
            {
                assert!(written.value == value, "{key} has another writer");
                return;
            }

            assert!(Instant::now() < deadline, "timed out writing {key}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Writes the keys `k0`, `k1`, … with one log entry each, in no particular order.
    pub(crate) async fn put_keys(&self, count: usize, value: &str) {
        let keys: Vec<String> = (0..count).map(|i| format!("k{i}")).collect();
        for keys in keys.chunks(CONCURRENT_PUTS) {
            join_all(keys.iter().map(|key| self.put(key, value))).await;
        }
    }

    /// Executes a command once there is a leader. Unlike [`TestNode::put`], it panics if the
    /// outcome is unknown.
    pub(crate) async fn execute(&self, command: Command) -> Response {
        let deadline = Instant::now() + TEST_TIMEOUT;
        loop {
            match self.node.propose(command.clone(), deadline).await {
                // The command was not executed, so it can be proposed again.
                Err(ProposeError::NoLeader) if Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await
                }
                outcome => return outcome.unwrap().result.unwrap(),
            }
        }
    }

    pub(crate) async fn get(&self, key: &str) -> Option<Bytes> {
        self.get_key_value(key).await.map(|kv| kv.value)
    }

    /// A linearizable read, which waits for a leader.
    async fn get_key_value(&self, key: &str) -> Option<KeyValue> {
        let deadline = Instant::now() + TEST_TIMEOUT;
        while let Err(error) = self.node.read_barrier(deadline).await {
            assert!(
                error == ReadBarrierError::NoLeader && Instant::now() < deadline,
                "{error}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let range = Range {
            key: Bytes::copy_from_slice(key.as_bytes()),
            ..Range::default()
        };
        let read = self.node.store().range(&range).unwrap();
        read.result.kvs.into_iter().next()
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.node.status().leader == Some(self.node.identity().member_id)
    }
}

/// A put that has no effect unless the key was last changed at `mod_revision`, which is 0 for a
/// missing key.
fn put_if_unchanged(key: &str, value: &[u8], mod_revision: i64) -> Command {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let unchanged = Compare {
        key: key.clone(),
        range_end: Bytes::new(),
        result: CompareResult::Equal,
        target: CompareTarget::Mod(mod_revision),
    };
    let put = Put {
        key,
        value: Bytes::copy_from_slice(value),
        ..Put::default()
    };
    Command::Txn(Txn {
        compare: vec![unchanged],
        success: vec![Op::Put(put)],
        failure: Vec::new(),
    })
}

pub(crate) async fn start_static_cluster(machines: &[Machine]) -> Vec<TestNode> {
    let bootstrap = static_bootstrap(machines);
    let started = machines
        .iter()
        .enumerate()
        .map(|(i, machine)| start(machine.settings(&format!("n{i}"), bootstrap.clone())));
    join_all(started).await
}

fn revisions_and_hashes(nodes: &[TestNode]) -> Vec<(i64, u32)> {
    nodes
        .iter()
        .map(|test_node| {
            let store = test_node.node.store();
            let current_revision = 0;
            (
                store.revision(),
                store.hash_kv(current_revision).unwrap().hash,
            )
        })
        .collect()
}

pub(crate) async fn wait_for_equal_hashes(nodes: &[TestNode]) {
    wait_until("equal hashes on all nodes", || {
        let hashes = revisions_and_hashes(nodes);
        hashes.iter().all(|hash| *hash == hashes[0])
    })
    .await;
}

/// Stops nodes without waiting for a timeout.
///
/// A leader that stops waits up to an election timeout for a follower to take over. If nodes
/// stopped one after another, the last one would always wait that long. The followers therefore
/// begin to stop first, and are paused until the leader has transferred its leadership and stopped.
pub(crate) async fn stop_all(nodes: Vec<TestNode>) {
    let (leaders, followers): (Vec<TestNode>, Vec<TestNode>) =
        nodes.into_iter().partition(TestNode::is_leader);
    let mut stopping: Vec<_> = followers
        .into_iter()
        .map(|test_node| Box::pin(maybe_done(test_node.stop())))
        .collect();
    // A single poll takes each follower past the point at which a leader would start a transfer.
    // `maybe_done` allows awaiting the future below even if this poll completes it.
    for follower in &mut stopping {
        let _ = futures::poll!(follower);
    }

    join_all(leaders.into_iter().map(TestNode::stop)).await;
    join_all(stopping).await;
}

/// Waits until one of the nodes leads, and returns its index.
pub(crate) async fn wait_for_leader(nodes: &[TestNode]) -> usize {
    let except = None;
    let mut leader = None;
    wait_until("a leader", || {
        leader = find_leader(nodes, except);
        leader.is_some()
    })
    .await;
    leader.unwrap()
}

/// The index of the node that leads. The node with the index `except` is ignored.
pub(crate) fn find_leader(nodes: &[TestNode], except: Option<usize>) -> Option<usize> {
    nodes
        .iter()
        .enumerate()
        .position(|(i, test_node)| Some(i) != except && test_node.is_leader())
}
