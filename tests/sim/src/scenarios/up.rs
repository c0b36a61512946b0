//! The running nodes of a scenario: how they start and end, and what most scripts ask of them.

use std::sync::Arc;

use bytes::Bytes;
use kv_core::{Command, Put, Range};
use kv_node::{
    Change, ChangeError, Changed, Node, ProposeError, ReadBarrierError, RunError, Running,
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{POLL, deadline, until};
use crate::{
    host::{Opened, disks::bring_into_engine},
    net::{Host, Net, Process},
};

/// A running node. If it fails, it keeps running until the script stops it.
pub(super) struct Up {
    pub node: Node,
    pub running: Box<Running>,
    process: Process,
    net: Arc<Net>,
    /// Ends the tasks that write the log and the store.
    killed: CancellationToken,
}

impl Up {
    pub(super) async fn start(opened: Opened, net: Arc<Net>) -> Result<Up, RunError> {
        let mut running = Box::new(opened.running);
        let node = match running.start(opened.env).await {
            Ok(node) => node,
            Err(error) => {
                net.detach(opened.process, true);
                opened.killed.cancel();
                Box::pin(running.abandon(None)).await;
                return Err(error);
            }
        };
        let store = node.store().clone();
        let disk = opened.disk;
        let writing = async move { bring_into_engine(store, &disk).await };
        tokio::spawn(opened.killed.clone().run_until_cancelled_owned(writing));
        Ok(Up {
            node,
            running,
            process: opened.process,
            net,
            killed: opened.killed,
        })
    }

    /// Shuts the node down as an operator does.
    pub(super) async fn stop(self) {
        Box::pin(self.running.stop(&self.node)).await;
        self.net.detach(self.process, true);
        self.killed.cancel();
    }

    /// Ends the node as if its process were killed.
    pub(super) async fn kill(self) {
        self.net.detach(self.process, true);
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

    pub(super) fn leads(&self) -> bool {
        self.node.status().leader == Some(self.id())
    }

    pub(super) async fn put(&self, key: &str, value: &str) {
        self.ask(Command::Put(Put {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..Put::default()
        }))
        .await;
    }

    /// Waits for a leader and executes a command, which must succeed.
    pub(super) async fn ask(&self, command: Command) {
        let deadline = deadline();
        loop {
            match self.node.propose(command.clone(), deadline).await {
                Err(ProposeError::NoLeader) if Instant::now() < deadline => sleep(POLL).await,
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
            sleep(POLL).await;
        }
        let range = Range {
            key: key.to_owned().into(),
            ..Range::default()
        };
        let read = self.node.store().range(&range).unwrap();
        read.result.kvs.into_iter().next().map(|kv| kv.value)
    }

    pub(super) async fn change(&self, change: Change) -> Result<Changed, ChangeError> {
        self.node.change_members(change, deadline()).await
    }

    /// Adds the member that will run on a machine.
    pub(super) async fn add(&self, host: Host, is_learner: bool) -> Result<Changed, ChangeError> {
        self.change(Change::Add {
            peer_urls: vec![Net::peer_url(host)],
            is_learner,
        })
        .await
    }

    /// Transfers the leadership to another node, if this one leads.
    pub(super) async fn transfer_leadership(&self, to: &Up) {
        if self.leads() {
            assert!(self.node.transfer_leader(to.id(), deadline()).await);
            until("the leadership is transferred", || to.leads()).await;
        }
    }
}

/// The position of the node that leads, ignoring one position.
pub(super) fn leader_of(nodes: &[Up], except: Option<usize>) -> Option<usize> {
    (0..nodes.len()).find(|&at| Some(at) != except && nodes[at].leads())
}

/// Waits until a node leads, and returns its position.
pub(super) async fn until_leader(nodes: &[Up]) -> usize {
    until("a leader", || leader_of(nodes, None).is_some()).await;
    leader_of(nodes, None).unwrap()
}

/// Waits until all nodes have the same revision and the same hash of their keys.
pub(super) async fn until_equal(nodes: &[Up]) {
    let state = |up: &Up| {
        let store = up.node.store();
        (store.revision(), store.hash_kv(0).unwrap().hash)
    };
    until("equal hashes on all nodes", || {
        let first = state(&nodes[0]);
        nodes[1..].iter().all(|up| state(up) == first)
    })
    .await;
}

pub(super) async fn stop_all(nodes: Vec<Up>) {
    for up in nodes {
        up.stop().await;
    }
}
