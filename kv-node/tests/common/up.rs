//! Running nodes: how they start and end, and what most tests ask of them.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use kv_core::{Command, Put, Range, Response};
use kv_node::{
    Env, Node, Running,
    internals::{self, Settings},
};
use kv_process::words::with_causes;
use tokio::{
    runtime::{Builder, Runtime},
    time::Instant,
};

use super::{DEADLINE, Machine, static_list, until};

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

/// A node's runtime. Dropping it ends all tasks of the node immediately.
pub(crate) struct OwnRuntime(Option<Runtime>);

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Starts a node on a runtime of its own. Dropping both ends it as if its process were killed.
pub(crate) async fn killable(start: BoxFuture<'static, Up>) -> (Up, OwnRuntime) {
    let runtime = Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    let up = runtime.spawn(start);
    let runtime = OwnRuntime(Some(runtime));
    (up.await.unwrap(), runtime)
}

impl Up {
    pub(crate) async fn stop(self) {
        self.running.stop(&self.node).await;
    }

    pub(crate) async fn put(&self, key: &str, value: &(impl AsRef<[u8]> + ?Sized)) {
        let put = Put {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Bytes::copy_from_slice(value.as_ref()),
            ..Put::default()
        };
        self.ask(Command::Put(put)).await;
    }

    pub(crate) async fn ask(&self, command: Command) -> Response {
        let give_up = Instant::now() + DEADLINE;
        loop {
            match self.node.propose(command.clone(), give_up).await {
                // It was not executed. On a busy machine, there can be an election at any time.
                Err(kv_node::ProposeError::NoLeader) if Instant::now() < give_up => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                outcome => return outcome.unwrap().result.unwrap(),
            }
        }
    }

    pub(crate) async fn get(&self, key: &str) -> Option<Bytes> {
        let give_up = Instant::now() + DEADLINE;
        while let Err(error) = self.node.read_barrier(give_up).await {
            // As in `ask`.
            assert!(
                error == kv_node::ReadBarrierError::NoLeader && Instant::now() < give_up,
                "{error}"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let range = Range {
            key: Bytes::copy_from_slice(key.as_bytes()),
            ..Range::default()
        };
        let read = self.node.store().range(&range).unwrap();
        read.result.kvs.into_iter().next().map(|kv| kv.value)
    }

    pub(crate) fn leads(&self) -> bool {
        self.node.status().leader == Some(self.node.identity().member_id)
    }
}

pub(crate) async fn static_cluster(machines: &[Machine]) -> Vec<Up> {
    let list = static_list(machines);
    let started = machines
        .iter()
        .enumerate()
        .map(|(i, m)| start(m.config(&format!("n{i}"), list.clone())));
    futures::future::join_all(started).await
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

pub(crate) async fn stop_all(nodes: Vec<Up>) {
    for up in nodes {
        up.stop().await;
    }
}

/// The node that leads, ignoring one of them.
pub(crate) fn leader_of(nodes: &[Up], except: Option<usize>) -> Option<usize> {
    nodes
        .iter()
        .enumerate()
        .position(|(i, up)| Some(i) != except && up.leads())
}
