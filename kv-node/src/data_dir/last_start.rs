//! The name and addresses of a node's last start. If the node restarts without the corresponding
//! flags, these stored values take precedence over defaults. No I/O.

use serde::{Deserialize, Serialize};

/// How a node described itself when it was started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastStart {
    pub name: String,
    /// Whether the name is a default, which `--name` has never replaced.
    pub is_unnamed: bool,
    pub zone: String,
    pub client: AdvertisedUrls,
    pub peer: AdvertisedUrls,
}

/// The URLs that a node advertised, and where they came from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdvertisedUrls {
    pub urls: Vec<String>,
    /// The URLs that it listened on.
    pub listen: Vec<String>,
    /// Whether `urls` were derived from `listen` and the host name, because the operator gave none.
    pub is_derived: bool,
    /// The URLs in `--initial-advertise-peer-urls`, if the member was restored with other ones. The
    /// flag has no effect until its value changes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stale: Vec<String>,
}

/// What a restarted node knows about its cluster, as far as its peer URLs depend on it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ClusterContext {
    /// Members find each other through DNS (`--join`), as containers do, whose host names are their
    /// addresses.
    pub uses_dns_discovery: bool,
    /// There are other members, which know this one by its URLs.
    pub has_peers: bool,
    /// A client has given this member its URLs (`member update`).
    pub has_updated_peer_urls: bool,
}

/// Where a node listens for peers unless it is told otherwise.
pub(crate) const DEFAULT_LISTEN_PEER: &str = "http://localhost:2380";

impl AdvertisedUrls {
    /// Chooses the client URLs after a restart: the stored ones (`self`), or those that follow from
    /// the current flags. Derived URLs are derived again, because only this node can tell clients
    /// where it is. URLs that the operator gave are kept, unless the node has moved to other ports.
    pub(crate) fn resolve_client_urls(self, from_flags: AdvertisedUrls) -> AdvertisedUrls {
        let keeps_stored = from_flags.is_derived
            && !self.is_derived
            && schemes_and_ports(&self.listen) == schemes_and_ports(&from_flags.listen);
        if keeps_stored {
            self.with_listen_urls_from(from_flags)
        } else {
            from_flags
        }
    }

    /// Chooses the peer URLs after a restart: the stored ones (`self`), or those that follow from
    /// the current flags.
    pub(crate) fn resolve_peer_urls(
        self,
        from_flags: AdvertisedUrls,
        context: ClusterContext,
    ) -> AdvertisedUrls {
        let keeps_stored = if !from_flags.is_derived {
            // URLs in the flag take effect, unless they are left over from before a restore.
            from_flags.urls == self.stale
        } else if !self.is_derived
            || context.has_updated_peer_urls
            || from_flags.listen == [DEFAULT_LISTEN_PEER]
        {
            // Derived URLs do not replace those that an operator or a client has given. The default
            // listen URL is no sign that the node has moved either.
            true
        } else if from_flags.listen == self.listen {
            // The listen URLs are the same, so only the host name can have changed. The new name is
            // adopted only with `--join`, where host names are the members' addresses.
            !context.uses_dns_discovery
        } else {
            // The operator has moved the node, unless it only listens on more addresses than
            // before.
            let listens_on_more_addresses = from_flags.listen.iter().all(|url| is_wildcard(url))
                && schemes_and_ports(&self.urls) == schemes_and_ports(&from_flags.listen);
            listens_on_more_addresses && context.has_peers && !context.uses_dns_discovery
        };

        if keeps_stored {
            self.with_listen_urls_from(from_flags)
        } else {
            from_flags
        }
    }

    /// Reconstructs the peer URLs of the last start from `urls`, those in the member list, because
    /// data directories of earlier releases have no `LastStart`. They count as given by the
    /// operator, unless they look derived or cannot lead to this node any more.
    pub(crate) fn infer_from_member_urls(
        urls: Vec<String>,
        from_flags: &AdvertisedUrls,
        context: ClusterContext,
    ) -> AdvertisedUrls {
        let has_other_ports = schemes_and_ports(&urls) != schemes_and_ports(&from_flags.listen)
            && !from_flags.listen.iter().any(|url| is_wildcard(url));
        AdvertisedUrls {
            is_derived: context.uses_dns_discovery || has_other_ports || urls == from_flags.urls,
            listen: urls.clone(),
            urls,
            stale: Vec::new(),
        }
    }

    fn with_listen_urls_from(self, from_flags: AdvertisedUrls) -> AdvertisedUrls {
        AdvertisedUrls {
            listen: from_flags.listen,
            ..self
        }
    }
}

/// The schemes and ports of URLs.
fn schemes_and_ports(urls: &[String]) -> std::collections::BTreeSet<(Option<&str>, Option<&str>)> {
    urls.iter()
        .map(|url| (url.split(':').next(), url.rsplit(':').next()))
        .collect()
}

fn is_wildcard(url: &str) -> bool {
    url.contains("://0.0.0.0:") || url.contains("://[::]:")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `host:port` as a URL that the operator has given, and `listen>advertised` as a URL
    /// that is derived from a listen address.
    fn parse_flags(text: &str) -> AdvertisedUrls {
        let (listen, url) = text.split_once('>').unwrap_or(("0.0.0.0:1", text));
        AdvertisedUrls {
            urls: vec![format!("http://{url}")],
            listen: vec![format!("http://{listen}")],
            is_derived: text.contains('>'),
            stale: Vec::new(),
        }
    }

    #[test]
    fn only_the_operator_changes_a_peer_url() {
        let alone = ClusterContext::default();
        let static_cluster = ClusterContext {
            has_peers: true,
            ..alone
        };
        let dns_cluster = ClusterContext {
            uses_dns_discovery: true,
            ..static_cluster
        };
        let after_member_update = ClusterContext {
            has_updated_peer_urls: true,
            ..dns_cluster
        };

        for (before, from_flags, context, expected) in [
            ("a:1", "b:1", static_cluster, "b:1"),
            ("a:1", "0.0.0.0:1>box:1", alone, "a:1"),
            ("a:1", "0.0.0.0:1>box:1", dns_cluster, "a:1"),
            ("a:1", "10.0.0.1:2>10.0.0.1:2", static_cluster, "a:1"),
            (
                "0.0.0.0:1>old:1",
                "0.0.0.0:1>new:1",
                static_cluster,
                "old:1",
            ),
            ("0.0.0.0:1>old:1", "0.0.0.0:1>new:1", dns_cluster, "new:1"),
            (
                "0.0.0.0:1>old:1",
                "0.0.0.0:2>new:2",
                after_member_update,
                "old:1",
            ),
            ("a:1>a:1", "b:2>b:2", static_cluster, "b:2"),
            ("a:1>a:1", "0.0.0.0:1>box:1", static_cluster, "a:1"),
            ("localhost:1>localhost:1", "0.0.0.0:1>box:1", alone, "box:1"),
            (
                "a:1>a:1",
                "localhost:2380>localhost:2380",
                static_cluster,
                "a:1",
            ),
        ] {
            let after = parse_flags(before).resolve_peer_urls(parse_flags(from_flags), context);
            assert_eq!(
                after.urls,
                parse_flags(expected).urls,
                "{before}, then {from_flags}: {context:?}"
            );
            assert_eq!(
                after
                    .clone()
                    .resolve_peer_urls(parse_flags(from_flags), context),
                after,
                "a second restart"
            );
        }
    }

    #[test]
    fn a_client_url_stays_if_it_was_given() {
        for (before, from_flags, expected) in [
            ("a:1", "b:1", "b:1"),
            ("a:7", "0.0.0.0:1>box:1", "a:7"),
            ("a:1", "0.0.0.0:2>box:2", "box:2"),
            ("0.0.0.0:1>old:1", "0.0.0.0:1>new:1", "new:1"),
        ] {
            let after = parse_flags(before).resolve_client_urls(parse_flags(from_flags));
            assert_eq!(
                after.urls,
                parse_flags(expected).urls,
                "{before}, then {from_flags}"
            );
        }
    }

    #[test]
    fn peer_url_of_an_earlier_release_is_kept_while_plausible() {
        let static_cluster = ClusterContext {
            has_peers: true,
            ..ClusterContext::default()
        };
        let dns_cluster = ClusterContext {
            uses_dns_discovery: true,
            ..static_cluster
        };

        for (stored, from_flags, context, expected) in [
            ("a:1", "0.0.0.0:1>box:1", static_cluster, "a:1"),
            ("a:7", "0.0.0.0:1>box:1", static_cluster, "a:7"),
            ("a:1", "10.0.0.1:1>10.0.0.1:1", static_cluster, "a:1"),
            ("a:1", "a:2>a:2", static_cluster, "a:2"),
            ("old:1", "0.0.0.0:1>new:1", dns_cluster, "new:1"),
        ] {
            let before = AdvertisedUrls::infer_from_member_urls(
                parse_flags(stored).urls,
                &parse_flags(from_flags),
                context,
            );
            let after = before.resolve_peer_urls(parse_flags(from_flags), context);
            assert_eq!(
                after.urls,
                parse_flags(expected).urls,
                "{stored}, then {from_flags}"
            );
        }
    }
}
