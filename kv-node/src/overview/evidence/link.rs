//! The state of the link to one member, from a series of probes. No I/O and no clock.

use std::{net::IpAddr, time::Duration};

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
/// A busy machine makes single probes slow, but rarely this slow. A third probe of such a link would delay its finding by several seconds.
const LONG_ROUND_TRIP: Duration = Duration::from_secs(1);
/// After this many failures in a row, they need not be of one kind.
const FAILURES_MAX: u32 = 4;
/// A link loses packets once this many of the last eight probes have waited for a retransmission, …
const LOSSES_MIN: u32 = 3;
/// … and until none of these, the last four, has.
const RECENT: u8 = 0b1111;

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
    /// A member of another cluster answers.
    OtherCluster,
    /// A node with the member's name, but another ID answers.
    Replaced,
    Starting,
    /// The round trip is too long for the election timeout.
    Slow,
    /// Small messages pass, but not those of several packets.
    DropsLarge,
    /// It is too slow for large values.
    Thin,
    /// Probes pass, but many have to wait until a packet is sent again.
    Lossy,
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
    /// What the name has last stood for.
    pub addresses: Vec<IpAddr>,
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
    /// Whether it took as long as if a packet was lost. A busy machine has the same effect.
    pub is_delayed: bool,
    /// The share of TCP segments that the machine has sent again meanwhile, if that explains the delay.
    pub resent_percent: Option<u64>,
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
    /// One bit for each of the last probes that has met a loss; the lowest is the latest.
    losses: u8,
    resent_percent: u64,
    /// The latest error of the kind that the state names.
    why: String,
}

impl Track {
    /// When the next probe is due; `None` for the first one.
    pub(super) fn due(&self, is_hurried: bool) -> Option<Instant> {
        let interval = match self.state {
            // These probes are large, and so a burden on the link.
            LinkState::Faulty(Fault::Thin) => INTERVAL,
            LinkState::Faulty(_) | LinkState::Unsure => RETRY_INTERVAL,
            LinkState::Sound if self.latest.is_delayed => RETRY_INTERVAL,
            LinkState::Sound if is_hurried => HURRIED_INTERVAL,
            LinkState::Sound => INTERVAL,
        };
        Some(self.probed_at? + interval)
    }

    /// Whether the next probe should look for retransmissions.
    pub(super) fn may_lose_packets(&self) -> bool {
        self.latest.is_delayed || self.losses != 0
    }

    pub(super) fn record(&mut self, began: Instant, now: Instant, probed: Probed) {
        let fault_of = |probed: &Probed| probed.failure.as_ref().map(|(fault, _)| *fault);
        let (before, fault) = (fault_of(&self.latest), fault_of(&probed));
        let was_troubled = before.is_some() || self.losses & RECENT != 0;
        self.losses = self.losses << 1 | u8::from(probed.resent_percent.is_some());
        self.resent_percent = probed.resent_percent.unwrap_or(self.resent_percent);
        if was_troubled != (fault.is_some() || self.losses & RECENT != 0) {
            self.changed_at = Some(began);
        }
        self.usual_round_trip = match probed.is_wide {
            true => probed.round_trip,
            false => self.usual_round_trip.into_iter().chain(probed.round_trip).min(),
        };
        self.is_probing = false;
        self.probed_at = Some(began);
        self.latest = probed;
        match fault {
            Some(fault) => self.failed(fault, before == Some(fault), now),
            None => self.passed(),
        }
        if let Some((_, why)) = self
            .latest
            .failure
            .as_ref()
            .filter(|(fault, _)| self.state == LinkState::Faulty(*fault))
        {
            self.why.clone_from(why);
        }
    }

    fn passed(&mut self) {
        self.failures = 0;
        let is_lossy =
            self.losses.count_ones() >= LOSSES_MIN || self.state == LinkState::Faulty(Fault::Lossy);
        self.state = match (self.losses & RECENT, is_lossy) {
            (0, _) => LinkState::Sound,
            (_, true) => LinkState::Faulty(Fault::Lossy),
            (_, false) => LinkState::Unsure,
        };
    }

    fn failed(&mut self, fault: Fault, is_alike: bool, now: Instant) {
        self.failures = self.failures.saturating_add(1);
        self.alike = if is_alike { self.alike.saturating_add(1) } else { 1 };
        let may_be_load = fault == Fault::Slow && self.latest.round_trip < Some(LONG_ROUND_TRIP);
        let alike_min = if may_be_load { 3 } else { 2 };
        let has_lasted = self.changed_at.is_some_and(|at| now - at >= FAILING_MIN);
        self.state = match self.state {
            _ if has_lasted && self.alike >= alike_min => LinkState::Faulty(fault),
            LinkState::Faulty(known) => LinkState::Faulty(known),
            _ if has_lasted && self.failures >= FAILURES_MAX => LinkState::Faulty(fault),
            _ => LinkState::Unsure,
        };
        // Such a fault explains the retransmissions.
        if matches!(self.state, LinkState::Faulty(known) if known != Fault::Lossy) {
            self.losses = 0;
        }
    }

    pub(super) fn link(&self, to: u64, now: Instant) -> Link {
        let ago = |at: Option<Instant>| at.map(|at| millis(now - at));
        let why = match (self.state, &self.latest.failure) {
            (LinkState::Faulty(Fault::Lossy), _) => format!(
                "{} of the last 8 probes were held up, and TCP sends {} % of its segments again",
                self.losses.count_ones(),
                self.resent_percent
            ),
            (LinkState::Faulty(_), _) => self.why.clone(),
            (_, failure) => failure.iter().map(|(_, why)| &**why).collect(),
        };
        Link {
            to: format!("{to:x}"),
            url: self.url.clone(),
            state: self.state,
            why,
            changed_ms_ago: ago(self.changed_at),
            probed_ms_ago: ago(self.probed_at).unwrap_or(0),
            called_ms_ago: ago(self.called_at),
            round_trip_us: self.latest.round_trip.map(micros),
            clock_offset_ms: self.latest.clock_offset_ms,
            ..Link::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The states after probes, one a second: `.` for success, `l` for one after a loss, and a letter for each fault. `?` is unsure.
    fn states(probes: &str) -> String {
        let faults = [
            ('r', Fault::Refused),
            ('u', Fault::Unreachable),
            ('s', Fault::Slow),
            ('L', Fault::Lossy),
        ];
        let (mut track, start) = (Track::default(), Instant::now());
        let state = |(second, letter): (u64, char)| {
            let fault = faults.iter().find(|(of, _)| *of == letter);
            let probed = Probed {
                failure: fault.map(|(_, fault)| (*fault, String::new())),
                resent_percent: (letter == 'l').then_some(20),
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
            (".l.....", ".????.."),
            ("l.l.l..l.....", "????LLLLLLL.."),
            ("lllrrrrr.", "??LLrrrr."),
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
