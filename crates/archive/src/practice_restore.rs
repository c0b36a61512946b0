//! Finds timelines that a restore must not take by default, because they may come from a practice
//! restore: a copy of production that an operator started only to test the backups.
//!
//! If production keeps running beside such a copy, their timelines conflict, see
//! `timeline_selection`. If production is down, the test looks like a real restore. So a restored
//! cluster counts as the successor only if it has taken over a peer URL of its predecessor.

use crate::{Point, Timeline};

/// The earlier timelines that `chosen` has superseded through a restore, a recovery or a rollback,
/// and that may also contain `point`. `timelines` are in the order of
/// [`crate::Archive::timelines`].
pub fn superseded_timelines<'a>(
    timelines: &'a [Timeline],
    chosen: &Timeline,
    point: Point,
) -> Vec<&'a Timeline> {
    timelines
        .iter()
        .take_while(|earlier| earlier.number != chosen.number)
        // `replaced_by` is set by a forced promotion, which discards the timeline on purpose.
        .filter(|earlier| earlier.replaced_by.is_none() && !earlier.backups.is_empty())
        .filter(|earlier| !is_failover(chosen, earlier) && may_contain(earlier, point))
        .collect()
}

/// Whether a timeline may have the point. Only a revision beyond its head is ruled out.
fn may_contain(timeline: &Timeline, point: Point) -> bool {
    match (point, &timeline.head) {
        (Point::Revision(revision), Some(head)) => revision <= head.to.revision,
        _ => true,
    }
}

/// The numbers of the [`superseded_timelines`] whose servers `chosen` has not taken over. Only an
/// operator can choose between those and `chosen`. Releases up to 0.1.4 recorded no peer URLs, so
/// their timelines are never among them.
pub fn alternative_timelines(timelines: &[Timeline], chosen: &Timeline, point: Point) -> Vec<u32> {
    let has_peer_urls = |timeline: &Timeline| peer_url_hashes(timeline).next().is_some();
    if !has_peer_urls(chosen) {
        return Vec::new();
    }

    let deployment = timelines_in_deployment(timelines, chosen);
    superseded_timelines(timelines, chosen, point)
        .into_iter()
        .filter(|earlier| has_peer_urls(earlier) && !deployment.contains(&earlier.number))
        .map(|earlier| earlier.number)
        .collect()
}

/// The numbers of the timelines that belong to the same deployment as `start`: those that are
/// connected to it, directly or transitively, by a failover or a shared peer URL.
fn timelines_in_deployment(timelines: &[Timeline], start: &Timeline) -> Vec<u32> {
    let mut connected = vec![start.number];
    let mut unvisited = vec![start];

    while let Some(timeline) = unvisited.pop() {
        for other in timelines {
            if !connected.contains(&other.number)
                && (is_failover(timeline, other) || shares_peer_url(timeline, other))
            {
                connected.push(other.number);
                unvisited.push(other);
            }
        }
    }
    connected
}

/// Whether only promotions, planned or forced, lead from `earlier` to `later`.
fn is_failover(later: &Timeline, earlier: &Timeline) -> bool {
    let lineages = later.lineage().zip(earlier.lineage());
    lineages.is_some_and(|(later, earlier)| later.id == earlier.id || later.replaces(earlier))
}

fn shares_peer_url(timeline: &Timeline, other: &Timeline) -> bool {
    peer_url_hashes(timeline)
        .any(|peer| peer_url_hashes(other).any(|other_peer| other_peer == peer))
}

/// The hashed peer URLs that a timeline's backups record.
///
/// Backups without a lineage are skipped. Both a failover and a practice restore change the URLs,
/// and only the lineage tells them apart.
fn peer_url_hashes(timeline: &Timeline) -> impl Iterator<Item = &String> {
    let backups = timeline
        .backups
        .iter()
        .filter(|backup| backup.lineage.is_some());
    backups.flat_map(|backup| &backup.peers)
}
