//! The running nodes of a scenario: starting and stopping them, and common requests to them.

use std::sync::Arc;

use bytes::Bytes;
use kv_core::{Command, Put, Range};
use kv_node::{
    Change, ChangeError, Changed, Node, ProposeError, ReadBarrierError, RunError, Running,
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{POLL_INTERVAL, deadline, wait_until};
use crate::{
    host::{PreparedProcess, disks::drive_store},
    net::{Host, Net, Process},
};

/// Only the process ends, so its kernel closes the connections instead of letting them time out.
const CLOSES_CONNECTIONS: bool = true;

/// A running node. If it fails, it keeps running until the scenario stops it.
pub(super) struct RunningNode {
    pub node: Node,
    /// Owns the node's background tasks, and stops them.
    pub running: Box<Running>,
    process: Process,
    net: Arc<Net>,
    /// Cancelled when the process ends, to stop the tasks that write the log and the store.
    killed: CancellationToken,
}

impl RunningNode {
    pub(super) async fn start(
        prepared: PreparedProcess,
        net: Arc<Net>,
    ) -> Result<RunningNode, RunError> {
        let mut running = Box::new(prepared.running);
        let node = match running.start(prepared.env).await {
            Ok(node) => node,
            Err(error) => {
                net.detach(prepared.process, CLOSES_CONNECTIONS);
                prepared.killed.cancel();
                // `abandon` stops all tasks without using the network or the disk.
                let started_node = None;
                Box::pin(running.abandon(started_node)).await;
                return Err(error);
            }
        };

        let store = node.store().clone();
        let disk = prepared.disk;
        // A simulation has no threads, so this task does the work of the store's writer thread.
        let store_driver = async move { drive_store(store, &disk).await };
        tokio::spawn(
            prepared
                .killed
                .clone()
                .run_until_cancelled_owned(store_driver),
        );

        Ok(RunningNode {
            node,
            running,
            process: prepared.process,
            net,
            killed: prepared.killed,
        })
    }

    /// Shuts the node down as an operator does.
    pub(super) async fn stop(self) {
        Box::pin(self.running.stop(&self.node)).await;
        self.net.detach(self.process, CLOSES_CONNECTIONS);
        self.killed.cancel();
    }

    /// Ends the node as if its process were killed.
    pub(super) async fn kill(self) {
        self.net.detach(self.process, CLOSES_CONNECTIONS);
        self.killed.cancel();
        Box::pin(self.running.abandon(Some(self.node))).await;
    }

    /// The number of the node's machine.
    pub(super) fn host(&self) -> Host {
        self.process.host
    }

    pub(super) fn id(&self) -> u64 {
        self.node.identity().member_id
    }

    pub(super) fn is_leader(&self) -> bool {
        self.node.status().leader == Some(self.id())
    }

    pub(super) async fn put(&self, key: &str, value: &str) {
        self.execute(Command::Put(Put {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..Put::default()
        }))
        .await;
    }

    /// Waits for a leader and executes a command, which must succeed.
    pub(super) async fn execute(&self, command: Command) {
        let deadline = deadline();
        loop {
            match self.node.propose(command.clone(), deadline).await {
                Err(ProposeError::NoLeader) if Instant::now() < deadline => {
                    sleep(POLL_INTERVAL).await
                }
                outcome => {
                    outcome.unwrap().result.unwrap();
                    return;
                }
            }
        }
    }

    /// Waits for a leader and reads a key linearizably.
    pub(super) async fn get(&self, key: &str) -> Option<Bytes> {
        let deadline = deadline();
        while let Err(error) = self.node.read_barrier(deadline).await {
            assert!(
                error == ReadBarrierError::NoLeader && Instant::now() < deadline,
                "{error}"
            );
            sleep(POLL_INTERVAL).await;
        }

        let range = Range {
            key: key.to_owned().into(),
            ..Range::default()
        };
        let read = self.node.store().range(&range).unwrap();
        read.result.kvs.into_iter().next().map(|kv| kv.value)
    }

    pub(super) async fn change_members(&self, change: Change) -> Result<Changed, ChangeError> {
        self.node.change_members(change, deadline()).await
    }

    /// Adds the member that will run on a machine.
    pub(super) async fn add_member(
        &self,
        host: Host,
        is_learner: bool,
    ) -> Result<Changed, ChangeError> {
        self.change_members(Change::Add {
            peer_urls: vec![Net::peer_url(host)],
            is_learner,
        })
        .await
    }

    /// Transfers the leadership to another node, if this one leads.
    pub(super) async fn transfer_leadership(&self, to: &RunningNode) {
        if self.is_leader() {
            assert!(self.node.transfer_leader(to.id(), deadline()).await);
            wait_until("the leadership is transferred", || to.is_leader()).await;
        }
    }
}

/// The index of the leader in `nodes`. The node at the index `except` is not considered.
pub(super) fn find_leader(nodes: &[RunningNode], except: Option<usize>) -> Option<usize> {
    (0..nodes.len()).find(|&index| Some(index) != except && nodes[index].is_leader())
}

/// Waits until a node leads, and returns its index.
pub(super) async fn wait_for_leader(nodes: &[RunningNode]) -> usize {
    wait_until("a leader", || find_leader(nodes, None).is_some()).await;
    find_leader(nodes, None).unwrap()
}

/// Waits until all nodes have the same revision and the same hash of their keys.
pub(super) async fn wait_until_converged(nodes: &[RunningNode]) {
    let revision_and_hash = |running_node: &RunningNode| {
        let store = running_node.node.store();
        let latest_revision = 0;
        (
            store.revision(),
            store.hash_kv(latest_revision).unwrap().hash,
        )
    };
    wait_until("equal hashes on all nodes", || {
        let first = revision_and_hash(&nodes[0]);
        nodes[1..]
            .iter()
            .all(|node| revision_and_hash(node) == first)
    })
    .await;
}

pub(super) async fn stop_all(nodes: Vec<RunningNode>) {
    for node in nodes {
        node.stop().await;
    }
}
