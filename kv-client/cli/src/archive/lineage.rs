//! Restores an earlier state of a running cluster from an archive, and ensures that this state
//! belongs to the cluster's own lineage.
//!
//! `Reached` is the revision and time at which a restore has ended.

use std::time::{Duration, UNIX_EPOCH};

use kv_archive::{Point, Reached, Restored, Timeline};
use kv_client::{Client, When};

use super::source::{ReadFlags, resolve_point, restore_point};
use crate::exit::{Exit, Failure};

const OTHER_LINEAGE_HINT: &str = "nothing was changed; to read values from another lineage, select its timeline with --timeline: `archive list URL` shows them";

/// Restores a point of the cluster's lineage. Another lineage has other values at the same
/// revisions and times, so it is read only if `--timeline` names it.
pub(crate) async fn restore_from_cluster_lineage(
    client: &Client,
    url: &str,
    read_flags: &ReadFlags,
    when: When,
) -> Result<Restored, Failure> {
    let archive = read_flags.open(url)?;
    let point = resolve_point(Some(when))?;
    let scratch_dir = std::env::temp_dir();
    let mut timelines = read_flags.timelines(&archive).await?;
    if read_flags.timeline.is_some() {
        return restore_point(&archive, &timelines, point, &scratch_dir).await;
    }

    let (cluster, archive_and_standby) = client.cluster_with_copies().await?;
    let cluster_lineage_id = archive_and_standby.history;
    let cluster_lineage = timelines
        .iter()
        .filter_map(Timeline::lineage)
        .find(|lineage| cluster_lineage_id == Some(format!("{:x}", lineage.id)))
        .cloned();

    // The last revision that a timeline shares with the cluster: `i64::MAX` if they have not
    // diverged, and `None` if they are unrelated.
    let last_shared_revision = |timeline: &Timeline| match timeline.lineage() {
        Some(lineage) => cluster_lineage.as_ref()?.last_shared_revision(lineage.id),
        // Timelines of old releases record no lineage, so only the cluster ID can be compared.
        None => {
            let cluster_id = u64::from_str_radix(&cluster.cluster_id, 16).ok();
            (timeline.cluster_id() == cluster_id).then_some(i64::MAX)
        }
    };
    timelines.retain(|timeline| last_shared_revision(timeline).is_some());
    if timelines.is_empty() {
        return Err(Failure::new(
            Exit::Other,
            format!("{archive} has no timeline of this cluster's lineage"),
            OTHER_LINEAGE_HINT,
        ));
    }

    let restored = restore_point(&archive, &timelines, point, &scratch_dir).await?;
    // A timeline's revisions after the fork are writes that this cluster never had.
    let fork_revision = timelines
        .iter()
        .find(|timeline| timeline.number == restored.timeline)
        .and_then(last_shared_revision);
    if let Some(fork_revision) = fork_revision
        && restored.reached.revision > fork_revision
    {
        let message = format!(
            "that point is {} in timeline {}, from which this cluster diverged after revision {fork_revision}",
            restored.reached, restored.timeline
        );
        return Err(Failure::new(Exit::Other, message, OTHER_LINEAGE_HINT));
    }

    check_archive_covers_time(client, point, restored.reached).await?;
    Ok(restored)
}

/// Fails if the cluster has writes up to the requested time that the archive lacks. Keys would
/// otherwise be reverted to an earlier state than was requested.
async fn check_archive_covers_time(
    client: &Client,
    point: Point,
    reached: Reached,
) -> Result<(), Failure> {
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
