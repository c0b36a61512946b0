//! A member's report about its link to another member.
//!
//! Each member probes the others at intervals. Its observations are its evidence, from which
//! `overview` derives the problems that `quorate status` shows.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::consensus::health::link::{LinkState, ProbeFault};

/// A link in the evidence of the member that opens its connections.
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
    /// Whether a leader could not use the link: it carries no message of several packets, or its
    /// round trip exceeds the election timeout. Both can hide behind the fault `slow`.
    pub is_blocked: bool,
    /// How long ago the probes began to fail, or ceased to. `None` if none has failed.
    pub changed_ms_ago: Option<u64>,
    /// When the latest completed probe began; 0 if none has completed.
    pub probed_ms_ago: u64,
    /// When a probe from the other member last arrived here; `None` if none has.
    pub called_ms_ago: Option<u64>,
    pub round_trip_us: Option<u64>,
    /// By how much the other member's clock is ahead at least; negative if it is behind.
    pub clock_offset_ms: Option<i64>,
    /// Why the name cannot be looked up. The link may still work, with the last address.
    pub lookup_error: Option<String>,
    /// The addresses that the name last had.
    pub addresses: Vec<IpAddr>,
}

impl LinkReport {
    pub(in crate::overview) fn fault(&self) -> Option<ProbeFault> {
        match self.state {
            LinkState::Faulty(fault) => Some(fault),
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
