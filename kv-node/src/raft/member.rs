//! The data of a member in the cluster's membership.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A member, as stored in the cluster's membership.
///
/// A new field needs `#[serde(default)]`, and `skip_serializing_if` for its most common value: see "Formats and
/// compatibility" in ARCHITECTURE.md.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The human-readable name; the host name unless `--name` says otherwise.
    pub name: String,
    /// Its URLs for other nodes, as `http://host:port` or `https://host:port`.
    pub peer_urls: Vec<String>,
    /// Its URLs for clients; empty until the node has announced itself once.
    pub client_urls: Vec<String>,
    /// How it joined, and whether it may become a voter.
    #[serde(default, rename = "standing")]
    pub role: MemberRole,
    /// The random ID of the data directory with which a node claimed a member that a client had added; 0 for all
    /// other members. A node that lost its data directory cannot claim the member again.
    #[serde(default)]
    pub claim: u64,
    /// Its failure domain, `--zone`; empty if not configured.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// Fields of later releases, preserved unchanged.
    #[serde(flatten)]
    pub later: BTreeMap<String, serde_json::Value>,
}

impl Member {
    /// Whether a node has ever started as this member.
    pub(crate) fn is_started(&self) -> bool {
        !self.name.is_empty()
    }

    /// Whether `peer_urls` contains any of its peer URLs.
    pub(crate) fn shares_url(&self, peer_urls: &[String]) -> bool {
        self.peer_urls.iter().any(|url| peer_urls.contains(url))
    }
}

/// How a member joined, and whether it may become a voter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRole {
    /// It founded the cluster or joined through `--join`, and becomes a voter if there is room.
    #[default]
    Joined,
    /// A client added it as a voter, or promoted it: it has a vote, or gets one as soon as it has caught up.
    Voter,
    /// A client added it as a learner: it stays one until a client promotes it.
    Learner,
}
