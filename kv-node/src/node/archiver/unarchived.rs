//! Keeps compacted revisions on disk until the archive has them.
//!
//! Compactions succeed as usual, and only their sweep waits. Every member does this, because any of
//! them may be the leader when the object store returns. The revisions are given up before they
//! could cause a write to be rejected.
//!
//! `limit_sweeps` sets the revision up to which a sweep may delete records. The store itself
//! remembers across restarts which compacted revisions it still has.

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;

use std::{fs, io, ops::Range, path::Path, sync::atomic::Ordering, time::Duration};

use kv_core::State;
use kv_store::{
    Store,
    retained::{self, Checkpoint},
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::{
    cluster::control::{CallRegistry, ControlClient, ControlError},
    consensus::raft::leader::Leader,
    data_dir::quota::FREE_BYTES_MIN,
    node::{
        Node,
        change_stream::{ArchiveAndStandbyOptions, POLL_INTERVAL},
    },
    runtime::blocking::block_in_place,
};

/// The call with which a member asks the leader for [`archived_revision`].
const RPC_NAME: &str = "archived-revision";
const RPC_TIMEOUT: Duration = Duration::from_secs(1);
/// The answer if the archive needs no revision.
const NO_REVISIONS_NEEDED: i64 = i64::MAX;
/// The file in the data directory in which releases up to 0.1.5 save a [`Checkpoint`].
const CHECKPOINT_FILE: &str = "revisions.unarchived";

/// The share of the quota at which the revisions are given up. It is below that of the quota
/// warning.
const UNARCHIVED_QUOTA_PERCENT: u64 = 75;
/// The revisions are given up if less disk space is free, well before writes would be rejected.
const UNARCHIVED_FREE_BYTES_MIN: u64 = 2 * FREE_BYTES_MIN;
const UNARCHIVED_TIME_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Enough for a healthy archive, and less than the default timeout of `etcdctl`.
const UPLOAD_WAIT_MAX: Duration = Duration::from_secs(3);

#[derive(Serialize, Deserialize)]
struct ArchivedRevisionRequest {
    cluster_id: u64,
}

/// Lets peers ask how far the archive has got.
pub(crate) fn register_rpc(
    calls: CallRegistry,
    node: &Node,
    options: &ArchiveAndStandbyOptions,
) -> CallRegistry {
    let state = (node.clone(), options.clone());
    calls.with_handler(
        RPC_NAME,
        &state,
        |(node, options), request: ArchivedRevisionRequest| async move {
            let is_member = request.cluster_id == node.identity().cluster_id;
            Ok(archived_revision(&node, &options).filter(|_| is_member))
        },
    )
}

/// Blocks all sweeps, and returns the task that allows them as the archive advances; `None` without
/// an archive. Must be called before the tasks that sweep or archive are started.
pub(crate) fn start(
    node: Node,
    options: ArchiveAndStandbyOptions,
    client: ControlClient,
    data_dir: &Path,
) -> Option<impl Future<Output = ()> + use<>> {
    if !has_archive(&node, &options) {
        return None;
    }

    let checkpoint_path = data_dir.join(CHECKPOINT_FILE);
    // Allow no sweep at all until it is known how far the archive has got.
    retained::limit_sweeps(node.store(), State::NEVER_COMPACTED);
    if let Err(error) = block_in_place(|| resume_from_checkpoint(node.store(), &checkpoint_path)) {
        tracing::warn!(%error, "cannot use {CHECKPOINT_FILE}, so this node cannot archive revisions that are already compacted");
    }

    let retainer = RevisionRetainer {
        node,
        options,
        client,
    };
    Some(retainer.run())
}

/// Gives a healthy archive time for its next upload. For requests that remove compacted revisions
/// regardless of the archive.
pub(crate) async fn wait_for_upload(store: &Store) {
    let deadline = Instant::now() + UPLOAD_WAIT_MAX;
    while retained::retained_range(store).is_some() && Instant::now() < deadline {
        sleep(POLL_INTERVAL / 4).await;
    }
}

/// Whether the cluster has an archive, by the flags or by its configuration. A member that merely
/// lacks the flag also keeps the revisions, until it is restarted with it.
fn has_archive(node: &Node, options: &ArchiveAndStandbyOptions) -> bool {
    // `stops_archiving` is set by `--archive none`.
    options.archive.is_some()
        || (node.cluster_config().archive.is_some() && !options.stops_archiving)
}

/// The last revision in the archive, or `NO_REVISIONS_NEEDED` if the cluster has no archive of its
/// own. `None` if this node does not lead, or does not know the revision yet.
pub(crate) fn archived_revision(node: &Node, options: &ArchiveAndStandbyOptions) -> Option<i64> {
    node.inner.leadership.leading_term()?;
    match node.archive_and_standby_report().archive {
        // The archive belongs to another cluster.
        Some(_)
            if node
                .inner
                .archive_and_standby_status
                .is_archive_foreign
                .load(Ordering::Relaxed) =>
        {
            Some(NO_REVISIONS_NEEDED)
        }
        Some(report) => report.revision,
        None => (!has_archive(node, options)).then_some(NO_REVISIONS_NEEDED),
    }
}

/// The task that holds back sweeps while the archive needs the compacted revisions.
struct RevisionRetainer {
    node: Node,
    options: ArchiveAndStandbyOptions,
    client: ControlClient,
}

impl RevisionRetainer {
    async fn run(self) {
        loop {
            self.retain_while_needed().await;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns once no sweep is held back.
    async fn retain_while_needed(&self) {
        let store = self.node.store();
        let started_at = Instant::now();

        while let Some(revisions) = retained::retained_range(store) {
            if !self.is_needed_by_archive(&revisions).await {
                return retained::limit_sweeps(store, revisions.end);
            }
            if let Some(reason) = self.reason_to_give_up(started_at) {
                tracing::warn!(
                    compacted = revisions.end,
                    "removing compacted revisions that the archive may lack: {reason}"
                );
                return retained::limit_sweeps(store, revisions.end);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether the next revision that the archive needs is in `revisions`. Also true if the leader
    /// gives no answer. If the archive ends earlier, this node cannot close the gap anyway.
    async fn is_needed_by_archive(&self, revisions: &Range<i64>) -> bool {
        let archived = self.fetch_archived_revision().await;
        archived.is_none_or(|archived| (revisions.start - 1..revisions.end).contains(&archived))
    }

    fn reason_to_give_up(&self, retained_since: Instant) -> Option<&'static str> {
        let space = &self.node.inner.space;
        if space.used_bytes() >= space.quota_bytes() / 100 * UNARCHIVED_QUOTA_PERCENT {
            Some("the quota is nearly used up")
        } else if space.free_disk_bytes() < UNARCHIVED_FREE_BYTES_MIN {
            Some("the disk is nearly full")
        } else if retained_since.elapsed() >= UNARCHIVED_TIME_MAX {
            Some("they have been kept for a day")
        } else if self.node.store().damage().is_some() {
            Some("the repair of the store may depend on it")
        } else {
            None
        }
    }

    /// The leader's `archived_revision`. Also `None` if there is no leader, or it does not respond.
    async fn fetch_archived_revision(&self) -> Option<i64> {
        let leader = match self.node.inner.leadership.current() {
            Leader::Local => return archived_revision(&self.node, &self.options),
            Leader::Remote(_, leader) => leader,
            Leader::Unknown => return None,
        };

        let request = ArchivedRevisionRequest {
            cluster_id: self.node.identity().cluster_id,
        };
        for url in leader.peer_urls.iter().chain(&leader.former_peer_urls) {
            match self
                .client
                .call::<Option<i64>>(url, RPC_NAME, &request, RPC_TIMEOUT)
                .await
            {
                Ok(revision) => return revision,
                // A leader of an earlier release does not archive compacted revisions, so this node
                // need not retain any.
                Err(ControlError::Unsupported { .. }) => return Some(NO_REVISIONS_NEEDED),
                Err(error) => {
                    tracing::debug!(%error, "cannot ask the leader for the archived revision")
                }
            }
        }
        None
    }
}

/// Keeps the revisions that an earlier release has retained. An outdated file does no harm,
/// because the store verifies the checkpoint.
fn resume_from_checkpoint(store: &Store, checkpoint_path: &Path) -> io::Result<()> {
    let json = match fs::read(checkpoint_path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read?,
    };
    resume_from_json(store, &json)
}

fn resume_from_json(store: &Store, json: &[u8]) -> io::Result<()> {
    let (revisions, records, first_author) = serde_json::from_slice(json)?;
    retained::resume(
        store,
        &Checkpoint {
            revisions,
            records,
            first_author,
        },
    )
    .map_err(io::Error::other)
}
