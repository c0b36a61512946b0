//! Computes how many arbitrary voters a cluster can lose. The leader only knows its own links, but
//! a successor depends on the others.
//!
//! `DiagnosisInput` holds the members' health reports. A reporter is a member that has sent its
//! measurements (`evidence`), and an edge is a probed link from one member to another.

use super::{input::DiagnosisInput, summary::is_responding};
use crate::{data_dir::quota::FREE_BYTES_MIN, overview::evidence::ProbeFault};

/// With more voters, trying every subset of them takes too long, so any broken link makes the
/// tolerance 0.
const EXHAUSTIVE_SEARCH_VOTERS_MAX: usize = 12;

/// The failure tolerance, which never exceeds the leader's own figure `leader_tolerance`.
pub(in crate::overview) fn failure_tolerance(
    input: &DiagnosisInput<'_>,
    leader_tolerance: i64,
) -> i64 {
    let held = input.held_followers();
    let members = input.cluster.members.iter();
    // A stalled member stores no new entries.
    let working = members.filter(|member| {
        input.is_voter(&member.id) && is_responding(member) && member.health != "stalled"
    });
    let usable_voters: Vec<&str> = working
        .map(|member| &*member.id)
        .filter(|id| !has_unusable_disk(input, id) && !held.contains(id))
        .collect();

    let mut broken = input.edges();
    // Ignore peer URLs that Raft does not use, and faults that only slow a link down. A link that
    // `is_blocked` is unusable for Raft, even if its probes only report it as slow.
    broken.retain(|edge| !edge.link.is_unused);
    broken.retain(|edge| {
        edge.link
            .fault()
            .is_some_and(|fault| edge.link.is_blocked || !causes_only_delay(fault))
    });
    let is_broken = |voter: usize, peer: usize| {
        let voter = usable_voters[voter];
        let peer = usable_voters[peer];
        broken
            .iter()
            .any(|edge| [(voter, peer), (peer, voter)].contains(&(edge.from, edge.to)))
    };

    let quorum = input.cluster.voters / 2 + 1;
    let link_tolerance = match usable_voters.len() {
        _ if broken.is_empty() => usable_voters.len().saturating_sub(quorum),
        count @ ..=EXHAUSTIVE_SEARCH_VOTERS_MAX => worst_case_tolerance(count, quorum, is_broken),
        _ => 0,
    };

    // A held voter answers heartbeats, so the leader's figure includes it.
    let held_voters = held.iter().filter(|id| input.is_voter(id)).count();
    let release_tolerance = input.cluster.voters as i64 - (held_voters + quorum) as i64;

    // `link_tolerance` is never negative, because open connections may still work on a link whose
    // probes fail. Only the leader's reports can show that there is no quorum.
    leader_tolerance
        .min(link_tolerance as i64)
        .min(release_tolerance)
}

/// Whether the member reports a stalled or full disk.
fn has_unusable_disk(input: &DiagnosisInput<'_>, id: &str) -> bool {
    input.reporters().any(|reporter| {
        let evidence = reporter.evidence;
        let is_stalled =
            evidence.log_disk.stalled_ms.is_some() || evidence.store_disk.stalled_ms.is_some();
        let is_full = reporter
            .node
            .free_bytes
            .is_some_and(|free| free < FREE_BYTES_MIN);
        reporter.id == id && (is_stalled || is_full)
    })
}

fn causes_only_delay(fault: ProbeFault) -> bool {
    matches!(
        fault,
        ProbeFault::Slow | ProbeFault::LowBandwidth | ProbeFault::Lossy
    )
}

/// The largest n such that, whichever n voters are lost, one of the rest still reaches a quorum.
/// `is_broken` takes the indexes of two voters.
fn worst_case_tolerance(
    voters: usize,
    quorum: usize,
    is_broken: impl Fn(usize, usize) -> bool,
) -> usize {
    // Sets of voters are bit masks. For each voter, this has the voters that it reaches.
    let reachable: Vec<u32> = (0..voters)
        .map(|voter| {
            (0..voters)
                .filter(|peer| !is_broken(voter, *peer))
                .map(|peer| 1_u32 << peer)
                .sum()
        })
        .collect();
    let can_lead = |voter: usize, lost: u32| {
        let has_survived = lost & (1 << voter) == 0;
        let reachable_survivors = (reachable[voter] & !lost).count_ones() as usize;
        has_survived && reachable_survivors >= quorum
    };

    // Try every set of lost voters, and find the smallest that leaves no possible leader.
    let fatal_losses =
        (0..1_u32 << voters).filter(|lost| !(0..voters).any(|voter| can_lead(voter, *lost)));
    fatal_losses
        .map(u32::count_ones)
        .min()
        .unwrap_or(0)
        .saturating_sub(1) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tolerance_assumes_the_worst_case_loss() {
        for (voters, broken, expected) in [
            (3, &[][..], 1),
            (3, &[(0, 1)], 0),
            (3, &[(0, 1), (0, 2), (1, 2)], 0),
            (5, &[], 2),
            (5, &[(0, 1)], 2),
            (5, &[(0, 1), (0, 2)], 1),
            (5, &[(0, 1), (0, 2), (0, 3), (0, 4)], 1),
            (5, &[(0, 2), (0, 3), (1, 2), (1, 3)], 0),
        ] {
            let is_broken = |a: usize, b: usize| broken.contains(&(a.min(b), a.max(b)));
            assert_eq!(
                worst_case_tolerance(voters, voters / 2 + 1, is_broken),
                expected,
                "{broken:?}"
            );
        }
    }
}
