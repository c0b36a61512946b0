//! A member's report about its link to another member.
//!
//! Each member probes the others at intervals. Its observations are its evidence, from which
//! `overview` derives the problems that `quorate status` shows.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::consensus::health::link::{LinkState, ProbeFault};

/// One direction of a link, as observed by the member that sends the probes.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::overview) struct LinkReport {
    /// The ID of the other member.
    pub to: String,
    pub url: String,
    /// Whether the other member has never started, or is called at a URL other than `url`.
    pub is_unused: bool,
    pub state: LinkState,
    /// The error of the latest probe.
    pub why: String,
    /// Whether the link is unusable for Raft: it drops messages of several packets, or its round
    /// trip exceeds the election timeout. In both cases, `state` may only say that it is slow.
    pub is_blocked: bool,
    /// How long ago the probes started or stopped failing. `None` if none has failed.
    pub changed_ms_ago: Option<u64>,
    /// When the latest completed probe began; 0 if none has completed.
    pub probed_ms_ago: u64,
    /// When a probe from the other member last arrived here; `None` if none has.
    pub called_ms_ago: Option<u64>,
    pub round_trip_us: Option<u64>,
    /// The smallest possible offset of the other member's clock: positive if it is ahead.
    pub clock_offset_ms: Option<i64>,
    /// Why the host name in `url` cannot be resolved. A cached address may still work.
    pub lookup_error: Option<String>,
    /// The addresses to which the host name last resolved.
    pub addresses: Vec<IpAddr>,
}

impl LinkReport {
    pub(in crate::overview) fn fault(&self) -> Option<ProbeFault> {
        match self.state {
            LinkState::Faulty(fault) => Some(fault),
            // `Unsure` means that the link has not been probed yet, or has only just begun to fail.
            LinkState::Healthy | LinkState::Unsure => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_states_from_other_releases_deserialize() {
        for (state, expected) in [
            (r#""sound""#, LinkState::Healthy),
            (
                r#"{"faulty": "thin"}"#,
                LinkState::Faulty(ProbeFault::LowBandwidth),
            ),
            (r#"{"faulty": "new"}"#, LinkState::Faulty(ProbeFault::Other)),
        ] {
            let link: LinkReport =
                serde_json::from_str(&format!(r#"{{"state": {state}}}"#)).unwrap();
            assert_eq!(link.state, expected);
        }
    }
}
