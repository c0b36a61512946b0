//! Running nodes: how they start and end, and what most tests ask of them.

use bytes::Bytes;
use futures::future::{BoxFuture, join_all, maybe_done};
use kv_core::{
    Command, Compare, CompareResult, CompareTarget, KeyValue, Op, Put, Range, Response, Txn,
};
use kv_node::{
    Env, Node, ProposeError, ReadBarrierError, Running,
    internals::{self, Settings},
};
use kv_process::words::with_causes;
use tokio::time::Instant;

use super::{DEADLINE, Machine, POLL, static_list, until};

/// How many writes [`Up::put_keys`] has in progress. It is below the snapshot count, so that
/// snapshots are taken meanwhile.
const CONCURRENT_PUTS: usize = 25;

/// A running node.
pub(crate) struct Up {
    pub(crate) running: Box<Running>,
    pub(crate) node: Node,
}

pub(crate) fn start(settings: impl Into<Settings>) -> BoxFuture<'static, Up> {
    start_in(Env::real(), settings)
}

pub(crate) fn start_in(env: Env, settings: impl Into<Settings>) -> BoxFuture<'static, Up> {
    let settings = settings.into();
    Box::pin(async move {
        let mut running = Box::new(internals::open(settings).await.unwrap());
        let node = running.start(env).await.unwrap();
        Up { running, node }
    })
}

/// Runs a node that must end with an error, and returns that.
pub(crate) async fn refusal(settings: impl Into<Settings>) -> String {
    let run = internals::run(settings.into(), Env::real(), std::future::pending());
    with_causes(&Box::pin(run).await.unwrap_err())
}

impl Up {
    pub(crate) async fn stop(self) {
        self.running.stop(&self.node).await;
    }

    /// Writes a key in exactly one revision, even if the leader changes meanwhile.
    ///
    /// A proposal with an unknown outcome can still be applied after a read has missed it. Each
    /// attempt therefore requires that the key is unchanged, so at most one of them takes effect.
    /// Nobody else may write the key at the same time.
    pub(crate) async fn put(&self, key: &str, value: &(impl AsRef<[u8]> + ?Sized)) {
        let give_up = Instant::now() + DEADLINE;
        let value = value.as_ref();
        let mod_revision = self.read(key).await.map_or(0, |kv| kv.mod_revision);
        let put = put_if_unchanged(key, value, mod_revision);
        loop {
            match self.node.propose(put.clone(), give_up).await {
                Ok(outcome) => {
                    if let Response::Txn {
                        succeeded: true, ..
                    } = outcome.result.unwrap()
                    {
                        return;
                    }
                }
                Err(error) => assert!(
                    error.is_unknown() || error == ProposeError::NoLeader,
                    "{key}: {error}"
                ),
            }
            if let Some(written) = self
                .read(key)
                .await
                .filter(|kv| kv.mod_revision != mod_revision)
            {
                assert!(written.value == value, "{key} has another writer");
                return;
            }
            assert!(Instant::now() < give_up, "timed out writing {key}");
            tokio::time::sleep(POLL).await;
        }
    }

    /// Writes the keys `k0`, `k1`, … with one log entry each, in no particular order.
    pub(crate) async fn put_keys(&self, count: usize, value: &str) {
        let keys: Vec<String> = (0..count).map(|i| format!("k{i}")).collect();
        for keys in keys.chunks(CONCURRENT_PUTS) {
            join_all(keys.iter().map(|key| self.put(key, value))).await;
        }
    }

    /// Executes a command once there is a leader. Unlike [`Up::put`], it panics if the outcome is
    /// unknown.
    pub(crate) async fn ask(&self, command: Command) -> Response {
        let give_up = Instant::now() + DEADLINE;
        loop {
            match self.node.propose(command.clone(), give_up).await {
                // The command was not executed, so it can be proposed again.
                Err(ProposeError::NoLeader) if Instant::now() < give_up => {
                    tokio::time::sleep(POLL).await
                }
                outcome => return outcome.unwrap().result.unwrap(),
            }
        }
    }

    pub(crate) async fn get(&self, key: &str) -> Option<Bytes> {
        self.read(key).await.map(|kv| kv.value)
    }

    /// A linearizable read, which waits for a leader.
    async fn read(&self, key: &str) -> Option<KeyValue> {
        let give_up = Instant::now() + DEADLINE;
        while let Err(error) = self.node.read_barrier(give_up).await {
            assert!(
                error == ReadBarrierError::NoLeader && Instant::now() < give_up,
                "{error}"
            );
            tokio::time::sleep(POLL).await;
        }
        let range = Range {
            key: Bytes::copy_from_slice(key.as_bytes()),
            ..Range::default()
        };
        let read = self.node.store().range(&range).unwrap();
        read.result.kvs.into_iter().next()
    }

    pub(crate) fn leads(&self) -> bool {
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

pub(crate) async fn static_cluster(machines: &[Machine]) -> Vec<Up> {
    let list = static_list(machines);
    let started = machines
        .iter()
        .enumerate()
        .map(|(i, m)| start(m.config(&format!("n{i}"), list.clone())));
    join_all(started).await
}

fn hashes(nodes: &[Up]) -> Vec<(i64, u32)> {
    nodes
        .iter()
        .map(|up| {
            let store = up.node.store();
            (store.revision(), store.hash_kv(0).unwrap().hash)
        })
        .collect()
}

pub(crate) async fn until_equal(nodes: &[Up]) {
    until("equal hashes on all nodes", || {
        let hashes = hashes(nodes);
        hashes.iter().all(|hash| *hash == hashes[0])
    })
    .await;
}

/// Stops nodes without waiting for a timeout.
///
/// A leader that stops waits up to an election timeout for a follower to take over. If nodes
/// stopped one after another, the last one would always wait that long. So the followers begin to
/// stop, which they do without a leader transfer, and are not polled again until the leader has
/// transferred its leadership to one of them.
pub(crate) async fn stop_all(nodes: Vec<Up>) {
    let (leaders, followers): (Vec<Up>, Vec<Up>) = nodes.into_iter().partition(Up::leads);
    let mut stopping: Vec<_> = followers
        .into_iter()
        .map(|up| Box::pin(maybe_done(up.stop())))
        .collect();
    for follower in &mut stopping {
        let _ = futures::poll!(follower);
    }
    join_all(leaders.into_iter().map(Up::stop)).await;
    join_all(stopping).await;
}

/// Waits until one of the nodes leads, and returns its index.
pub(crate) async fn until_leader(nodes: &[Up]) -> usize {
    let mut leader = None;
    until("a leader", || {
        leader = leader_of(nodes, None);
        leader.is_some()
    })
    .await;
    leader.unwrap()
}

/// The node that leads, ignoring one of them.
pub(crate) fn leader_of(nodes: &[Up], except: Option<usize>) -> Option<usize> {
    nodes
        .iter()
        .enumerate()
        .position(|(i, up)| Some(i) != except && up.leads())
}
