//! Decides the names, ports, directories and flags of a [`Cluster`].

use std::path::{Path, PathBuf};

use kv_process::child::NodeFlags;
use quorate_oracle::dir as etcd_install_dir;

use super::cluster::{Cluster, Member};
use super::{Process, reserve_ports};

/// Describes a cluster of processes. By default, the nodes `n1`, `n2`, … bootstrap it from a static
/// list, on free ports and in a temporary directory.
///
/// ```ignore
/// let mut cluster = Launcher::new(3).flags(["--snapshot-count=200"]).start().await;
/// let leader = cluster.leader().await;
/// cluster.nodes[leader].kill();
/// ```
#[must_use]
pub struct Launcher {
    size: usize,
    name_prefix: String,
    dir: Option<PathBuf>,
    scheme: &'static str,
    peer_urls: Option<Vec<String>>,
    /// With `None`, the nodes bootstrap from a static list instead of using `--join`.
    bootstrap_expect: Option<usize>,
    is_etcd: bool,
    flags: Vec<String>,
    environment: Vec<(String, String)>,
}

impl Launcher {
    /// Describes a cluster of `size` nodes.
    pub fn new(size: usize) -> Launcher {
        Launcher {
            size,
            name_prefix: "n".to_owned(),
            dir: None,
            scheme: "http",
            peer_urls: None,
            bootstrap_expect: None,
            is_etcd: false,
            flags: Vec::new(),
            environment: Vec::new(),
        }
    }

    /// Names the nodes `PREFIX1`, `PREFIX2`, …, so that several clusters can share a directory.
    pub fn named(mut self, prefix: &str) -> Launcher {
        self.name_prefix = prefix.to_owned();
        self
    }

    /// Keeps the data of each node in `DIR/NAME`, which may exist, and its output in
    /// `DIR/NAME.log`.
    pub fn in_dir(mut self, dir: &Path) -> Launcher {
        self.dir = Some(dir.to_owned());
        self
    }

    /// Uses these peer URLs, one for each node, because existing data contain them.
    pub fn peer_urls(mut self, urls: impl IntoIterator<Item = impl Into<String>>) -> Launcher {
        self.peer_urls = Some(urls.into_iter().map(Into::into).collect());
        self
    }

    /// Uses `https://` in all URLs. The test supplies the certificates, and its own clients.
    pub fn https(mut self) -> Launcher {
        self.scheme = "https";
        self
    }

    /// Lets the nodes find each other with `--join`. The first `initial_size` that start bootstrap
    /// the cluster.
    pub fn joining(mut self, initial_size: usize) -> Launcher {
        self.bootstrap_expect = Some(initial_size);
        self
    }

    /// Runs etcd instead of `quorate node`.
    pub fn etcd(mut self) -> Launcher {
        self.is_etcd = true;
        self
    }

    /// Adds flags for all nodes. [`Process::add_flags`] does so for one.
    pub fn flags(mut self, flags: impl IntoIterator<Item = impl Into<String>>) -> Launcher {
        self.flags.extend(flags.into_iter().map(Into::into));
        self
    }

    /// Adds environment variables for all nodes.
    pub fn environment(
        mut self,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Launcher {
        self.environment.extend(variables);
        self
    }

    /// Starts all nodes, and waits until they are ready.
    pub async fn start(self) -> Cluster {
        let mut cluster = self.prepare();
        cluster.start_all();
        cluster.ready().await;
        cluster
    }

    /// The cluster, with no node running yet.
    pub fn prepare(self) -> Cluster {
        let mut temp_dir = None;
        let dir = match &self.dir {
            Some(dir) => dir.clone(),
            None => temp_dir
                .insert(tempfile::tempdir().unwrap())
                .path()
                .to_owned(),
        };

        let members = self.allocate_members(&dir);
        Cluster {
            nodes: members
                .iter()
                .map(|member| self.prepare_node(member, &members, &dir))
                .collect(),
            members,
            readiness_path: if self.is_etcd { "/health" } else { "/readyz" },
            dir,
            _temp_dir: temp_dir,
        }
    }

    fn allocate_members(&self, dir: &Path) -> Vec<Member> {
        // Each node has a client port, followed by a peer port.
        let first_port = usize::from(reserve_ports(u16::try_from(2 * self.size).unwrap()));
        let url = |offset: usize| format!("{}://127.0.0.1:{}", self.scheme, first_port + offset);

        (0..self.size)
            .map(|index| {
                let name = format!("{}{}", self.name_prefix, index + 1);
                Member {
                    data_dir: dir.join(&name),
                    name,
                    client_url: url(2 * index),
                    peer_url: match &self.peer_urls {
                        Some(urls) => urls[index].clone(),
                        None => url(2 * index + 1),
                    },
                }
            })
            .collect()
    }

    fn prepare_node(&self, member: &Member, members: &[Member], dir: &Path) -> Process {
        let mut node = Process::prepared(&member.name, dir, Vec::new());
        if self.is_etcd {
            node.program().binary = etcd_install_dir().join("etcd");
        } else {
            node.add_flags(["node"]);
        }

        node.add_flags(match self.bootstrap_expect {
            Some(initial_size) => join_flags(member, members, initial_size),
            None => static_bootstrap_flags(member, members),
        });
        node.add_flags(&self.flags);
        node.program().environment = self.environment.clone();
        node
    }
}

fn static_bootstrap_flags(member: &Member, members: &[Member]) -> Vec<String> {
    let peers: Vec<_> = members
        .iter()
        .map(|peer| (peer.name.clone(), peer.peer_url.clone()))
        .collect();
    let flags = NodeFlags {
        name: &member.name,
        data_dir: &member.data_dir,
        client_url: &member.client_url,
        peer_url: &member.peer_url,
        members: &peers,
        // The node bootstraps the cluster with the others, instead of joining a running one.
        is_added: false,
    };
    flags.arguments()
}

fn join_flags(member: &Member, members: &[Member], initial_size: usize) -> Vec<String> {
    let peers = members
        .iter()
        .map(|peer| peer.peer_url.trim_start_matches("http://"));
    vec![
        format!("--name={}", member.name),
        format!("--data-dir={}", member.data_dir.display()),
        format!("--listen-client-urls={}", member.client_url),
        format!("--listen-peer-urls={}", member.peer_url),
        format!("--join={}", peers.collect::<Vec<_>>().join(",")),
        format!("--bootstrap-expect={initial_size}"),
    ]
}

/// Starts a node with its files in `dir`, for tests that need no cluster, and waits until it is
/// ready.
pub async fn start_single_node(dir: &Path) -> (Process, kv_client::Client) {
    let mut cluster = Launcher::new(1).in_dir(dir).start().await;
    (cluster.nodes.remove(0), cluster.client())
}
