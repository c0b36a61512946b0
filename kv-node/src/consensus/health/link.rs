//! The state of the link to one member, from a series of probes. Has no I/O and no clock.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::limits;

/// The last four probes in `LinkHistory::loss_bits`. A link has recovered once none of them has
/// waited for a retransmission.
const RECENT_PROBES_MASK: u8 = 0b1111;

/// The step at which a probe fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ProbeFault {
    /// The host name cannot be resolved, and no earlier lookup has succeeded.
    NoAddress,
    /// The connection is refused.
    Refused,
    /// There is no connection in time, or no route.
    Unreachable,
    /// The TLS handshake fails.
    Tls,
    /// There is a connection, but no answer.
    Unanswered,
    /// The address leads to something else: a client port, another member or another program.
    Foreign,
    /// A member of another cluster answers.
    OtherCluster,
    /// A node with the member's name, but another ID answers.
    Replaced,
    /// The member's node answers, but is still starting.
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

/// The health of a link, according to its recent probes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LinkState {
    #[serde(rename = "sound")]
    Healthy,
    Faulty(ProbeFault),
    /// There has been no probe yet, or the probes have only just begun to fail.
    #[default]
    Unsure,
}

/// The result of one probe.
#[derive(Debug, Clone, Default)]
pub(crate) struct ProbeResult {
    /// The fault and its error message; `None` if the probe has succeeded.
    pub failure: Option<(ProbeFault, String)>,
    /// `None` if the ping with which the probe begins has failed.
    pub round_trip: Option<Duration>,
    /// How far the member's clock is ahead at least, or behind if negative; `None` if unknown.
    pub clock_offset_ms: Option<i64>,
    /// Whether a leader could not use the link although a ping has passed: the round trip exceeds
    /// the election timeout, or a message of several packets has failed.
    pub is_blocked: bool,
    /// Whether the probe has shown that the link carries large values.
    pub carries_large_values: bool,
    /// Whether the probe took as long as if a packet was lost. A busy machine has the same effect.
    pub is_delayed: bool,
    /// The share of TCP segments that the machine has sent again meanwhile, if that explains the
    /// delay.
    pub resent_percent: Option<u64>,
}

impl ProbeResult {
    fn fault(&self) -> Option<ProbeFault> {
        self.failure.as_ref().map(|(fault, _)| *fault)
    }
}

/// The recent past of a link.
#[derive(Debug, Default)]
pub(crate) struct LinkHistory {
    /// The shortest round trip since the link last carried a large probe.
    pub usual_round_trip: Option<Duration>,
    state: LinkState,
    pub latest: ProbeResult,
    /// When the latest probe began.
    pub probed_at: Option<Instant>,
    /// When the probes last began or ceased to fail.
    pub changed_at: Option<Instant>,
    /// Consecutive failed probes.
    failures: u32,
    /// How many of the last failures are of one kind.
    same_kind_failures: u32,
    /// One bit for each of the last probes that has met a loss; the lowest is the latest.
    loss_bits: u8,
    /// The share of retransmitted TCP segments at the latest probe that has met a loss.
    resent_percent: u64,
    /// The latest error message of the fault in `state`.
    last_error: String,
}

impl LinkHistory {
    /// When the next probe is due; `None` for the first one.
    pub(crate) fn next_probe_at(&self, is_operator_waiting: bool) -> Option<Instant> {
        let interval = match self.state {
            // These probes are large, and so a burden on the link.
            LinkState::Faulty(ProbeFault::LowBandwidth) => limits::HEALTHY_LINK_PROBE_INTERVAL,
            LinkState::Faulty(_) | LinkState::Unsure => limits::FAILED_LINK_PROBE_INTERVAL,
            LinkState::Healthy if self.latest.is_delayed => limits::FAILED_LINK_PROBE_INTERVAL,
            LinkState::Healthy if is_operator_waiting => limits::WATCHED_LINK_PROBE_INTERVAL,
            LinkState::Healthy => limits::HEALTHY_LINK_PROBE_INTERVAL,
        };
        Some(self.probed_at? + interval)
    }

    /// Whether the next probe should look for retransmissions.
    pub(crate) fn may_lose_packets(&self) -> bool {
        self.latest.is_delayed || self.loss_bits != 0
    }

    fn has_recent_loss(&self) -> bool {
        self.loss_bits & RECENT_PROBES_MASK != 0
    }

    /// Records the result of a probe that began at `started_at`, and updates the state.
    pub(crate) fn record(&mut self, started_at: Instant, now: Instant, result: ProbeResult) {
        let previous_fault = self.latest.fault();
        let fault = result.fault();

        let was_failing = previous_fault.is_some() || self.has_recent_loss();
        let has_met_loss = result.resent_percent.is_some();
        self.loss_bits = self.loss_bits << 1 | u8::from(has_met_loss);
        self.resent_percent = result.resent_percent.unwrap_or(self.resent_percent);
        let is_failing = fault.is_some() || self.has_recent_loss();
        if was_failing != is_failing {
            self.changed_at = Some(started_at);
        }

        self.usual_round_trip = match (self.usual_round_trip, result.round_trip) {
            // A probe that takes longer than usual triggers a bandwidth test. If the link passes
            // that test, the longer round trip becomes the usual one.
            (_, latest) if result.carries_large_values => latest,
            (Some(usual), Some(latest)) => Some(usual.min(latest)),
            (usual, latest) => usual.or(latest),
        };
        self.probed_at = Some(started_at);
        self.latest = result;

        match fault {
            Some(fault) => self.record_failure(fault, previous_fault == Some(fault), now),
            None => self.record_success(),
        }
        if let Some((fault, error)) = &self.latest.failure
            && self.state == LinkState::Faulty(*fault)
        {
            self.last_error.clone_from(error);
        }
    }

    fn record_success(&mut self) {
        self.failures = 0;
        // A link that was found lossy stays so until none of the recent probes has met a loss.
        let is_lossy = self.loss_bits.count_ones() >= limits::LOSSY_LINK_LOSSES_MIN
            || self.state == LinkState::Faulty(ProbeFault::Lossy);
        self.state = if !self.has_recent_loss() {
            LinkState::Healthy
        } else if is_lossy {
            LinkState::Faulty(ProbeFault::Lossy)
        } else {
            LinkState::Unsure
        };
    }

    fn record_failure(&mut self, fault: ProbeFault, is_same_kind: bool, now: Instant) {
        self.failures = self.failures.saturating_add(1);
        self.same_kind_failures = if is_same_kind {
            self.same_kind_failures.saturating_add(1)
        } else {
            1
        };

        // `Slow` needs one more repetition, because a busy machine also makes single probes slow.
        let same_kind_min = if fault == ProbeFault::Slow { 3 } else { 2 };
        let failing_for = self.changed_at.map_or(Duration::ZERO, |at| now - at);
        let has_lasted = failing_for >= limits::LINK_FAILING_MIN;
        // Each probe of a congested link takes seconds, so fewer suffice after a long time.
        let failures_min = if failing_for >= limits::LINK_FAILING_LONG {
            2
        } else {
            limits::FAULTY_LINK_FAILURES_MIN
        };

        // Repeated failures of one kind set the link's fault to that kind. Failures of mixed kinds
        // make a link faulty too, but do not change the fault of a link that already has one.
        self.state = match self.state {
            _ if has_lasted && self.same_kind_failures >= same_kind_min => LinkState::Faulty(fault),
            LinkState::Faulty(current) => LinkState::Faulty(current),
            _ if has_lasted && self.failures >= failures_min => LinkState::Faulty(fault),
            _ => LinkState::Unsure,
        };

        // Any other fault explains the retransmissions, so they do not count as packet loss.
        if matches!(self.state, LinkState::Faulty(current) if current != ProbeFault::Lossy) {
            self.loss_bits = 0;
        }
    }

    pub(crate) fn state(&self) -> LinkState {
        self.state
    }

    /// The error that explains the state, or nothing.
    pub(crate) fn error_message(&self) -> String {
        match (self.state, &self.latest.failure) {
            (LinkState::Faulty(ProbeFault::Lossy), _) => format!(
                "{} of the last 8 probes were delayed, and TCP retransmits {} % of its segments",
                self.loss_bits.count_ones(),
                self.resent_percent
            ),
            (LinkState::Faulty(_), _) => self.last_error.clone(),
            (_, Some((_, error))) => error.clone(),
            (_, None) => String::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records one probe per second, and returns the state after each. In `probes`, `.` is a
    /// success, `l` a success after a lost packet, and other letters are the `faults` below. In the
    /// result, `.` is healthy, `?` is unsure, and a letter is the link's fault.
    fn states_after(probes: &str) -> String {
        let faults = [
            ('r', ProbeFault::Refused),
            ('u', ProbeFault::Unreachable),
            ('s', ProbeFault::Slow),
            ('L', ProbeFault::Lossy),
        ];
        let mut link = LinkHistory::default();
        let start = Instant::now();

        let mut history = String::new();
        for (second, letter) in (0..).zip(probes.chars()) {
            let fault = faults.iter().find(|(key, _)| *key == letter);
            let result = ProbeResult {
                failure: fault.map(|(_, fault)| (*fault, String::new())),
                resent_percent: (letter == 'l').then_some(20),
                ..ProbeResult::default()
            };
            let at = start + Duration::from_secs(second);
            link.record(at, at, result);

            history.push(match link.state {
                LinkState::Healthy => '.',
                LinkState::Unsure => '?',
                LinkState::Faulty(fault) => faults.iter().find(|(_, key)| *key == fault).unwrap().0,
            });
        }
        history
    }

    #[test]
    fn two_long_failures_are_a_fault_whatever_their_kinds() {
        let start = Instant::now();
        let mut link = LinkHistory::default();
        let failures = [(0, ProbeFault::Unanswered), (4, ProbeFault::Slow)];

        let states = failures.map(|(second, fault)| {
            let failed = ProbeResult {
                failure: Some((fault, String::new())),
                ..ProbeResult::default()
            };
            let started_at = start + Duration::from_secs(second);
            link.record(started_at, started_at + Duration::from_secs(3), failed);
            link.state()
        });

        assert_eq!(
            states,
            [LinkState::Unsure, LinkState::Faulty(ProbeFault::Slow)]
        );
    }

    #[test]
    fn lasting_failures_mark_a_link_faulty_until_a_probe_succeeds() {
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
            assert_eq!(states_after(probes), expected, "{probes}");
        }
    }
}
