//! Findings about DNS lookups of the members' host names.

use std::{collections::BTreeSet, net::IpAddr};

use kv_process::words::list;

use super::{
    case::{Case, Edge},
    finding::{Code, Finding},
};
use crate::overview::evidence::{LinkState, ProbeFault};

/// Whether a member reaches the target of this faulty link at other addresses.
pub(super) fn differing(case: &Case<'_>, edge: &Edge<'_>, healthy: &[Edge<'_>]) -> Option<Finding> {
    let own = &edge.link.addresses;
    let is_elsewhere = |other: &&Edge<'_>| {
        let theirs = &other.link.addresses;
        other.to == edge.to
            && !theirs.is_empty()
            && !theirs.iter().any(|address| own.contains(address))
    };
    let other = healthy
        .iter()
        .find(is_elsewhere)
        .filter(|_| !own.is_empty())?;
    let words =
        |addresses: &[IpAddr]| list(&Vec::from_iter(addresses.iter().map(IpAddr::to_string)));
    let from = case.name(edge.from);
    let to = case.name(edge.to);
    let text = format!(
        "{from} looks for {to} at {}, but {} reaches it at {}",
        words(own),
        case.name(other.from),
        words(&other.link.addresses)
    );
    let fix = format!(
        "Look for an old entry in /etc/hosts on {from}, or in the cache of its name server."
    );
    let mut finding = Finding::warning(Code::DnsDiffers, text, fix)
        .suspects([edge.from])
        .evidence([format!(
            "{from} to {to} at {}: {}",
            edge.link.url, edge.link.why
        )]);
    finding.links = vec![[edge.from, edge.to].map(str::to_owned)];
    Some(finding)
}

/// The name of a member that is down may be gone with it, as in Docker and Kubernetes, which says
/// nothing about the name servers.
pub(super) fn failing(
    case: &Case<'_>,
    edges: &[Edge<'_>],
    runs: impl Fn(&Edge<'_>) -> bool,
) -> Option<Finding> {
    let is_explained = |edge: &Edge<'_>| match edge.link.state {
        LinkState::Faulty(ProbeFault::Refused | ProbeFault::Unreachable | ProbeFault::Foreign) => {
            !runs(edge)
        }
        state => state == LinkState::Unsure,
    };
    let failing = edges
        .iter()
        .filter(|edge| edge.link.lookup_error.is_some() && !is_explained(edge));
    let sources: BTreeSet<&str> = failing.clone().map(|edge| edge.from).collect();
    let targets: BTreeSet<&str> = failing.clone().map(|edge| edge.to).collect();
    let errors: BTreeSet<&String> = failing
        .clone()
        .filter_map(|edge| edge.link.lookup_error.as_ref())
        .collect();
    let unknown: Vec<&Edge<'_>> = failing
        .clone()
        .filter(|edge| edge.link.fault() == Some(ProbeFault::NoAddress))
        .collect();
    let urls: BTreeSet<&String> = failing.map(|edge| &edge.link.url).collect();
    let effect = if unknown.is_empty() {
        "The last addresses still work, but a member that restarts or moves will not be found"
    } else {
        "Without an earlier address, there is no connection"
    };
    let from = case.names(sources.iter().copied());
    let to = case.names(targets.iter().copied());
    let mut finding = Finding::warning(
        Code::DnsFails,
        format!("DNS lookup fails: {from} cannot look up the address of {to}. {effect}."),
        "If the name belongs to a stopped container or pod, start it again. Otherwise, check DNS with `getent hosts NAME` on those machines, and restart no member until that works.",
    )
    .suspects(&sources | &targets)
    .evidence([format!("{}: {}", list(&Vec::from_iter(&urls)), list(&Vec::from_iter(errors)))]);
    finding.links = unknown
        .iter()
        .map(|edge| [edge.from, edge.to].map(str::to_owned))
        .collect();
    (!urls.is_empty()).then_some(finding)
}
