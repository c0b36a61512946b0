//! A cluster of real processes, with methods to stop its nodes and to wait for their state.
//! [`Launcher`](super::Launcher) creates one.

use std::path::{Path, PathBuf};

use kv_client::{Client, Config, prefix_end};
use kv_proto::etcdserverpb::RangeRequest;

use super::{Process, eventually};

/// The hash of a node's data at a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateHash {
    /// The revision.
    pub revision: i64,
    /// etcd's hash of all keys at that revision.
    pub hash: u32,
}

/// The name, URLs and directory of a node, which stay the same across restarts.
pub struct Member {
    /// The value of `--name`.
    pub name: String,
    /// The URL for clients.
    pub client_url: String,
    /// The URL for other members.
    pub peer_url: String,
    /// The data directory.
    pub data_dir: PathBuf,
}

impl Member {
    /// The client URL as `HOST:PORT`.
    pub fn address(&self) -> &str {
        self.client_url.split_once("://").unwrap().1
    }
}

/// Nodes that may or may not be running. Dropping it ends them.
pub struct Cluster {
    /// The process of each node.
    pub nodes: Vec<Process>,
    /// In the same order as `nodes`.
    pub members: Vec<Member>,
    /// The path at which a node reports that it is ready.
    pub(crate) readiness_path: &'static str,
    pub(crate) dir: PathBuf,
    // The last field, because fields are dropped in order, and the processes must end before their
    // data are deleted.
    pub(crate) _temp_dir: Option<tempfile::TempDir>,
}

impl Cluster {
    /// The directory with the data and the output of all nodes.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The client URLs of all nodes, in the order of their ports.
    pub fn urls(&self) -> Vec<String> {
        self.members
            .iter()
            .map(|member| member.client_url.clone())
            .collect()
    }

    /// The client URLs as a value for `--endpoints` or `--standby-of`.
    pub fn endpoints(&self) -> String {
        self.urls().join(",")
    }

    /// The client addresses without schemes, as a value for the balancer's `--seed`.
    pub fn addresses(&self) -> String {
        self.members
            .iter()
            .map(Member::address)
            .collect::<Vec<_>>()
            .join(",")
    }

    /// A new client of all nodes.
    pub fn client(&self) -> Client {
        self.client_of(0..self.members.len())
    }

    /// A new client of some nodes.
    pub fn client_of(&self, nodes: impl IntoIterator<Item = usize>) -> Client {
        let urls = nodes
            .into_iter()
            .map(|index| &self.members[index].client_url);
        Client::new(Config::new(urls)).unwrap()
    }

    /// The indexes of the nodes that the test has started, and not stopped since.
    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|index| self.nodes[*index].is_started())
            .collect()
    }

    /// Starts all nodes, without waiting for them.
    pub fn start_all(&mut self) {
        self.nodes.iter_mut().for_each(Process::start_or_restart);
    }

    /// Sends SIGKILL to all nodes, which must be running.
    pub fn kill_all(&mut self) {
        self.nodes.iter_mut().for_each(Process::kill);
    }

    /// Deletes the data of a node that is not running.
    pub fn wipe(&self, index: usize) {
        assert!(!self.nodes[index].is_started());
        std::fs::remove_dir_all(&self.members[index].data_dir).unwrap();
    }

    /// Panics if a node has ended although the test did not stop it.
    pub fn assert_no_unexpected_exit(&mut self) {
        for node in &mut self.nodes {
            node.assert_no_unexpected_exit();
        }
    }

    /// Waits until all running nodes are ready. Panics if one has ended unexpectedly.
    pub async fn ready(&mut self) {
        for index in self.running() {
            let probe = format!("{}{}", self.members[index].client_url, self.readiness_path);
            self.nodes[index].wait_until_url_succeeds(&probe).await;
        }
    }

    /// Waits until a node reports itself as leader, and returns its index. Others may still be
    /// starting.
    pub async fn leader(&self) -> usize {
        let client = self.client();
        eventually("a leader", || async {
            for index in self.running() {
                let ids = self.member_and_leader_ids(&client, index).await;
                if ids.is_ok_and(|(member_id, leader)| member_id == leader) {
                    return Ok(index);
                }
            }
            Err("no node is the leader".to_owned())
        })
        .await
    }

    /// Waits until all running nodes name the same one of them as leader, and returns its index.
    pub async fn agreed_leader(&self) -> usize {
        let client = self.client();
        let running = self.running();
        eventually("a leader that all nodes agree on", || async {
            let mut ids = Vec::new();
            for index in &running {
                ids.push(self.member_and_leader_ids(&client, *index).await?);
            }

            let leader = ids
                .iter()
                .position(|(member_id, _)| ids.iter().all(|(_, leader)| leader == member_id));
            let leader = leader.ok_or(format!("nodes and their leaders: {ids:x?}"))?;
            Ok(running[leader])
        })
        .await
    }

    async fn member_and_leader_ids(
        &self,
        client: &Client,
        index: usize,
    ) -> Result<(u64, u64), String> {
        let status = client.status(&self.members[index].client_url).await;
        let status = status.map_err(|error| error.to_string())?;
        Ok((status.header.ok_or("no header")?.member_id, status.leader))
    }

    /// The hashes of all running nodes, once they have reached the same revision.
    pub async fn hashes(&self) -> Vec<StateHash> {
        let client = self.client();
        eventually("all nodes at one revision", || async {
            let mut hashes = Vec::new();
            for index in self.running() {
                let member = &self.members[index];
                let latest_revision = 0;
                let response = client.hash_kv(&member.client_url, latest_revision).await;
                let response = response.map_err(|error| format!("{}: {error}", member.name))?;
                hashes.push(StateHash {
                    revision: response.hash_revision,
                    hash: response.hash,
                });
            }

            if hashes
                .iter()
                .any(|hash| hash.revision != hashes[0].revision)
            {
                return Err(format!("{hashes:?}"));
            }
            Ok(hashes)
        })
        .await
    }

    /// The keys with a prefix in the local store of a node.
    pub async fn keys_on(&self, index: usize, prefix: &str) -> Vec<String> {
        let request = RangeRequest {
            key: prefix.to_owned().into(),
            range_end: prefix_end(prefix.as_bytes()),
            serializable: true,
            keys_only: true,
            ..Default::default()
        };

        let kvs = self.client_of([index]).range(request).await.unwrap().kvs;
        kvs.iter()
            .map(|kv| String::from_utf8_lossy(&kv.key).into_owned())
            .collect()
    }
}
