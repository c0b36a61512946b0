//! Decides which member is to blame for a faulty link. One link has two ends, so it takes a
//! majority to blame a member: a majority that is connected within itself, and whose links with
//! that member all fail.

use std::collections::BTreeSet;

use super::input::{DiagnosisInput, LinkEdge};

/// The members that are to blame for faulty links.
pub(super) struct LinkBlame<'a> {
    /// Members to which a majority cannot connect.
    pub inbound_failing: BTreeSet<&'a str>,
    /// Members that cannot connect to a majority.
    pub outbound_failing: BTreeSet<&'a str>,
}

impl<'a> LinkBlame<'a> {
    /// Assigns blame from the working and the faulty links. A link may be in neither list.
    pub(super) fn new(
        input: &DiagnosisInput<'a>,
        healthy: &[LinkEdge<'a>],
        faulty: &[LinkEdge<'a>],
    ) -> LinkBlame<'a> {
        // A suspect is blamed if the peers that count against it are a majority of the voters.
        let find_blamed = |suspect_and_peer: fn(&LinkEdge<'a>) -> (&'a str, &'a str)| {
            faulty
                .iter()
                .map(suspect_and_peer)
                .map(|(suspect, _peer)| suspect)
                .filter(|id| {
                    let links = faulty
                        .iter()
                        .map(suspect_and_peer)
                        .filter(|(suspect, _)| suspect == id);
                    let peers = links.map(|(_, peer)| peer);
                    input.is_majority(
                        peers.filter(|peer| counts_against_suspect(input, healthy, peer, id)),
                    )
                })
                .collect()
        };

        LinkBlame {
            inbound_failing: find_blamed(|edge| (edge.to, edge.from)),
            outbound_failing: find_blamed(|edge| (edge.from, edge.to)),
        }
    }

    /// The blamed end of a link, preferably one that is blamed for this direction.
    pub(super) fn culprit(&self, edge: &LinkEdge<'a>) -> Option<&'a str> {
        let blamed_for_this_direction = self
            .inbound_failing
            .get(edge.to)
            .or(self.outbound_failing.get(edge.from));
        let blamed_for_any_direction = [edge.to, edge.from]
            .into_iter()
            .find(|id| self.inbound_failing.contains(id) || self.outbound_failing.contains(id));
        blamed_for_this_direction
            .copied()
            .or(blamed_for_any_direction)
    }
}

/// Whether the faulty link between `member` and `suspect` counts against the suspect. It does if
/// the member is connected in both directions with a majority that excludes the suspect.
fn counts_against_suspect(
    input: &DiagnosisInput<'_>,
    healthy: &[LinkEdge<'_>],
    member: &str,
    suspect: &str,
) -> bool {
    // A member without evidence has not responded to the latest polls.
    if !input.evidence.contains_key(member) {
        return false;
    }

    // After a pause of the member, its links recover one by one. The last of them must not count
    // against a suspect that is running. A silent suspect is blamed without this delay.
    let suspect_responds = input.evidence.contains_key(suspect);
    let usable_links = healthy
        .iter()
        .filter(|edge| edge.from != suspect && edge.to != suspect)
        .filter(|edge| !(suspect_responds && edge.has_just_recovered()));

    let outbound = usable_links.clone().filter(|edge| edge.from == member);
    let inbound = usable_links.filter(|edge| edge.to == member);
    input.is_majority(outbound.map(|edge| edge.to).chain([member]))
        && input.is_majority(inbound.map(|edge| edge.from).chain([member]))
}
