//! Findings about DNS lookups of the members' host names.
//!
//! A `LinkEdge` is the result of one member's probes of another.

use std::{collections::BTreeSet, net::IpAddr};

use kv_process::words::join_with_and;

use super::{
    finding::{Code, Finding},
    input::{DiagnosisInput, LinkEdge},
};
use crate::overview::evidence::{LinkState, ProbeFault};

/// A finding if another member reaches the target of this faulty link at other addresses.
pub(super) fn check_address_mismatch(
    input: &DiagnosisInput<'_>,
    edge: &LinkEdge<'_>,
    healthy: &[LinkEdge<'_>],
) -> Option<Finding> {
    let addresses_used = &edge.link.addresses;
    if addresses_used.is_empty() {
        return None;
    }
    let other = healthy.iter().find(|other| {
        let working_addresses = &other.link.addresses;
        other.to == edge.to
            && !working_addresses.is_empty()
            && !working_addresses
                .iter()
                .any(|address| addresses_used.contains(address))
    })?;

    let format_addresses = |addresses: &[IpAddr]| {
        join_with_and(&Vec::from_iter(addresses.iter().map(IpAddr::to_string)))
    };
    let from = input.member_name(edge.from);
    let to = input.member_name(edge.to);
    let text = format!(
        "{from} looks for {to} at {}, but {} reaches it at {}",
        format_addresses(addresses_used),
        input.member_name(other.from),
        format_addresses(&other.link.addresses)
    );
    let fix = format!(
        "Look for an old entry in /etc/hosts on {from}, or in the cache of its name server."
    );

    let mut finding = Finding::warning(Code::DnsDiffers, text, fix)
        .with_suspects([edge.from])
        .with_evidence([format!(
            "{from} to {to} at {}: {}",
            edge.link.url, edge.link.why
        )]);
    // `links` lists the faulty links, each as the IDs of the connecting member and of its peer.
    finding.links = vec![[edge.from, edge.to].map(str::to_owned)];
    Some(finding)
}

/// A finding if members cannot look up the names of others. It ignores targets that are down: in
/// Docker and Kubernetes, the name disappears with the member, which says nothing about the name
/// servers.
pub(super) fn check_lookup_failures(
    input: &DiagnosisInput<'_>,
    edges: &[LinkEdge<'_>],
    is_target_alive: impl Fn(&LinkEdge<'_>) -> bool,
) -> Option<Finding> {
    // `Foreign` means that something other than the target's peer port answers. A link is `Unsure`
    // if it has not been probed yet, or its probes have only just begun to fail.
    let may_target_be_down = |edge: &LinkEdge<'_>| match edge.link.state {
        LinkState::Faulty(ProbeFault::Refused | ProbeFault::Unreachable | ProbeFault::Foreign) => {
            !is_target_alive(edge)
        }
        state => state == LinkState::Unsure,
    };
    let failing = edges
        .iter()
        .filter(|edge| edge.link.lookup_error.is_some() && !may_target_be_down(edge));

    let sources: BTreeSet<&str> = failing.clone().map(|edge| edge.from).collect();
    let targets: BTreeSet<&str> = failing.clone().map(|edge| edge.to).collect();
    let errors: BTreeSet<&String> = failing
        .clone()
        .filter_map(|edge| edge.link.lookup_error.as_ref())
        .collect();
    let without_address: Vec<&LinkEdge<'_>> = failing
        .clone()
        .filter(|edge| edge.link.fault() == Some(ProbeFault::NoAddress))
        .collect();
    let urls: BTreeSet<&String> = failing.map(|edge| &edge.link.url).collect();
    if urls.is_empty() {
        return None;
    }

    let effect = if without_address.is_empty() {
        "The last addresses still work, but a member that restarts or moves will not be found"
    } else {
        "Without an earlier address, there is no connection"
    };
    let from = input.format_names(sources.iter().copied());
    let to = input.format_names(targets.iter().copied());

    let mut finding = Finding::warning(
        Code::DnsFails,
        format!("DNS lookup fails: {from} cannot look up the address of {to}. {effect}."),
        "If the name belongs to a stopped container or pod, start it again. Otherwise, check DNS with `getent hosts NAME` on those machines, and restart no member until that works.",
    )
    .with_suspects(&sources | &targets)
    .with_evidence([format!("{}: {}", join_with_and(&Vec::from_iter(&urls)), join_with_and(&Vec::from_iter(errors)))]);
    finding.links = without_address
        .iter()
        .map(|edge| [edge.from, edge.to].map(str::to_owned))
        .collect();
    Some(finding)
}
