//! The state of the link to one member, from a series of probes. Has no I/O and no clock.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::limits;

/// The last four probes in `LinkProgress::losses`. A link has recovered once none of them has
/// waited for a retransmission.
const RECENT: u8 = 0b1111;

/// The step at which a probe fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Fault {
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
    /// The link is too slow for large values.
    #[serde(rename = "thin")]
    LowBandwidth,
    /// Probes pass, but many have to wait until a packet is sent again.
    Lossy,
    /// A fault that only a later release knows.
    #[serde(other)]
    Other,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LinkState {
    #[serde(rename = "sound")]
    Healthy,
    Faulty(Fault),
    /// There was no probe yet, or they have only just begun to fail.
    #[default]
    Unsure,
}

/// The result of one probe.
#[derive(Debug, Clone, Default)]
pub(crate) struct ProbeResult {
    pub failure: Option<(Fault, String)>,
    pub round_trip: Option<Duration>,
    pub clock_offset_ms: Option<i64>,
    /// Whether a ping has passed, but took longer than the election timeout, or the probe after it
    /// has failed.
    pub is_blocked: bool,
    /// Whether the probe has shown that the link carries large values.
    pub carries_large: bool,
    /// Whether the probe took as long as if a packet was lost. A busy machine has the same effect.
    pub is_delayed: bool,
    /// The share of TCP segments that the machine has sent again meanwhile, if that explains the
    /// delay.
    pub resent_percent: Option<u64>,
}

/// The recent past of a link.
#[derive(Debug, Default)]
pub(crate) struct LinkProgress {
    /// The shortest round trip since the link last carried a large probe.
    pub usual_round_trip: Option<Duration>,
    state: LinkState,
    pub latest: ProbeResult,
    /// When the latest probe began.
    pub probed_at: Option<Instant>,
    /// When the probes began to fail, or ceased to.
    pub changed_at: Option<Instant>,
    /// Consecutive failed probes.
    failures: u32,
    /// How many of the last failures are of one kind.
    alike: u32,
    /// One bit for each of the last probes that has met a loss; the lowest is the latest.
    losses: u8,
    resent_percent: u64,
    /// The latest error of the kind that the state names.
    why: String,
}

impl LinkProgress {
    /// When the next probe is due; `None` for the first one.
    pub(crate) fn due(&self, is_hurried: bool) -> Option<Instant> {
        let interval = match self.state {
            // These probes are large, and so a burden on the link.
            LinkState::Faulty(Fault::LowBandwidth) => limits::LINK_INTERVAL,
            LinkState::Faulty(_) | LinkState::Unsure => limits::FAILED_LINK_INTERVAL,
            LinkState::Healthy if self.latest.is_delayed => limits::FAILED_LINK_INTERVAL,
            LinkState::Healthy if is_hurried => limits::WATCHED_LINK_INTERVAL,
            LinkState::Healthy => limits::LINK_INTERVAL,
        };
        Some(self.probed_at? + interval)
    }

    /// Whether the next probe should look for retransmissions.
    pub(crate) fn may_lose_packets(&self) -> bool {
        self.latest.is_delayed || self.losses != 0
    }

    pub(crate) fn record(&mut self, began: Instant, now: Instant, probed: ProbeResult) {
        let fault_of = |probed: &ProbeResult| probed.failure.as_ref().map(|(fault, _)| *fault);
        let before = fault_of(&self.latest);
        let fault = fault_of(&probed);
        let was_failing = before.is_some() || self.losses & RECENT != 0;
        self.losses = self.losses << 1 | u8::from(probed.resent_percent.is_some());
        self.resent_percent = probed.resent_percent.unwrap_or(self.resent_percent);
        if was_failing != (fault.is_some() || self.losses & RECENT != 0) {
            self.changed_at = Some(began);
        }
        let earlier = self.usual_round_trip.filter(|_| !probed.carries_large);
        self.usual_round_trip = earlier.into_iter().chain(probed.round_trip).min();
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
        let is_lossy = self.losses.count_ones() >= limits::LINK_LOSSES
            || self.state == LinkState::Faulty(Fault::Lossy);
        self.state = match (self.losses & RECENT, is_lossy) {
            (0, _) => LinkState::Healthy,
            (_, true) => LinkState::Faulty(Fault::Lossy),
            (_, false) => LinkState::Unsure,
        };
    }

    fn failed(&mut self, fault: Fault, is_alike: bool, now: Instant) {
        self.failures = self.failures.saturating_add(1);
        self.alike = if is_alike {
            self.alike.saturating_add(1)
        } else {
            1
        };
        // A busy machine makes single probes slow.
        let alike_min = if fault == Fault::Slow { 3 } else { 2 };
        let failing_for = self.changed_at.map_or(Duration::ZERO, |at| now - at);
        let has_lasted = failing_for >= limits::LINK_FAILING_MIN;
        let failures_min = if failing_for >= limits::LINK_FAILING_MAX {
            2
        } else {
            limits::LINK_FAILURES
        };
        self.state = match self.state {
            _ if has_lasted && self.alike >= alike_min => LinkState::Faulty(fault),
            LinkState::Faulty(known) => LinkState::Faulty(known),
            _ if has_lasted && self.failures >= failures_min => LinkState::Faulty(fault),
            _ => LinkState::Unsure,
        };
        // Any other fault explains the retransmissions, so they do not count as packet loss.
        if matches!(self.state, LinkState::Faulty(known) if known != Fault::Lossy) {
            self.losses = 0;
        }
    }

    pub(crate) fn state(&self) -> LinkState {
        self.state
    }

    /// The error that explains the state, or nothing.
    pub(crate) fn why(&self) -> String {
        match (self.state, &self.latest.failure) {
            (LinkState::Faulty(Fault::Lossy), _) => format!(
                "{} of the last 8 probes were delayed, and TCP retransmits {} % of its segments",
                self.losses.count_ones(),
                self.resent_percent
            ),
            (LinkState::Faulty(_), _) => self.why.clone(),
            (_, failure) => failure.iter().map(|(_, why)| &**why).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The states after probes, one a second: `.` for success, `l` for one after a loss, and a
    /// letter for each fault. `?` is unsure.
    fn states(probes: &str) -> String {
        let faults = [
            ('r', Fault::Refused),
            ('u', Fault::Unreachable),
            ('s', Fault::Slow),
            ('L', Fault::Lossy),
        ];
        let mut link = LinkProgress::default();
        let start = Instant::now();
        let state = |(second, letter): (u64, char)| {
            let fault = faults.iter().find(|(of, _)| *of == letter);
            let probed = ProbeResult {
                failure: fault.map(|(_, fault)| (*fault, String::new())),
                resent_percent: (letter == 'l').then_some(20),
                ..ProbeResult::default()
            };
            let at = start + Duration::from_secs(second);
            link.record(at, at, probed);
            match link.state {
                LinkState::Healthy => '.',
                LinkState::Unsure => '?',
                LinkState::Faulty(fault) => faults.iter().find(|(_, of)| *of == fault).unwrap().0,
            }
        };
        (0..).zip(probes.chars()).map(state).collect()
    }

    #[test]
    fn two_long_failures_are_a_fault_whatever_their_kinds() {
        let start = Instant::now();
        let mut link = LinkProgress::default();
        let failures = [(0, Fault::Unanswered), (4, Fault::Slow)];
        let states = failures.map(|(second, fault)| {
            let failed = ProbeResult {
                failure: Some((fault, String::new())),
                ..ProbeResult::default()
            };
            let began = start + Duration::from_secs(second);
            link.record(began, began + Duration::from_secs(3), failed);
            link.state()
        });
        assert_eq!(states, [LinkState::Unsure, LinkState::Faulty(Fault::Slow)]);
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
}
