//! Keeps clients away from an empty cluster whose archive has data.
//!
//! Such a cluster has lost all its disks, or has the wrong URL. Its clients would conclude that their keys are deleted and their locks
//! free. A cluster that has data never waits for its archive.

use std::{sync::atomic::Ordering, time::Duration};

use kv_archive::{Archive, ArchiveError};
use kv_core::State;
use tokio::time::{sleep, timeout};

use crate::{
    cluster::status::Check,
    node::{Node, change_stream::POLL_INTERVAL},
};

/// An archive that cannot be read within this time does not keep a new cluster from serving.
const EMPTY_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

const NEEDS_RESTORE: &str = "this cluster is empty, but its archive has data, so it serves no clients: stop all members, move their \
    data directories aside, and restore the archive with `quorate snapshot restore`. To begin empty, restart them with another \
    --archive URL";

/// The readiness check that fails while this node refuses clients.
pub(crate) fn failed_check(node: &Node) -> Option<Check> {
    let needs_restore = node.inner.copies.needs_restore.load(Ordering::Relaxed);
    needs_restore.then(|| Check {
        name: "archive",
        failure: Some(NEEDS_RESTORE.to_owned()),
    })
}

/// Returns once the archive is no reason to refuse clients. The node must have caught up.
pub(crate) async fn wait_until_allowed(node: &Node, archive: &Archive) {
    if !is_new_and_empty(node) || !is_known_to_have_data(archive).await {
        return;
    }

    // The other members may have begun to serve, and archived their first writes.
    let has_caught_up = node
        .inner
        .read_index
        .catch_up(node.limits().request_timeout)
        .await;
    if !is_new_and_empty(node) {
        return;
    }
    if has_caught_up {
        tracing::error!(%archive, "{NEEDS_RESTORE}");
    }

    node.inner.copies.needs_restore.store(true, Ordering::Relaxed);
    // A member without --archive, or of an earlier release, can still accept a write.
    while is_new_and_empty(node) {
        sleep(POLL_INTERVAL).await;
    }
    node.inner.copies.needs_restore.store(false, Ordering::Relaxed);
}

/// Whether the cluster is empty, although it is no standby and was not restored to an empty state.
fn is_new_and_empty(node: &Node) -> bool {
    let cluster_config = node.cluster_config();
    let has_ancestors = cluster_config
        .history
        .as_ref()
        .is_some_and(|lineage| !lineage.ancestors.is_empty());
    node.store().with_state(State::is_unused) && !node.is_descendant() && !has_ancestors
}

async fn is_known_to_have_data(archive: &Archive) -> bool {
    let error = match timeout(EMPTY_CHECK_TIMEOUT, has_data(archive)).await {
        Ok(Ok(has_data)) => return has_data,
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no answer within {} s", EMPTY_CHECK_TIMEOUT.as_secs()),
    };
    tracing::warn!(
        error,
        "serving an empty store without knowing whether the archive has data"
    );
    false
}

async fn has_data(archive: &Archive) -> Result<bool, ArchiveError> {
    for number in archive.timeline_numbers().await? {
        let timeline = archive.timeline(number).await?;
        let of_segments = timeline.head.map(|head| head.to.revision);
        let of_backups = timeline.backups.last().map(|backup| backup.position.revision);
        if of_segments.max(of_backups) > Some(State::FIRST_REVISION) {
            return Ok(true);
        }
    }
    Ok(false)
}
