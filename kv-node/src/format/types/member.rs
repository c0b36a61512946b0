//! The data of a member in the cluster's membership.
//!
//! A member has up to three sets of peer URLs: those that clients see, those that its node
//! advertises, and those at which it ran before a `member update`. The last two are empty unless a
//! client has updated the member. The advertised URLs show whether the node's flag has changed
//! since the update. Other nodes keep calling the former URLs until the node has been found at the
//! new ones (`cluster::membership::moves`).
//!
//! A member is written in version 2 (JSON) only if it uses a field that version 1 lacks. Releases
//! since 0.1.1 read that version, and preserve the fields that they do not know.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// Maximum number of former peer URLs of a member.
const FORMER_URLS_MAX: usize = 8;

/// A member, as stored in the cluster's membership.
///
/// A new field needs `#[serde(default)]`, and `skip_serializing_if` for its most common value: see
/// "Formats and compatibility" in ARCHITECTURE.md.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The human-readable name; the host name unless `--name` says otherwise.
    pub name: String,
    /// The URLs for other nodes, as `http://host:port` or `https://host:port`.
    pub peer_urls: Vec<String>,
    /// The URLs for clients; empty until the node has announced itself once.
    pub client_urls: Vec<String>,
    /// How it joined, and whether it may become a voter.
    #[serde(default, rename = "standing")]
    pub role: MemberRole,
    /// The random ID of the data directory with which a node claimed a member that a client had
    /// added; 0 for all other members. A node that lost its data directory cannot claim the member
    /// again.
    #[serde(default)]
    pub claim: u64,
    /// The member's failure domain, `--zone`; empty if not configured.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The peer URLs that its node advertises, if a client has replaced them (`member update`). The
    /// update stays as long as the node advertises these.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub advertised_peer_urls: Vec<String>,
    /// Where its node ran when a client replaced its peer URLs, until the node has been found at
    /// the new ones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_peer_urls: Vec<String>,
    /// Whether a leader has found that its history has forked from the cluster's.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_forked: bool,
    /// The version of the protocol that its node has announced, see `cluster::versions`. Releases
    /// before 0.1.6 announce none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<u32>,
    /// The `--initial-cluster-token` of its node, see `cluster::membership::admission`. Releases
    /// before 0.2.0 announce none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_token: Option<String>,
    /// Whether its node has `--join` or `--discovery-srv`. Releases before 0.2.0 do not say.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub uses_discovery: bool,
    /// Fields of later releases, preserved unchanged.
    #[serde(flatten)]
    pub later: BTreeMap<String, serde_json::Value>,
}

impl Member {
    /// Whether a node has ever started as this member.
    pub(crate) fn is_started(&self) -> bool {
        !self.name.is_empty()
    }

    /// Whether its node has ever described itself. A founder has a name even before that.
    pub(crate) fn has_announced_itself(&self) -> bool {
        !self.client_urls.is_empty()
    }

    /// Whether `peer_urls` contains any of its peer URLs.
    pub(crate) fn shares_url(&self, peer_urls: &[String]) -> bool {
        self.peer_urls.iter().any(|url| peer_urls.contains(url))
    }

    /// Whether it has new peer URLs, at which its node has not been found yet.
    pub(crate) fn is_moving(&self) -> bool {
        !self.former_peer_urls.is_empty()
    }

    /// The peer URLs at which its node is expected.
    pub(crate) fn addresses(&self) -> &[String] {
        if self.is_moving() {
            &self.former_peer_urls
        } else {
            &self.peer_urls
        }
    }

    /// The peer URL to which calls go.
    pub(crate) fn address(&self) -> Option<&String> {
        self.addresses().first()
    }

    /// The peer URLs that its node advertises.
    pub(crate) fn advertised_urls(&self) -> &[String] {
        if self.advertised_peer_urls.is_empty() {
            &self.peer_urls
        } else {
            &self.advertised_peer_urls
        }
    }

    /// This member, after a client has changed its peer URLs.
    pub(crate) fn with_updated_peer_urls(self, peer_urls: Vec<String>) -> Member {
        // No node has run at the old URLs, so they need not be remembered.
        if !self.is_started() {
            return Member { peer_urls, ..self };
        }

        let mut former = self.former_peer_urls.clone();
        let replaced_urls = self
            .peer_urls
            .iter()
            .filter(|url| !self.former_peer_urls.contains(url));
        former.extend(replaced_urls.cloned());
        // Evict from the middle of the list: the node most likely still runs at the oldest URL, or
        // else has just moved to one of the newest.
        while former.len() > FORMER_URLS_MAX {
            former.remove(FORMER_URLS_MAX / 2);
        }

        let empty_if_current = |urls: &[String]| {
            if urls == peer_urls {
                Vec::new()
            } else {
                urls.to_vec()
            }
        };
        Member {
            advertised_peer_urls: empty_if_current(self.advertised_urls()),
            former_peer_urls: empty_if_current(&former),
            peer_urls,
            ..self
        }
    }

    /// This member, after its node has described itself as `announcement`. Its peer URLs only
    /// change if the node advertises others than before, so that a flag which is older than an
    /// update does not undo it.
    pub(crate) fn with_announcement(&self, announcement: Member) -> Member {
        let has_same_urls = BTreeSet::from_iter(announcement.advertised_urls())
            == BTreeSet::from_iter(self.advertised_urls());
        let was_updated_by_client = self.is_moving() || !self.advertised_peer_urls.is_empty();
        let url_source = if was_updated_by_client && has_same_urls {
            self.clone()
        } else {
            Member {
                peer_urls: announcement.advertised_urls().to_vec(),
                ..Member::default()
            }
        };

        Member {
            peer_urls: url_source.peer_urls,
            advertised_peer_urls: url_source.advertised_peer_urls,
            former_peer_urls: url_source.former_peer_urls,
            ..announcement
        }
    }
}

/// How a member joined, and whether it may become a voter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRole {
    /// The member founded the cluster or joined through `--join`, and becomes a voter if the
    /// cluster needs another one.
    #[default]
    Joined,
    /// A client added it as a voter, or promoted it: it has a vote, or gets one as soon as it has
    /// caught up.
    Voter,
    /// A client added it as a learner: it stays one until a client promotes it.
    Learner,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One URL for each letter of `hosts`.
    fn urls(hosts: &str) -> Vec<String> {
        hosts
            .chars()
            .map(|host| format!("http://{host}:2380"))
            .collect()
    }

    fn member_at(hosts: &str) -> Member {
        Member {
            name: "n1".to_owned(),
            peer_urls: urls(hosts),
            ..Member::default()
        }
    }

    #[test]
    fn an_update_stays_until_the_node_advertises_something_new() {
        let updated = member_at("ab").with_updated_peer_urls(urls("c"));
        assert_eq!(
            (&updated.peer_urls, updated.addresses()),
            (&urls("c"), &urls("ab")[..])
        );
        assert_eq!(updated.with_announcement(member_at("ab")), updated);
        assert_eq!(updated.with_announcement(member_at("ba")), updated);
        assert_eq!(updated.with_announcement(member_at("c")), member_at("c"));
        assert_eq!(updated.with_announcement(member_at("d")), member_at("d"));

        // An announcement from before the second update does not undo it.
        let updated_twice = updated.clone().with_updated_peer_urls(urls("d"));
        assert_eq!(updated_twice.with_announcement(updated), updated_twice);
    }

    #[test]
    fn many_updates_keep_the_first_address_and_the_latest_ones() {
        let updates = ('b'..='z').map(|host| urls(&host.to_string()));
        let member = updates.fold(member_at("a"), Member::with_updated_peer_urls);
        assert_eq!(member.former_peer_urls, urls("abcdvwxy"));
        assert_eq!(member.advertised_urls(), urls("a"));
    }

    #[test]
    fn update_records_no_former_urls_if_unchanged_or_unstarted() {
        assert_eq!(
            member_at("a").with_updated_peer_urls(urls("a")),
            member_at("a")
        );
        let unstarted = |hosts| Member {
            name: String::new(),
            ..member_at(hosts)
        };
        assert_eq!(
            unstarted("a").with_updated_peer_urls(urls("b")),
            unstarted("b")
        );
    }
}
