//! Supplies a node's committed changes to the archive's shipper, including the final upload at
//! shutdown.
//!
//! The shipper uploads changes in batches, called segments.

use std::time::Duration;

use kv_archive::{ArchiveError, Cluster, MISSING_ENCRYPTION_KEY, Shipper, WriterIdentity};
use kv_backup::LogTerms;
use kv_core::{Changes, Position};
use tokio::time::{Instant, timeout};

use super::policy::{has_archived, lacks_encryption_key};
use crate::node::{Node, change_stream::ArchiveAndStandbyOptions};

/// Timeout for the final upload at shutdown.
const LAST_UPLOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that was the leader within this time makes a final upload at shutdown, because the next
/// leader may be stopping as well.
const RECENT_LEADER_WINDOW: Duration = Duration::from_secs(30);

/// A node, as the archive's shipper sees it.
pub(super) struct ChangeSource<'a> {
    node: &'a Node,
    options: &'a ArchiveAndStandbyOptions,
    /// False for the final upload at shutdown. Raft has stopped then, so no read barrier is
    /// possible.
    is_running: bool,
}

impl<'a> ChangeSource<'a> {
    pub(super) fn for_running_node(
        node: &'a Node,
        options: &'a ArchiveAndStandbyOptions,
    ) -> ChangeSource<'a> {
        ChangeSource {
            node,
            options,
            is_running: true,
        }
    }
}

impl Cluster for ChangeSource<'_> {
    fn id(&self) -> u64 {
        self.node.identity().cluster_id
    }

    /// Whether the cluster got its data from another one, by a restore or as a standby.
    fn is_descendant(&self) -> bool {
        self.node.has_data_from_another_cluster()
    }

    async fn catch_up(&self) -> Result<(), ArchiveError> {
        if !self.is_running {
            return Ok(());
        }

        let deadline = Instant::now() + self.node.limits().request_timeout;
        self.node
            .read_barrier(deadline)
            .await
            .map_err(|error| ArchiveError::Cluster(error.to_string()))
    }

    async fn changes(&self, from: Position) -> Result<Option<Changes>, ArchiveError> {
        let changes = self
            .node
            .retained_changes(from)
            .await
            .map_err(ArchiveError::Cluster)?;

        if lacks_encryption_key(self.options, &self.node.cluster_config())
            && !self.may_stop_encrypting()
        {
            Err(ArchiveError::Key(MISSING_ENCRYPTION_KEY.to_owned()))
        } else {
            Ok(changes)
        }
    }

    /// The incarnation is a random ID of this cluster. The lineage identifies its sequence of
    /// revisions, which it shares with its standbys.
    fn writer(&self) -> Option<WriterIdentity> {
        let cluster_config = self.node.cluster_config();
        let incarnation = cluster_config.incarnation;
        cluster_config
            .history
            .clone()
            .map(|lineage| WriterIdentity {
                incarnation,
                lineage,
            })
    }

    /// The Raft terms of the applied log entries, by which the shipper detects a rollback.
    fn terms(&self) -> Option<LogTerms> {
        self.node.applied_terms()
    }

    fn has_archived(&self) -> bool {
        has_archived(self.options, &self.node.cluster_config())
    }

    fn may_stop_encrypting(&self) -> bool {
        test_only_bug!("leader-without-key-uploads" => return true);
        // Either this node has `--encrypt-to none`, or the cluster has recorded that an operator
        // disabled encryption.
        self.options.stops_encrypting || self.node.cluster_config().has_stopped_encrypting
    }
}

/// Uploads the changes since the last segment, once the node accepts no more writes. They are all
/// committed, so a new leader can safely upload at the same time.
pub(crate) async fn upload_last_changes(node: &Node, options: &ArchiveAndStandbyOptions) {
    test_only_bug!("stop-without-last-upload" => return);
    let has_led_recently = node
        .inner
        .last_led_at
        .lock()
        .is_some_and(|at| at.elapsed() < RECENT_LEADER_WINDOW);
    let Some(archive) = options.archive.clone() else {
        return;
    };
    // A standby that is seeding has not finished copying a full backup of its source.
    if !has_led_recently || node.is_seeding() {
        return;
    }

    let source = ChangeSource {
        node,
        options,
        is_running: false,
    };
    let error = match timeout(LAST_UPLOAD_TIMEOUT, Shipper::new(archive).finish(&source)).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("that takes more than {} s", LAST_UPLOAD_TIMEOUT.as_secs()),
    };
    tracing::warn!(
        error,
        "stopping before the last changes are in the archive: the next leader uploads them"
    );
}
