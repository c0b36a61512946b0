//! Keeps clients away from an empty cluster whose archive has data.
//!
//! Such a cluster has lost all its disks, or has the wrong URL. Its clients would conclude that
//! their keys are deleted and their locks free. Only the archive distinguishes it from a new
//! cluster, so every empty cluster waits until it can read its archive. An unreadable archive or
//! a missing directory is not assumed to be empty, because the same outage may have destroyed the
//! disks and cut off the object store. A cluster that has data waits for its archive only
//! briefly, see `rollback`.

use std::time::Duration;

use kv_archive::{Archive, ArchiveError};
use kv_core::State;
use tokio::time::sleep;

use crate::{
    cluster::status::Check,
    node::{Node, change_stream::POLL_INTERVAL},
};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

const NEEDS_RESTORE: &str = "this cluster is empty, but its archive has data, so it serves no clients: stop all members, move their \
    data directories aside, and restore the archive with `quorate snapshot restore`. To begin empty, restart them with another \
    --archive URL";

const NEEDS_ACCESS: &str = "this cluster is empty, and serves no clients until it can check its archive for lost data: make the \
    archive readable. The directory of a file:// archive must exist. To begin without it, restart all members with --archive none";

/// What an archive shows without its private key.
#[derive(Default)]
struct ArchiveContents {
    /// Whether a timeline goes beyond `State::FIRST_REVISION`, the revision of an empty store.
    has_keys: bool,
    lineage_ids: Vec<u64>,
}

impl ArchiveContents {
    /// Whether it may hold data that an empty cluster lacks. Users, roles and leases take no
    /// revision and may be encrypted, so any timeline of another lineage counts.
    fn has_data_missing_from(&self, node: &Node) -> bool {
        let own_id = node.recorded_lineage_id();
        self.has_keys || self.lineage_ids.iter().any(|id| Some(*id) != own_id)
    }
}

/// The readiness check that fails while this node refuses clients.
pub(crate) fn failed_check(node: &Node) -> Option<Check> {
    node.inner
        .archive_and_standby_status
        .failed_check
        .lock()
        .clone()
}

fn set_failed_check(node: &Node, name: &'static str, reason: &str) {
    let failure = Some(reason.to_owned());
    *node.inner.archive_and_standby_status.failed_check.lock() = Some(Check { name, failure });
}

/// Returns once the cluster has data, or the archive is known to have none. The node must have
/// caught up.
pub(crate) async fn wait_until_safe_to_serve(node: &Node, archive: &Archive) {
    // Another member may accept a write in the meantime, if it has already read the archive, lacks
    // --archive, or runs an earlier release.
    let first_write = async {
        while is_new_and_empty(node) {
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = first_write => {}
        () = wait_until_no_restore_needed(node, archive) => {}
    }

    *node.inner.archive_and_standby_status.failed_check.lock() = None;
}

/// Never returns if the archive has data that this cluster has lost.
async fn wait_until_no_restore_needed(node: &Node, archive: &Archive) {
    let contents = read_contents_with_retry(node, archive).await;
    if !contents.has_keys && contents.lineage_ids.is_empty() {
        return;
    }

    // The other members may have begun to serve, and archived their first writes.
    let has_caught_up = node
        .inner
        .read_index
        .catch_up(node.limits().request_timeout)
        .await;
    if !is_new_and_empty(node) || !contents.has_data_missing_from(node) {
        return;
    }

    set_failed_check(node, "archive", NEEDS_RESTORE);
    // If Raft has stopped before catching up, the store may look empty only because it is behind.
    if has_caught_up {
        tracing::error!(%archive, "{NEEDS_RESTORE}");
    }
    std::future::pending().await
}

/// Whether the cluster is empty, although it is no standby and was not restored to an empty state.
pub(crate) fn is_new_and_empty(node: &Node) -> bool {
    let cluster_config = node.cluster_config();
    let has_ancestors = cluster_config
        .history
        .as_ref()
        .is_some_and(|lineage| !lineage.ancestors.is_empty());
    node.store().with_state(State::is_unused)
        && !node.has_data_from_another_cluster()
        && !has_ancestors
}

/// Repeats `read_contents` until the archive can be read, and fails the readiness check meanwhile.
async fn read_contents_with_retry(node: &Node, archive: &Archive) -> ArchiveContents {
    loop {
        let error = match read_contents(archive).await {
            Ok(contents) => return contents,
            Err(error) => error,
        };

        if failed_check(node).is_none() {
            set_failed_check(node, "archive_access", NEEDS_ACCESS);
            tracing::error!(%archive, %error, "{NEEDS_ACCESS}");
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn read_contents(archive: &Archive) -> Result<ArchiveContents, ArchiveError> {
    archive.require_directory().await?;
    let mut contents = ArchiveContents::default();
    for number in archive.timeline_numbers().await? {
        let timeline = archive.timeline(number).await?;
        contents
            .lineage_ids
            .extend(timeline.lineage().map(|lineage| lineage.id));

        let segment_revision = timeline.head.map(|head| head.to.revision);
        let backup_revision = timeline
            .backups
            .last()
            .map(|backup| backup.position.revision);
        if segment_revision.max(backup_revision) > Some(State::FIRST_REVISION) {
            contents.has_keys = true;
            break;
        }
    }
    Ok(contents)
}
