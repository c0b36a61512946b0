//! Reads a point of an archive that is in the past of a running cluster.

use std::time::{Duration, UNIX_EPOCH};

use kv_archive::{Point, Reached, Restored, Timeline};
use kv_client::{Client, When};

use super::source::{ReadFlags, point_of, read_from};
use crate::exit::{Exit, Failure};

const HINT: &str = "nothing was changed; to read values from another lineage, select its timeline with --timeline: `archive list URL` shows them";

/// Another history has other values at the same revisions and times, so it is read only if
/// `--timeline` names it.
pub(crate) async fn read_own(
    client: &Client,
    url: &str,
    read: &ReadFlags,
    to: When,
) -> Result<Restored, Failure> {
    let archive = read.open(url)?;
    let point = point_of(Some(to))?;
    let dir = std::env::temp_dir();
    let mut timelines = read.timelines(&archive).await?;
    if read.timeline.is_some() {
        return read_from(&archive, &timelines, point, &dir).await;
    }
    let (cluster, copies) = client.cluster_with_copies().await?;
    let is_own = |id: u64| copies.history == Some(format!("{id:x}"));
    let own = timelines
        .iter()
        .filter_map(Timeline::lineage)
        .find(|lineage| is_own(lineage.id))
        .cloned();
    // The last revision of a timeline that the cluster has had too.
    let shared = |timeline: &Timeline| match timeline.lineage() {
        Some(theirs) => own.as_ref()?.last_shared_revision(theirs.id),
        None => (timeline.cluster_id() == u64::from_str_radix(&cluster.cluster_id, 16).ok())
            .then_some(i64::MAX),
    };
    timelines.retain(|timeline| shared(timeline).is_some());
    if timelines.is_empty() {
        return Err(Failure::new(
            Exit::Other,
            format!("{archive} has no timeline of this cluster's lineage"),
            HINT,
        ));
    }
    let restored = read_from(&archive, &timelines, point, &dir).await?;
    let through = timelines
        .iter()
        .find(|timeline| timeline.number == restored.timeline)
        .and_then(shared);
    match through.filter(|through| restored.reached.revision > *through) {
        None => check_not_behind(client, point, restored.reached)
            .await
            .map(|()| restored),
        Some(through) => {
            let what = format!(
                "that point is {} in timeline {}, from which this cluster diverged after revision {through}",
                restored.reached, restored.timeline
            );
            Err(Failure::new(Exit::Other, what, HINT))
        }
    }
}

/// Fails if the cluster has writes up to the wanted time that the archive lacks. Keys would
/// otherwise go back further than was asked for.
async fn check_not_behind(client: &Client, point: Point, reached: Reached) -> Result<(), Failure> {
    let unix_ms = match point {
        Point::Time(unix_ms) if unix_ms > reached.unix_ms => unix_ms,
        _ => return Ok(()),
    };
    let time = When::At(UNIX_EPOCH + Duration::from_millis(unix_ms));
    match client.revision_at(time).await {
        Ok(moment) if moment.revision > reached.revision => Err(Failure::new(
            Exit::Other,
            format!(
                "the cluster had revision {} at that time, but the archive reaches only {}",
                moment.revision, reached
            ),
            "nothing was changed; the cluster still has that point, so omit --from",
        )),
        // The cluster has usually compacted that time, which is why the archive is read.
        _ => Ok(()),
    }
}
