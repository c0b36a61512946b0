//! When a leader is considered dead, on real processes with the default timeouts. One that dies is replaced without
//! waiting for the election timeout; one that is only silent has that time to respond.

use std::time::Duration;

use kv_client::{Client, Config};
use kv_process::child::NodeFlags;
use kv_proto::etcdserverpb::PutRequest;
use rustix::process::Signal;
use tokio::process::Command;

use crate::harness::{Process, eventually, free_ports};

/// Timeout for a leader to be elected.
const LED_WITHIN: Duration = Duration::from_secs(30);
/// What a node logs when it considers the leader dead before the election timeout.
const DEAD: &str = "lost the connection to the leader";

struct Cluster {
    nodes: Vec<Process>,
    endpoints: Vec<String>,
    _dir: tempfile::TempDir,
}

impl Cluster {
    async fn start() -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let first = free_ports(6);
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let members: Vec<_> = (0..3).map(|i| (format!("n{i}"), url(first + 3 + i))).collect();
        let node = |i: u16| {
            let (name, peer_url) = &members[usize::from(i)];
            let flags = NodeFlags {
                name,
                data_dir: &dir.path().join(name),
                client_url: &url(first + i),
                peer_url,
                members: &members,
                is_added: false,
            };
            let args = [vec!["node".to_owned()], flags.arguments()].concat();
            Process::start(name, dir.path(), args)
        };
        let cluster = Cluster {
            nodes: (0..3).map(node).collect(),
            endpoints: (0..3).map(|i| url(first + i)).collect(),
            _dir: dir,
        };
        cluster.leader().await;
        cluster
    }

    fn client(&self, nodes: &[usize]) -> Client {
        let endpoints = nodes.iter().map(|i| self.endpoints[*i].clone());
        Client::new(Config::new(endpoints.collect::<Vec<_>>())).unwrap()
    }

    /// Waits until all nodes name the same leader.
    async fn leader(&self) -> usize {
        eventually("a leader that all nodes agree on", LED_WITHIN, async || {
            let client = self.client(&[0, 1, 2]);
            let (mut own, mut named) = (Vec::new(), Vec::new());
            for endpoint in &self.endpoints {
                let status = client.status(endpoint).await.map_err(|error| error.to_string())?;
                own.push(status.header.ok_or("no header")?.member_id);
                named.push(status.leader);
            }
            let leader = own.iter().position(|id| *id == named[0]);
            let all_agree = named.iter().all(|id| *id == named[0]);
            leader
                .filter(|_| all_agree)
                .ok_or(format!("{own:x?} name {named:x?}"))
        })
        .await
    }

    /// How often nodes have considered the leader of this term dead.
    fn declared_dead(&self, term: u64) -> usize {
        let term = format!("term={term}");
        let is_of_term = |line: &&str| line.contains(DEAD) && line.split(' ').any(|word| word == term);
        let logs = self.nodes.iter().map(Process::log);
        logs.map(|log| log.lines().filter(is_of_term).count()).sum()
    }

    /// Calls `strike` for the leader, and waits until another one accepts writes. Returns the index of the old leader, and
    /// whether a node has considered it dead.
    async fn replace(&mut self, strike: impl FnOnce(&mut Process)) -> (usize, bool) {
        let leader = self.leader().await;
        let others: Vec<usize> = (0..3).filter(|i| *i != leader).collect();
        let client = self.client(&others);
        let status = client.status(&self.endpoints[leader]).await.unwrap();
        let before = self.declared_dead(status.raft_term);
        strike(&mut self.nodes[leader]);
        eventually("a write", LED_WITHIN, async || {
            let put = PutRequest {
                key: "k".into(),
                ..Default::default()
            };
            client.put(put).await.map_err(|error| error.to_string())
        })
        .await;
        (leader, self.declared_dead(status.raft_term) > before)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_dies_is_not_given_as_much_time_as_one_that_is_silent() {
    let mut cluster = Cluster::start().await;
    let (killed, is_dead) = cluster.replace(Process::kill).await;
    assert!(is_dead, "the others waited for the election timeout");
    cluster.nodes[killed].start_again();
    let (_, is_dead) = cluster.replace(|leader| leader.signal(Signal::STOP)).await;
    assert!(!is_dead, "the others did not wait for the election timeout");
}

/// etcd's call only works at the leader.
#[tokio::test(flavor = "multi_thread")]
async fn every_node_can_move_the_leader() {
    let cluster = Cluster::start().await;
    let next = (cluster.leader().await + 1) % 3;
    let endpoint = &cluster.endpoints[next];
    let status = cluster.client(&[next]).status(endpoint).await.unwrap();
    let id = format!("{:x}", status.header.unwrap().member_id);
    // The leader may not know yet that the node has caught up.
    eventually("another leader", LED_WITHIN, async || {
        let mut moving = Command::new(env!("CARGO_BIN_EXE_quorate"));
        moving.args(["move-leader", &id, "--endpoints", endpoint]);
        let moved = moving.output().await.map_err(|error| error.to_string())?;
        let said = String::from_utf8_lossy(&moved.stderr).into_owned();
        moved.status.success().then_some(()).ok_or(said)
    })
    .await;
    assert_eq!(cluster.leader().await, next);
}
