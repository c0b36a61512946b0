//! Computes how many arbitrary voters a cluster can lose. The leader only knows its own links, but
//! a successor depends on the others.

use super::{case::Case, summary::responds};
use crate::{data_dir::quota::FREE_BYTES_MIN, overview::evidence::ProbeFault};

/// With more voters, trying all choices takes too long, and any broken link counts as the worst
/// case.
const VOTERS_MAX: usize = 12;

/// The failure tolerance, which never exceeds the leader's own figure `by_leader`.
pub(in crate::overview) fn tolerance(case: &Case<'_>, by_leader: i64) -> i64 {
    let members = case.cluster.members.iter();
    let working = members
        .filter(|member| case.votes(&member.id) && responds(member) && member.health != "stalled");
    let is_unfit = |id: &str| {
        case.reporters().any(|it| {
            let is_stalled = it
                .evidence
                .log_disk
                .stalled_ms
                .or(it.evidence.store_disk.stalled_ms)
                .is_some();
            it.id == id
                && (is_stalled || it.node.free_bytes.is_some_and(|free| free < FREE_BYTES_MIN))
        })
    };
    let fit: Vec<&str> = working
        .map(|member| &*member.id)
        .filter(|id| !is_unfit(id))
        .collect();
    let mut broken = case.edges();
    broken.retain(|edge| !edge.link.is_unused);
    let only_delays = |fault| {
        matches!(
            fault,
            ProbeFault::Slow | ProbeFault::LowBandwidth | ProbeFault::Lossy
        )
    };
    broken.retain(|edge| {
        edge.link
            .fault()
            .is_some_and(|fault| edge.link.is_blocked || !only_delays(fault))
    });
    let is_broken = |one: usize, other: usize| {
        let one = fit[one];
        let other = fit[other];
        broken
            .iter()
            .any(|edge| [(one, other), (other, one)].contains(&(edge.from, edge.to)))
    };
    let quorum = case.cluster.voters / 2 + 1;
    let by_links = match fit.len() {
        _ if broken.is_empty() => fit.len().saturating_sub(quorum),
        count @ ..=VOTERS_MAX => spare(count, quorum, is_broken),
        _ => 0,
    };
    // Connections that are open may still work, so only the leader can say that there is no quorum.
    by_leader.min(by_links as i64)
}

/// The largest number of these voters after whose loss one of the rest always reaches a quorum.
fn spare(voters: usize, quorum: usize, is_broken: impl Fn(usize, usize) -> bool) -> usize {
    let reach = |one| {
        (0..voters)
            .filter(|other| !is_broken(one, *other))
            .map(|other| 1_u32 << other)
            .sum()
    };
    let reaches: Vec<u32> = (0..voters).map(reach).collect();
    let can_lead = |one: usize, lost: u32| {
        lost & (1 << one) == 0 && (reaches[one] & !lost).count_ones() as usize >= quorum
    };
    let fatal = (0..1_u32 << voters).filter(|lost| !(0..voters).any(|one| can_lead(one, *lost)));
    fatal
        .map(u32::count_ones)
        .min()
        .unwrap_or(0)
        .saturating_sub(1) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_choice_of_voters_counts() {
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
                spare(voters, voters / 2 + 1, is_broken),
                expected,
                "{broken:?}"
            );
        }
    }
}
