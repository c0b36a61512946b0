//! The state of the link to one member, from a series of probes. No I/O and no clock.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::overview::units::{micros, millis};

/// The time between the probes of a sound link, …
pub(super) const INTERVAL: Duration = Duration::from_secs(5);
/// … while somebody asks for the evidence, …
const HURRIED_INTERVAL: Duration = Duration::from_secs(2);
/// … and after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A shorter failure may be a restart, or a moment of load.
const FAILING_MIN: Duration = Duration::from_secs(4);
/// After this many failures in a row, they need not be of one kind.
const FAILURES_MAX: u32 = 4;

/// The step at which a probe fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::overview) enum Fault {
    /// The name cannot be looked up, and never could.
    NoAddress,
    Refused,
    /// There is no connection in time, or no route.
    Unreachable,
    Tls,
    /// There is a connection, but no answer.
    Unanswered,
    /// A port for clients, another member or another program answers.
    Foreign,
    /// A node with the member's name, but another ID answers.
    Replaced,
    Starting,
    /// The round trip is too long for the election timeout.
    Slow,
    /// Small messages pass, but not those of several packets.
    DropsLarge,
    /// It is too slow for large values.
    Thin,
    /// One that only a later release knows.
    #[serde(other)]
    Other,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::overview) enum LinkState {
    Sound,
    Faulty(Fault),
    /// There was no probe yet, or they have only just begun to fail.
    #[default]
    Unsure,
}

/// A link in the evidence of the member that opens its connections.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::overview) struct Link {
    /// The ID of the other member.
    pub to: String,
    pub url: String,
    pub state: LinkState,
    /// The error of the latest probe.
    pub why: String,
    /// How long ago the probes began to fail, or ceased to. `None` if none has failed.
    pub changed_ms_ago: Option<u64>,
    /// When the latest probe that has ended began.
    pub probed_ms_ago: u64,
    /// When a probe of the other member last arrived here.
    pub called_ms_ago: Option<u64>,
    pub round_trip_us: Option<u64>,
    /// By how much the other member's clock is ahead at least; negative if it is behind.
    pub clock_offset_ms: Option<i64>,
    /// Why the name cannot be looked up. The link may still work, with the last address.
    pub lookup_error: Option<String>,
}

impl Link {
    pub(in crate::overview) fn fault(&self) -> Option<Fault> {
        match self.state {
            LinkState::Faulty(fault) => Some(fault),
            LinkState::Sound | LinkState::Unsure => None,
        }
    }
}

/// The result of one probe.
#[derive(Debug, Clone, Default)]
pub(super) struct Probed {
    pub failure: Option<(Fault, String)>,
    pub round_trip: Option<Duration>,
    pub clock_offset_ms: Option<i64>,
    /// Whether it has shown that the link carries large values.
    pub is_wide: bool,
}

/// The recent past of a link.
#[derive(Debug, Default)]
pub(super) struct Track {
    pub url: String,
    pub is_probing: bool,
    pub called_at: Option<Instant>,
    /// The shortest round trip since the link was last shown to be wide.
    pub usual_round_trip: Option<Duration>,
    state: LinkState,
    latest: Probed,
    probed_at: Option<Instant>,
    changed_at: Option<Instant>,
    /// The failures in a row, and how many of the last ones are of one kind.
    failures: u32,
    alike: u32,
}

impl Track {
    /// When the next probe is due; `None` for the first one.
    pub(super) fn due(&self, is_hurried: bool) -> Option<Instant> {
        let interval = match self.state {
            // These probes are large, and so a burden on the link.
            LinkState::Faulty(Fault::Thin) => INTERVAL,
            LinkState::Faulty(_) | LinkState::Unsure => RETRY_INTERVAL,
            LinkState::Sound if is_hurried => HURRIED_INTERVAL,
            LinkState::Sound => INTERVAL,
        };
        Some(self.probed_at? + interval)
    }

    pub(super) fn record(&mut self, began: Instant, now: Instant, probed: Probed) {
        let fault_of = |probed: &Probed| probed.failure.as_ref().map(|(fault, _)| *fault);
        let (before, fault) = (fault_of(&self.latest), fault_of(&probed));
        if before.is_some() != fault.is_some() {
            self.changed_at = Some(began);
        }
        self.usual_round_trip = match probed.is_wide {
            true => probed.round_trip,
            false => self.usual_round_trip.into_iter().chain(probed.round_trip).min(),
        };
        self.is_probing = false;
        self.probed_at = Some(began);
        self.latest = probed;
        let Some(fault) = fault else {
            self.failures = 0;
            self.state = LinkState::Sound;
            return;
        };
        self.failures = self.failures.saturating_add(1);
        self.alike = if before == Some(fault) {
            self.alike.saturating_add(1)
        } else {
            1
        };
        // A busy machine makes single probes slow.
        let alike_min = if matches!(fault, Fault::Slow | Fault::Thin) {
            3
        } else {
            2
        };
        let has_lasted = self.changed_at.is_some_and(|at| now - at >= FAILING_MIN);
        self.state = match self.state {
            _ if has_lasted && self.alike >= alike_min => LinkState::Faulty(fault),
            LinkState::Faulty(known) => LinkState::Faulty(known),
            _ if has_lasted && self.failures >= FAILURES_MAX => LinkState::Faulty(fault),
            _ => LinkState::Unsure,
        };
    }

    pub(super) fn link(&self, to: u64, now: Instant) -> Link {
        let ago = |at: Option<Instant>| at.map(|at| millis(now - at));
        let failure = self.latest.failure.as_ref();
        Link {
            to: format!("{to:x}"),
            url: self.url.clone(),
            state: self.state,
            why: failure.map(|(_, why)| why.clone()).unwrap_or_default(),
            changed_ms_ago: ago(self.changed_at),
            probed_ms_ago: ago(self.probed_at).unwrap_or(0),
            called_ms_ago: ago(self.called_at),
            round_trip_us: self.latest.round_trip.map(micros),
            clock_offset_ms: self.latest.clock_offset_ms,
            lookup_error: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The states after probes, one a second: `.` for success, and a letter for each fault. `?` is unsure.
    fn states(probes: &str) -> String {
        let faults = [
            ('r', Fault::Refused),
            ('u', Fault::Unreachable),
            ('s', Fault::Slow),
        ];
        let (mut track, start) = (Track::default(), Instant::now());
        let state = |(second, letter): (u64, char)| {
            let fault = faults.iter().find(|(of, _)| *of == letter);
            let probed = Probed {
                failure: fault.map(|(_, fault)| (*fault, String::new())),
                ..Probed::default()
            };
            let at = start + Duration::from_secs(second);
            track.record(at, at, probed);
            match track.state {
                LinkState::Sound => '.',
                LinkState::Unsure => '?',
                LinkState::Faulty(fault) => faults.iter().find(|(_, of)| *of == fault).unwrap().0,
            }
        };
        (0..).zip(probes.chars()).map(state).collect()
    }

    #[test]
    fn a_fault_counts_once_it_lasts_and_ends_with_the_first_success() {
        for (probes, expected) in [
            (".rrrr.rrrr.", ".????.????."),
            (".rrrrrr..", ".????rr.."),
            ("rrrrrurruu", "????rrrrru"),
            ("rururu", "????rr"),
            ("rrrrrsss", "????rrrs"),
        ] {
            assert_eq!(states(probes), expected, "{probes}");
        }
    }

    #[test]
    fn a_fault_of_a_later_release_is_read() {
        let link: Link = serde_json::from_str(r#"{"state": {"faulty": "new"}}"#).unwrap();
        assert_eq!(link.fault(), Some(Fault::Other));
    }
}
