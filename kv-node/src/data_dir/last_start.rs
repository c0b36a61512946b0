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
    pub client: Advertised,
    pub peer: Advertised,
}

/// The URLs that a node advertised, and where they came from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Advertised {
    pub urls: Vec<String>,
    /// The URLs that it listened on.
    pub listen: Vec<String>,
    /// Whether `urls` were derived from `listen` and the host name, because the operator gave none.
    pub is_derived: bool,
    /// The value of the flag, if it was left over from the time before a restore. It has no effect
    /// until it changes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stale: Vec<String>,
}

/// What a restarted node knows about its cluster, as far as its peer URLs depend on it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Situation {
    /// Members find each other through DNS (`--join`), as containers do, whose host names are their
    /// addresses.
    pub is_dynamic: bool,
    /// There are other members, which know this one by its URLs.
    pub has_peers: bool,
    /// A client has given this member its URLs (`member update`).
    pub is_updated: bool,
}

/// Where a node listens for peers unless it is told otherwise.
pub(crate) const DEFAULT_LISTEN_PEER: &str = "http://localhost:2380";

impl Advertised {
    /// The client URLs after a restart, whose flags alone would lead to `now`. Derived URLs are
    /// derived again, because only this node can tell clients where it is. Given ones stay, unless
    /// the node has moved to other ports.
    pub(crate) fn for_clients(self, now: Advertised) -> Advertised {
        let stays = now.is_derived && !self.is_derived && ports(&self.listen) == ports(&now.listen);
        if stays { self.kept(now) } else { now }
    }

    /// The peer URLs after a restart, whose flags alone would lead to `now`.
    pub(crate) fn for_peers(self, now: Advertised, situation: Situation) -> Advertised {
        let stays = if !now.is_derived {
            now.urls == self.stale
        } else if !self.is_derived || situation.is_updated || now.listen == [DEFAULT_LISTEN_PEER] {
            true
        } else if now.listen == self.listen {
            // Only the host name can have changed.
            !situation.is_dynamic
        } else {
            // The operator has moved the node, unless it only listens on more addresses than
            // before.
            let is_wider = now.listen.iter().all(|url| is_wildcard(url))
                && ports(&self.urls) == ports(&now.listen);
            is_wider && situation.has_peers && !situation.is_dynamic
        };
        if stays { self.kept(now) } else { now }
    }

    /// For a data directory that only contains the member's entry, as those of earlier releases do.
    /// Its peer URLs count as given, unless they look derived or cannot lead to this node any more.
    pub(crate) fn guessed(urls: Vec<String>, now: &Advertised, situation: Situation) -> Advertised {
        let is_elsewhere =
            ports(&urls) != ports(&now.listen) && !now.listen.iter().any(|url| is_wildcard(url));
        Advertised {
            is_derived: situation.is_dynamic || is_elsewhere || urls == now.urls,
            listen: urls.clone(),
            urls,
            stale: Vec::new(),
        }
    }

    fn kept(self, now: Advertised) -> Advertised {
        Advertised {
            listen: now.listen,
            ..self
        }
    }
}

/// The schemes and ports of URLs.
fn ports(urls: &[String]) -> std::collections::BTreeSet<(Option<&str>, Option<&str>)> {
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

    /// `given` or `listen>derived`, without the scheme.
    fn flags(text: &str) -> Advertised {
        let (listen, url) = text.split_once('>').unwrap_or(("0.0.0.0:1", text));
        Advertised {
            urls: vec![format!("http://{url}")],
            listen: vec![format!("http://{listen}")],
            is_derived: text.contains('>'),
            stale: Vec::new(),
        }
    }

    #[test]
    fn only_the_operator_changes_a_peer_url() {
        let alone = Situation::default();
        let listed = Situation {
            has_peers: true,
            ..alone
        };
        let dynamic = Situation {
            is_dynamic: true,
            ..listed
        };
        let updated = Situation {
            is_updated: true,
            ..dynamic
        };
        for (before, now, situation, expected) in [
            ("a:1", "b:1", listed, "b:1"),
            ("a:1", "0.0.0.0:1>box:1", alone, "a:1"),
            ("a:1", "0.0.0.0:1>box:1", dynamic, "a:1"),
            ("a:1", "10.0.0.1:2>10.0.0.1:2", listed, "a:1"),
            ("0.0.0.0:1>old:1", "0.0.0.0:1>new:1", listed, "old:1"),
            ("0.0.0.0:1>old:1", "0.0.0.0:1>new:1", dynamic, "new:1"),
            ("0.0.0.0:1>old:1", "0.0.0.0:2>new:2", updated, "old:1"),
            ("a:1>a:1", "b:2>b:2", listed, "b:2"),
            ("a:1>a:1", "0.0.0.0:1>box:1", listed, "a:1"),
            ("localhost:1>localhost:1", "0.0.0.0:1>box:1", alone, "box:1"),
            ("a:1>a:1", "localhost:2380>localhost:2380", listed, "a:1"),
        ] {
            let after = flags(before).for_peers(flags(now), situation);
            assert_eq!(
                after.urls,
                flags(expected).urls,
                "{before}, then {now}: {situation:?}"
            );
            assert_eq!(
                after.clone().for_peers(flags(now), situation),
                after,
                "a second restart"
            );
        }
    }

    #[test]
    fn a_client_url_stays_if_it_was_given() {
        for (before, now, expected) in [
            ("a:1", "b:1", "b:1"),
            ("a:7", "0.0.0.0:1>box:1", "a:7"),
            ("a:1", "0.0.0.0:2>box:2", "box:2"),
            ("0.0.0.0:1>old:1", "0.0.0.0:1>new:1", "new:1"),
        ] {
            let after = flags(before).for_clients(flags(now));
            assert_eq!(after.urls, flags(expected).urls, "{before}, then {now}");
        }
    }

    #[test]
    fn a_peer_url_of_an_earlier_release_stays_while_it_can_be_right() {
        let listed = Situation {
            has_peers: true,
            ..Situation::default()
        };
        let dynamic = Situation {
            is_dynamic: true,
            ..listed
        };
        for (stored, now, situation, expected) in [
            ("a:1", "0.0.0.0:1>box:1", listed, "a:1"),
            ("a:7", "0.0.0.0:1>box:1", listed, "a:7"),
            ("a:1", "10.0.0.1:1>10.0.0.1:1", listed, "a:1"),
            ("a:1", "a:2>a:2", listed, "a:2"),
            ("old:1", "0.0.0.0:1>new:1", dynamic, "new:1"),
        ] {
            let before = Advertised::guessed(flags(stored).urls, &flags(now), situation);
            let after = before.for_peers(flags(now), situation);
            assert_eq!(after.urls, flags(expected).urls, "{stored}, then {now}");
        }
    }
}
