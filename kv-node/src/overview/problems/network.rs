//! Findings about links, and about members that cannot be reached.
//!
//! Each member probes its *links* to the others, and reports the results as `evidence`.

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::internals::format_duration_ms;

use super::{
    blame::LinkBlame,
    dns,
    finding::{Code, Finding},
    input::{DiagnosisInput, LinkEdge},
    members::{describe_silence, offer_removal},
    summary::is_responding,
};
use crate::{
    consensus::health::limits,
    overview::evidence::{LinkState, ProbeFault},
};

/// The faulty links that have the same cause, and that become one finding.
struct FaultGroup<'a, 'c> {
    input: &'c DiagnosisInput<'a>,
    culprit: Option<&'a str>,
    edges: Vec<LinkEdge<'a>>,
}

pub(super) fn diagnose(input: &DiagnosisInput<'_>) -> Vec<Finding> {
    let edges = input.edges();
    let healthy: Vec<LinkEdge<'_>> = edges.iter().copied().filter(LinkEdge::is_healthy).collect();
    // `dns::check_lookup_failures` reports the links that have no address.
    let faulty: Vec<LinkEdge<'_>> = edges
        .iter()
        .copied()
        .filter(|edge| {
            edge.link
                .fault()
                .is_some_and(|fault| fault != ProbeFault::NoAddress)
        })
        .collect();
    let blame = LinkBlame::new(input, &healthy, &faulty);

    // Group the faulty links by code and culprit. Without a culprit, a link is left out for as long
    // as its fault is inconclusive.
    let mut groups: BTreeMap<_, Vec<LinkEdge<'_>>> = BTreeMap::new();
    let mut dns_mismatches = Vec::new();
    for edge in faulty {
        if let Some(finding) = dns::check_address_mismatch(input, &edge, &healthy)
            && !is_inconclusive(&edge, &edges)
        {
            dns_mismatches.push(finding);
            continue;
        }

        // If the target's machine answers and no member gets through, the fault lies with the
        // target, so blaming it needs no majority.
        let is_confirmed_by_host =
            has_host_responded(&edge) && !healthy.iter().any(|other| other.to == edge.to);
        // Packet loss is random, so another link may only appear healthy so far.
        let is_recent_loss = edge.link.fault() == Some(ProbeFault::Lossy)
            && edge.link.changed_ms_ago < Some(limits::LINK_FINDING_DELAY_MS);
        let culprit = if is_confirmed_by_host {
            Some(edge.to)
        } else if is_recent_loss {
            None
        } else {
            blame.culprit(&edge)
        };
        if culprit.is_some() || !is_inconclusive(&edge, &edges) {
            let code = classify_fault(input, &edge, culprit);
            groups.entry((code, culprit)).or_default().push(edge);
        }
    }

    let mut findings = Vec::new();
    for ((code, culprit), edges) in groups {
        let group = FaultGroup {
            input,
            culprit,
            edges,
        };
        findings.push(group.to_finding(code));
    }
    findings.extend(dns_mismatches);
    findings.extend(dns::check_lookup_failures(input, &edges, |edge| {
        is_target_alive(input, edge)
    }));
    findings
}

/// Whether the machine at the address has answered, which proves that the network path works.
fn has_host_responded(edge: &LinkEdge<'_>) -> bool {
    let host_responses = [
        ProbeFault::Refused,
        // Something other than the member's peer port answers.
        ProbeFault::Foreign,
        ProbeFault::OtherCluster,
        // A node with the member's name, but another ID, answers.
        ProbeFault::Replaced,
        ProbeFault::Starting,
    ];
    edge.link
        .fault()
        .is_some_and(|fault| host_responses.contains(&fault))
}

/// Whether it is too early to report this faulty link: another link with the same source or target
/// may be about to fail as well, or has just recovered.
fn is_inconclusive(edge: &LinkEdge<'_>, edges: &[LinkEdge<'_>]) -> bool {
    let failing_ms = edge.link.changed_ms_ago.unwrap_or(0);
    let mut related = edges
        .iter()
        .filter(|other| other.to == edge.to || other.from == edge.from);
    related.any(|other| match other.link.state {
        LinkState::Healthy if other.has_just_recovered() => true,
        // The other link may look healthy only because its last probe began before this fault.
        LinkState::Healthy => {
            failing_ms < limits::LINK_FINDING_DELAY_MS.min(other.link.probed_ms_ago)
        }
        LinkState::Unsure => failing_ms < limits::LINK_FINDING_DELAY_MS,
        LinkState::Faulty(_) => false,
    })
}

/// Whether there is a sign of life from a member since this link to it began to fail.
fn is_target_alive(input: &DiagnosisInput<'_>, edge: &LinkEdge<'_>) -> bool {
    // A ping from the target counts only if it is recent, and certainly arrived after the fault
    // began. The margin allows for members having reported at slightly different times.
    let failing_ms = edge.link.changed_ms_ago.unwrap_or(0);
    let certainly_failing_ms = failing_ms.saturating_sub(limits::REPORT_SKEW_MS);
    let ping_age_max_ms = limits::RECEIVED_PROBE_AGE_MS_MAX.min(certainly_failing_ms);
    let links = input
        .reporters()
        .flat_map(|reporter| &reporter.evidence.links);
    // `called_ms_ago` is the time since a ping from the target last arrived.
    let mut ping_ages_ms = links
        .filter(|link| link.to == edge.to)
        .filter_map(|link| link.called_ms_ago);

    let responds_to_leader =
        input.member(edge.to).is_some_and(is_responding) && !input.leader_view.is_empty();
    responds_to_leader
        || input.evidence.contains_key(edge.to)
        || ping_ages_ms.any(|ms| ms < ping_age_max_ms)
}

/// The code of the finding for a faulty link. `culprit` is the end that is to blame, if known.
fn classify_fault(input: &DiagnosisInput<'_>, edge: &LinkEdge<'_>, culprit: Option<&str>) -> Code {
    let fault = edge.link.fault().unwrap_or(ProbeFault::Other);
    match fault {
        ProbeFault::Tls => Code::TlsFails,
        ProbeFault::Foreign => Code::WrongAddress,
        ProbeFault::OtherCluster => Code::OtherCluster,
        ProbeFault::Replaced => Code::MemberLostData,
        ProbeFault::Starting => Code::MemberStarting,
        ProbeFault::Slow => Code::LinkSlow,
        ProbeFault::DropsLarge => Code::LinkDropsLargePackets,
        ProbeFault::LowBandwidth => Code::LinkBandwidthLow,
        ProbeFault::Lossy => Code::LinkLosesPackets,
        // The remaining faults mean that there is no connection, or no answer.
        _ if culprit.is_none() => Code::LinkBroken,
        _ if culprit == Some(edge.from) => Code::CannotConnect,
        // From here on, the culprit is the target.
        ProbeFault::Unanswered if !is_target_alive(input, edge) => Code::MemberHangs,
        // The target is alive, so the link is at fault. A ping fits into one packet, so with TLS
        // the only large packet before its response is the one with a certificate.
        ProbeFault::Unanswered if edge.link.url.starts_with("https:") => {
            Code::LinkDropsLargePackets
        }
        ProbeFault::Unanswered => Code::LinkSlow,
        _ if is_target_alive(input, edge) => Code::PeerPortClosed,
        ProbeFault::Refused => Code::MemberDown,
        _ => Code::MemberUnreachable,
    }
}

impl FaultGroup<'_, '_> {
    fn to_finding(&self, code: Code) -> Finding {
        let (text, fix) = self
            .describe_member_fault(code)
            .unwrap_or_else(|| self.describe_link_fault(code));
        let mut finding = Finding::warning(code, text, fix)
            .error_if(code == Code::OtherCluster)
            .with_culprits(self.culprit)
            .with_evidence(self.evidence_lines());
        if self.culprit.is_none() {
            finding = finding.with_suspects(self.involved_members());
        }

        finding.links = self
            .edges
            .iter()
            .map(|edge| [edge.from, edge.to].map(str::to_owned))
            .collect();
        let silent = self
            .targets()
            .into_iter()
            .filter_map(|id| self.input.member(id));
        let silent = silent.filter(|member| !is_responding(member));
        finding.problem.unreachable = silent.map(|member| member.id.clone()).collect();

        match (code, self.culprit) {
            (Code::MemberDown | Code::MemberUnreachable, Some(id)) => {
                offer_removal(self.input, id, finding)
            }
            _ => finding,
        }
    }

    fn targets(&self) -> BTreeSet<&str> {
        self.edges.iter().map(|edge| edge.to).collect()
    }

    fn sources(&self) -> BTreeSet<&str> {
        self.edges.iter().map(|edge| edge.from).collect()
    }

    fn involved_members(&self) -> BTreeSet<&str> {
        &self.sources() | &self.targets()
    }

    /// Lines such as `n1 and n2 to n3 at URL, for 12 s: REASON`.
    fn evidence_lines(&self) -> Vec<String> {
        let mut groups: BTreeMap<_, Vec<&LinkEdge<'_>>> = BTreeMap::new();
        for edge in &self.edges {
            let key = (
                self.input.member_name(edge.to),
                &edge.link.url,
                &edge.link.why,
            );
            groups.entry(key).or_default().push(edge);
        }

        groups
            .into_iter()
            .map(|((to, url, reason), edges)| {
                let from = self.input.format_names(edges.iter().map(|edge| edge.from));
                let failing_ms = edges
                    .iter()
                    .filter_map(|edge| edge.link.changed_ms_ago)
                    .max();
                let lookup = edges
                    .iter()
                    .find_map(|edge| edge.link.lookup_error.as_ref());
                let lookup = lookup.map_or(String::new(), |error| {
                    format!("; its name cannot be looked up: {error}")
                });
                format!(
                    "{from} to {to} at {url}, for {}: {reason}{lookup}",
                    format_duration_ms(failing_ms.unwrap_or(0))
                )
            })
            .collect()
    }

    /// The text and the remedy for a fault that lies in a member or at its address; `None` for a
    /// fault in the network.
    fn describe_member_fault(&self, code: Code) -> Option<(String, String)> {
        let name = self.input.format_names(self.targets());
        let silence_text =
            |cause: &str| describe_silence(self.input, self.culprit.unwrap_or_default(), cause);

        let (text, fix) = match code {
            Code::MemberDown => (
                silence_text(": nothing listens on its peer port"),
                "Start it again: the end of its log says why it stopped. If it is running, check its --listen-peer-urls and its firewall.",
            ),
            Code::MemberUnreachable => (
                silence_text(": its machine is down, or cut off"),
                "Start it again, or repair its network.",
            ),
            Code::MemberHangs => (
                silence_text(": its machine accepts connections, but it does not answer"),
                "Its process may be paused, have a CPU limit that is far too low, or wait for memory or a disk: see its state in `ps`, and the `cpu.stat` of its cgroup. Resume it, raise the limit, or restart it. If the process runs normally, its link may be extremely slow or, with TLS, drop large packets.",
            ),
            Code::MemberStarting => (
                format!("{name} is still starting"),
                "Its /readyz and its log say what it waits for.",
            ),
            Code::MemberLostData => (
                format!(
                    "{name} has lost its data, or runs with another data directory: a new node has its name and address"
                ),
                match self.input.cluster.leader {
                    Some(_) => {
                        "If its data directory still exists, start it with that. Otherwise a node with --join and an empty directory replaces it once it has caught up. With --initial-cluster, run `quorate member remove` and `quorate member add` first."
                    }
                    None => {
                        "The new node has no vote, and only a leader can admit it. If the data directory still exists, start the member with that."
                    }
                },
            ),
            Code::PeerPortClosed => (
                format!("{name} runs, but accepts no new connections from the other members"),
                "Open its peer port in the firewall, and check that its --listen-peer-urls covers that address.",
            ),
            Code::OtherCluster => (
                format!(
                    "A node of another cluster runs at the address of {name}. Its clients read and write that cluster's data, not this one's."
                ),
                "Stop that node, unless the address is wrong. It may have bootstrapped its own cluster on an empty disk: move its directory aside to keep what was written there, and start the member with its old data, or with --join. If `quorate recover` or a restore has created it to replace this cluster, stop this cluster instead.",
            ),
            Code::WrongAddress => (
                format!("Something other than the peer port of {name} answers at its address"),
                "Make its --listen-peer-urls agree with its peer URL in `quorate member list`, in port and in http or https. If the URL is wrong, correct it with `quorate member update`.",
            ),
            _ => return None,
        };
        Some((text, fix.to_owned()))
    }

    /// The text and the remedy for a fault in the network between members.
    fn describe_link_fault(&self, code: Code) -> (String, String) {
        let links = self.format_links();
        let (text, fix) = match code {
            Code::CannotConnect => (
                format!(
                    "{} cannot open connections to the other members",
                    self.input.format_names(self.sources())
                ),
                "Check its firewall's rules for outgoing connections, and its routes.",
            ),
            Code::LinkDropsLargePackets => (
                format!("Large packets are lost on {links}, while small ones pass"),
                "Check the MTU of the interfaces and tunnels along the path, for example with `ping -M do -s 1472 HOST`, and that ICMP is not filtered.",
            ),
            Code::LinkSlow => (
                format!("Round trips are too long for the election timeout on {links}"),
                "Look for congestion, lost packets, or a machine without free CPU time. If distance is the cause, raise --election-timeout and --heartbeat-interval on all members.",
            ),
            Code::LinkBandwidthLow => (
                format!("Throughput is too low on {links}"),
                "Look for a rate limit, other traffic that fills the link, or lost packets.",
            ),
            Code::LinkLosesPackets => (
                format!("Packets are lost on {links}"),
                "Measure the loss with `mtr HOST`, and look for errors and drops in `ip -s link`, on the switches, and in the firewall's connection table.",
            ),
            Code::TlsFails => (
                format!("TLS fails on {links}"),
                "In each line, \"our\" is the first member and \"the other side\" the second. Replace the --peer-cert-file that is faulty, or add the missing CA to the --peer-trusted-ca-file of the side that does not trust it: neither needs a restart. If a date is the reason, check the clocks too.",
            ),
            _ => return self.describe_broken_links(),
        };
        (text, fix.to_owned())
    }

    fn describe_broken_links(&self) -> (String, String) {
        if self
            .edges
            .iter()
            .all(|edge| !is_target_alive(self.input, edge))
        {
            let from = self.input.format_names(self.sources());
            let to = self.input.format_names(self.targets());
            return (
                format!(
                    "{from} cannot reach {to}: either that side is down, or the network between the two sides has failed"
                ),
                format!(
                    "Ask the other side with --endpoints. If it is down, start it; if it answers, check the network of {from}."
                ),
            );
        }

        let fix = "The members are running, so check the firewalls and routes at both ends, and between them.";
        (
            format!("No connection can be opened on {}", self.format_links()),
            fix.to_owned(),
        )
    }

    /// A phrase such as `the links of n1` or `the link between n1 and n2`.
    fn format_links(&self) -> String {
        if let Some(culprit) = self.culprit {
            return format!("the links of {}", self.input.member_name(culprit));
        }

        let pairs = self
            .edges
            .iter()
            .map(|edge| self.input.format_names([edge.from, edge.to]));
        let pairs: Vec<String> = BTreeSet::from_iter(pairs).into_iter().collect();
        // n members have n * (n - 1) / 2 links between them.
        let member_count = self.involved_members().len();
        let is_every_pair_affected = || pairs.len() * 2 == member_count * (member_count - 1);
        match &pairs[..] {
            [pair] => format!("the link between {pair}"),
            _ if is_every_pair_affected() => {
                format!(
                    "all links between {}",
                    self.input.format_names(self.involved_members())
                )
            }
            _ => format!("the links between {}", pairs.join(", between ")),
        }
    }
}
