//! How a node with an empty data directory becomes a member of a cluster.
//!
//! There are three ways: the static list of `--initial-cluster`, as in etcd; creating a cluster
//! with the nodes that were discovered ([`agree`]), also through DNS; and joining an existing one.
//! All lead to a [`StartMode`], which is stored on disk before the node acts on it.
//!
//! With a static list, a cluster is created only if a majority of the listed members is up and does
//! not remember an earlier cluster. A node ID is never reused after its data is lost: a member that
//! returns without its data is rejected, or joins as a new member. No node creates an empty cluster
//! while an existing one calls its address ([`listening`]).

pub(crate) mod agree;
pub(crate) mod creation;
pub(crate) mod discover;
pub(crate) mod listening;
pub(crate) mod unstarted;

use std::{collections::BTreeMap, time::Duration};

use kv_process::srv_urls;
use tokio::time::timeout;

use crate::format::types::Member;

/// The default of `--initial-cluster-token`.
pub(crate) const DEFAULT_TOKEN: &str = "etcd-cluster";
/// How long a member waits for SRV records when it looks for its peers. It also knows them from its
/// own data.
const DNS_TIMEOUT: Duration = Duration::from_secs(1);
/// The service under which a domain lists peer URLs.
const SRV_SERVICE: &str = "etcd-server";

/// How Raft starts on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StartMode {
    /// The first entry of the log is this membership, the same on each initial member (founder).
    CreateCluster(BTreeMap<u64, Member>),
    /// Ask the cluster to admit this node.
    Join,
    /// Continue from the log.
    Restart,
}

/// How a node finds its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Bootstrap {
    /// etcd's `--initial-cluster`: every founder by name and peer URLs.
    Static {
        /// Peer URLs by member name.
        members: BTreeMap<String, Vec<String>>,
        /// Distinguishes clusters with the same members.
        token: String,
        /// Whether the cluster already exists, so that this node joins it.
        existing: bool,
    },
    /// `--join` and `--bootstrap-expect`.
    Dynamic {
        /// Host names to ask, as `host` or `host:port`.
        join: Vec<String>,
        /// `--bootstrap-expect`: the number of founders. With `None`, the node only joins an
        /// existing cluster.
        expect: Option<usize>,
    },
    /// etcd's `--discovery-srv`: the SRV records of a domain list the founders.
    Srv {
        /// The domain.
        domain: String,
        /// Distinguishes the clusters of a domain; empty if there is only one.
        suffix: String,
        /// Whether the cluster already exists, so that this node joins it.
        existing: bool,
    },
}

impl Bootstrap {
    /// Whether the node finds the members by itself, instead of having a fixed list.
    pub(crate) fn uses_discovery(&self) -> bool {
        !matches!(self, Bootstrap::Static { .. })
    }

    /// The peer URLs at which members may be found. Leaves out names that do not resolve now.
    pub(crate) async fn discovery_urls(&self) -> Vec<String> {
        match self {
            Bootstrap::Static { members, .. } => members.values().flatten().cloned().collect(),
            Bootstrap::Dynamic { join, .. } => discover::resolve(join).await.urls,
            Bootstrap::Srv { domain, suffix, .. } => {
                match timeout(DNS_TIMEOUT, srv_urls(SRV_SERVICE, domain, suffix)).await {
                    Ok(Ok(urls)) => urls,
                    Ok(Err(_)) | Err(_) => Vec::new(),
                }
            }
        }
    }

    /// The URLs or host names of nodes, as given in the flags.
    pub(crate) fn urls(&self) -> Vec<&str> {
        match self {
            Bootstrap::Static { members, .. } => {
                members.values().flatten().map(String::as_str).collect()
            }
            Bootstrap::Dynamic { join, .. } => join.iter().map(String::as_str).collect(),
            Bootstrap::Srv { .. } => Vec::new(),
        }
    }
}

/// Why a node did not become a member.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Dir(#[from] crate::data_dir::identity::DirError),
    /// `--name` is not in `--initial-cluster`.
    #[error(
        "couldn't find local name {name:?} in the initial cluster configuration: add it to --initial-cluster, or set --name to one of {listed_names}"
    )]
    NameNotInCluster {
        /// The name given.
        name: String,
        /// The names in `--initial-cluster`.
        listed_names: String,
    },
    /// `--initial-cluster` and `--initial-advertise-peer-urls` disagree.
    #[error(
        "--initial-cluster says {listed} for {name:?}, but --initial-advertise-peer-urls says {advertised}: make them the same"
    )]
    UrlMismatch {
        /// This node's name.
        name: String,
        /// URLs in the list.
        listed: String,
        /// URLs advertised.
        advertised: String,
    },
    /// The data directory is another member's.
    #[error(
        "the data directory belongs to member {owner:?}, but --name says {name:?}: use this node's own data directory (--data-dir), or move this one aside"
    )]
    OtherMember {
        /// The name stored.
        owner: String,
        /// The name given.
        name: String,
    },
    /// Another process has the same data.
    #[error(
        "member {name:?} is already running at {url} with a copy of this data directory: a member must not run twice"
    )]
    RunsElsewhere {
        /// The peer URL of the other process.
        url: String,
        /// The member.
        name: String,
    },
    /// This node has been a member before, and its data is lost.
    #[error(
        "member {name:?} ({node_id:x}) has already been bootstrapped, but its data directory is lost, and with it the votes and entries that it acknowledged. Remove the member, add it again (quorate member add), and start it with an empty data directory and --initial-cluster-state existing, so that it gets a new ID. If the other members have no quorum, run `quorate recover` on one that has data"
    )]
    AlreadyBootstrapped {
        /// The member's name.
        name: String,
        /// The member's ID.
        node_id: u64,
    },
    /// This node was a founder, and the cluster has removed it since.
    #[error(
        "member {name:?} ({node_id:x}) was removed from this cluster: to admit it as a new member, add it (quorate member add) and start it with --initial-cluster-state existing, or start it with --join"
    )]
    PreviouslyRemoved {
        /// The member's name.
        name: String,
        /// The member's former ID.
        node_id: u64,
    },
    /// Not all founders have the same backup.
    #[error(
        "this node {}, but the one at {url} {}: restore the same backup on every member of --initial-cluster, or on none",
        describe_backup(ours),
        describe_backup(theirs)
    )]
    BackupMismatch {
        /// The other node.
        url: String,
        /// The hash of this node's backup.
        ours: Option<String>,
        /// The hash of the other node's backup.
        theirs: Option<String>,
    },
    /// A peer supports no protocol version that this release supports.
    #[error(
        "the peer at {url} supports versions {theirs} of the protocol between nodes, but this release supports {ours}: upgrade all nodes one release at a time"
    )]
    IncompatibleProtocol {
        /// The peer.
        url: String,
        /// The versions that the peer supports.
        theirs: crate::cluster::control::ProtocolRange,
        /// The versions that this node supports.
        ours: crate::cluster::control::ProtocolRange,
    },
    /// There are two clusters to join.
    #[error(
        "there are two clusters: {first:x} answers at {url}, {second:x} at {other_url}: list the hosts of only one (--join, --initial-cluster)"
    )]
    TwoClusters {
        /// The ID of the first cluster.
        first: u64,
        /// A peer URL of the first cluster.
        url: String,
        /// The ID of the second cluster.
        second: u64,
        /// A peer URL of the second cluster.
        other_url: String,
    },
    /// The cluster does not admit this node, or rejects its claim to a reserved member ID.
    #[error("the cluster rejects this node: {0}")]
    ClaimRefused(String),
}

/// Describes the backup with which a node starts, for an error message.
fn describe_backup(backup: &Option<String>) -> String {
    match backup {
        Some(hash) => format!("starts with the backup {hash}"),
        None => "starts without a backup".to_owned(),
    }
}

/// A 64-bit ID derived from a hash; never 0, which means "none" in etcd's protocol.
fn hashed_id(parts: &[&str]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        // The length keeps different lists of parts from hashing as the same bytes.
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(part.as_bytes());
    }

    let mut id_bytes = [0; 8];
    id_bytes.copy_from_slice(&hasher.finalize().as_bytes()[..8]);
    u64::from_le_bytes(id_bytes).max(1)
}

/// The IDs of a static cluster. They are the same on each node, because they are derived only from
/// the list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StaticIds {
    /// The cluster.
    pub cluster_id: u64,
    /// The founders.
    pub members: BTreeMap<u64, Member>,
    /// This node.
    pub node_id: u64,
}

/// Derives the IDs of a static cluster for the node called `name`.
///
/// # Errors
/// When the name is not in the list, or the list and the advertised URLs disagree.
pub(crate) fn derive_static_ids(
    members: &BTreeMap<String, Vec<String>>,
    token: &str,
    name: &str,
    advertised_urls: &[String],
) -> Result<StaticIds, BootstrapError> {
    let sorted = |urls: &[String]| {
        let mut urls = urls.to_vec();
        urls.sort();
        urls
    };

    let Some(listed_urls) = members.get(name) else {
        let names: Vec<&str> = members.keys().map(String::as_str).collect();
        return Err(BootstrapError::NameNotInCluster {
            name: name.to_owned(),
            listed_names: names.join(", "),
        });
    };
    if sorted(listed_urls) != sorted(advertised_urls) {
        return Err(BootstrapError::UrlMismatch {
            name: name.to_owned(),
            listed: listed_urls.join(","),
            advertised: advertised_urls.join(","),
        });
    }

    let derive_node_id =
        |name: &str, urls: &[String]| hashed_id(&["node", token, name, &sorted(urls).join(",")]);
    let members_by_id = members.iter().map(|(name, urls)| {
        let member = Member {
            name: name.clone(),
            peer_urls: urls.clone(),
            ..Member::default()
        };
        (derive_node_id(name, urls), member)
    });
    let entries: Vec<String> = members
        .iter()
        .map(|(name, urls)| format!("{name}={}", sorted(urls).join("+")))
        .collect();

    Ok(StaticIds {
        cluster_id: hashed_id(&["cluster", token, &entries.join(",")]),
        members: members_by_id.collect(),
        node_id: derive_node_id(name, listed_urls),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn initial_cluster(entries: &[(&str, &str)]) -> BTreeMap<String, Vec<String>> {
        entries
            .iter()
            .map(|(name, url)| (name.to_string(), vec![url.to_string()]))
            .collect()
    }

    #[test]
    fn every_node_derives_the_same_ids() {
        let members = initial_cluster(&[
            ("n1", "http://a:2380"),
            ("n2", "http://b:2380"),
            ("n3", "http://c:2380"),
        ]);
        let ids_for = |name: &str, url: &str| {
            derive_static_ids(&members, "token", name, &[url.to_string()]).unwrap()
        };
        let first = ids_for("n1", "http://a:2380");
        let second = ids_for("n2", "http://b:2380");

        assert_eq!(
            (first.cluster_id, &first.members),
            (second.cluster_id, &second.members)
        );
        assert_ne!(first.node_id, second.node_id);
        assert_eq!(first.members[&first.node_id].name, "n1");

        let with_other_token =
            derive_static_ids(&members, "other", "n1", &["http://a:2380".to_string()]).unwrap();
        assert_ne!(first.cluster_id, with_other_token.cluster_id);
    }

    #[test]
    fn unlisted_name_and_url_mismatch_are_reported() {
        let members = initial_cluster(&[("n1", "http://a:2380")]);
        let error = derive_static_ids(&members, "t", "x", &[])
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with("couldn't find local name \"x\""),
            "{error}"
        );

        let error = derive_static_ids(&members, "t", "n1", &["http://b:2380".to_string()])
            .unwrap_err()
            .to_string();
        assert!(error.contains("says http://a:2380 for \"n1\""), "{error}");
    }
}
