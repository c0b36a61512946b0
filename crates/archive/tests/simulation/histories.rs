//! Tests that an archive keeps diverged histories apart, and reports a timeline whose newest
//! segments are lost.
//!
//! An incarnation tells apart clusters with the same ID. A `Shipper` uploads changes.

use std::time::Duration;

use futures::TryStreamExt;
use kv_archive::{ArchiveError, Digest, Head, Point, Shipped, Shipper, WriterIdentity};
use kv_core::{Command, Compact, Lineage};
use object_store::{ObjectStore, ObjectStoreExt};

use crate::{
    Fixture, ignore_progress,
    source::{FIRST_CLUSTER_ID, SourceCluster},
};

const OTHER_CLUSTER_ID: u64 = 8;
const FIRST_INCARNATION: u64 = 1;
const OTHER_INCARNATION: u64 = 2;
/// The prefix of all objects of the first timeline.
const FIRST_TIMELINE_DIR: &str = "0001";
const LINEAGE_ID: u64 = 11;
const FORK_LINEAGE_ID: u64 = 12;
/// The revision of the disk images to which the tests roll the cluster back.
const IMAGE_REVISION: i64 = 4;
/// The cluster's last revision before the rollback.
const LOST_END_REVISION: i64 = 14;

fn bootstrap_identity(
    incarnation: u64,
    lineage_id: u64,
    lineage_start_revision: i64,
) -> Option<WriterIdentity> {
    Some(WriterIdentity {
        incarnation,
        lineage: Lineage::new(lineage_id, lineage_start_revision),
    })
}

impl Fixture {
    /// A cluster that got its identity at [`IMAGE_REVISION`], and has archived everything up to
    /// [`LOST_END_REVISION`].
    async fn with_history() -> Fixture {
        let seed = 0;
        let mut fixture = Fixture::new(seed);
        fixture.put_keys(3);
        fixture.source.writer = bootstrap_identity(FIRST_INCARNATION, LINEAGE_ID, IMAGE_REVISION);
        fixture.bring_archive_up_to_date().await;
        fixture.put_keys(10);
        fixture.bring_archive_up_to_date().await;
        fixture
    }

    /// Replaces the cluster by one at [`IMAGE_REVISION`], as if its disks were reset to an old
    /// image. Its later writes have different times than the lost ones.
    fn roll_back(&mut self, cluster_id: u64, writer: Option<WriterIdentity>) {
        let read_bytes_max = 1 << 20;
        self.source = SourceCluster::with_cluster_id(cluster_id, read_bytes_max);
        self.put_keys(3);
        self.source.now_ms += 1_000;
        self.source.writer = writer;
    }

    /// Archives enough that all earlier full backups can expire.
    async fn advance_past_retention(&mut self) -> Head {
        self.put_keys(20);
        let head = self.upload_all_changes().await.head().unwrap().clone();
        self.back_up(&head).await.unwrap();
        self.source.now_ms += 60_000;
        head
    }

    async fn expire(&self, head: &Head) {
        self.archive
            .expire(head, self.source.now_ms, Duration::from_secs(1))
            .await
            .unwrap();
    }

    async fn list_objects(&self, prefix: &str) -> Vec<object_store::path::Path> {
        let listing = self.bucket.list(Some(&format!("archive/{prefix}").into()));
        listing
            .map_ok(|object| object.location)
            .try_collect()
            .await
            .unwrap()
    }

    async fn delete_objects(&self, prefix: &str) {
        for name in self.list_objects(prefix).await {
            self.bucket.delete(&name).await.unwrap();
        }
    }
}

#[tokio::test]
async fn history_bootstrapped_twice_is_treated_as_a_fork() {
    // Each case describes the cluster after the rollback. It makes `write_count` writes before its
    // first upload, and may compact them.
    for case @ (cluster_id, incarnation, lineage_start_revision, write_count, is_compacted) in [
        (
            FIRST_CLUSTER_ID,
            OTHER_INCARNATION,
            IMAGE_REVISION,
            0,
            false,
        ),
        (
            FIRST_CLUSTER_ID,
            OTHER_INCARNATION,
            IMAGE_REVISION,
            10,
            false,
        ),
        (
            FIRST_CLUSTER_ID,
            OTHER_INCARNATION,
            IMAGE_REVISION,
            15,
            true,
        ),
        (
            FIRST_CLUSTER_ID,
            OTHER_INCARNATION,
            IMAGE_REVISION + 2,
            2,
            false,
        ),
        (
            FIRST_CLUSTER_ID,
            FIRST_INCARNATION,
            IMAGE_REVISION + 15,
            15,
            true,
        ),
        (
            OTHER_CLUSTER_ID,
            OTHER_INCARNATION,
            IMAGE_REVISION,
            15,
            false,
        ),
    ] {
        let mut fixture = Fixture::with_history().await;
        let old_objects = fixture.list_objects(FIRST_TIMELINE_DIR).await;
        fixture.roll_back(
            cluster_id,
            bootstrap_identity(incarnation, LINEAGE_ID, lineage_start_revision),
        );
        fixture.put_keys(write_count);
        let revision = fixture.source.store.revision();
        if is_compacted {
            fixture.source.apply(Command::Compact(Compact { revision }));
        }

        let shipped = Shipper::new(fixture.archive.clone())
            .step(&fixture.source)
            .await;
        // A compaction erases the proof that they share more than the empty store.
        let shared_revision = if is_compacted { 1 } else { IMAGE_REVISION };
        assert_eq!(
            shipped.unwrap(),
            Shipped::RolledBack(shared_revision),
            "{case:?}"
        );

        // Start a new lineage, as the leader does when it detects a rollback.
        let lineage = &mut fixture.source.writer.as_mut().unwrap().lineage;
        let is_forced_promotion = false;
        *lineage = Lineage::new(FORK_LINEAGE_ID, revision).forked_from(
            Some(lineage),
            shared_revision,
            is_forced_promotion,
        );
        fixture.bring_archive_up_to_date().await;

        // A restore takes the new timeline, and returns the state after the rollback.
        let dir = tempfile::tempdir().unwrap();
        let timelines = fixture.archive.timelines().await.unwrap();
        let restore =
            fixture
                .archive
                .restore(&timelines, Point::Newest, dir.path(), &ignore_progress);
        let restored = restore.await.unwrap();
        assert_eq!(restored.timeline, 2, "{case:?}");
        let digest = Digest::of(restored.records()).unwrap().finish();
        assert_eq!(
            digest, fixture.source.states[&revision].key_digest,
            "{case:?}"
        );

        // Retention expires old backups of the new timeline, but keeps all of the first one.
        let head = fixture.advance_past_retention().await;
        fixture.expire(&head).await;
        assert_eq!(fixture.archive.timeline(2).await.unwrap().backups.len(), 1);
        assert_eq!(
            fixture.list_objects(FIRST_TIMELINE_DIR).await,
            old_objects,
            "{case:?}"
        );
    }
}

#[tokio::test]
async fn promoted_standby_with_the_original_cluster_id_continues_the_history() {
    let mut fixture = Fixture::with_history().await;
    assert_eq!(fixture.source.store.revision(), LOST_END_REVISION);
    let writer = fixture.source.writer.as_mut().unwrap();
    // After a failover and a failback, a rebuilt cluster with the original ID is the primary.
    writer.incarnation = OTHER_INCARNATION;
    writer.lineage.promotions = 2;

    let shipped = Shipper::new(fixture.archive.clone())
        .step(&fixture.source)
        .await;
    // `Shipped::Some` means that there is more to upload, so no rollback was detected.
    assert_eq!(shipped.unwrap(), Shipped::Some);

    // The second timeline continues the history of the first, so the first may expire.
    let head = fixture.advance_past_retention().await;
    fixture.expire(&head).await;
    assert_eq!(head.timeline, 2);
    assert!(fixture.list_objects(FIRST_TIMELINE_DIR).await.is_empty());
}

#[tokio::test]
async fn retention_keeps_another_history_that_reuses_the_timeline_number() {
    let mut fixture = Fixture::with_history().await;
    let stale_head = fixture.upload_all_changes().await.head().unwrap().clone();
    fixture.delete_objects(FIRST_TIMELINE_DIR).await;
    fixture.roll_back(
        OTHER_CLUSTER_ID,
        bootstrap_identity(OTHER_INCARNATION, FORK_LINEAGE_ID, IMAGE_REVISION),
    );
    fixture.bring_archive_up_to_date().await;
    let current_head = fixture.advance_past_retention().await;
    let objects_before = fixture.list_objects(FIRST_TIMELINE_DIR).await;

    // The old cluster must not expire the new timeline 1. The new cluster may.
    fixture.expire(&stale_head).await;
    assert_eq!(
        fixture.list_objects(FIRST_TIMELINE_DIR).await,
        objects_before
    );

    fixture.expire(&current_head).await;
    assert_eq!(fixture.archive.timeline(1).await.unwrap().backups.len(), 1);
}

#[tokio::test]
async fn restore_fails_if_segments_are_deleted_meanwhile() {
    let fixture = Fixture::with_history().await;
    let dir = tempfile::tempdir().unwrap();
    let timelines = fixture.archive.timelines().await.unwrap();
    assert!(!timelines[0].has_lost_newest_segments());

    fixture.delete_objects("0001/log").await;
    let restore = fixture
        .archive
        .restore(&timelines, Point::Newest, dir.path(), &ignore_progress);
    let reached = restore.await.map(|restored| restored.reached);

    assert!(
        matches!(&reached, Err(ArchiveError::NoPoint(reason)) if reason.contains("is missing")),
        "{reached:?}"
    );
    assert!(
        fixture
            .archive
            .timeline(1)
            .await
            .unwrap()
            .has_lost_newest_segments()
    );
}

#[tokio::test]
async fn cluster_that_missed_a_promotion_does_not_expire_the_promoted_timeline() {
    let mut fixture = Fixture::with_history().await;
    fixture.source.writer.as_mut().unwrap().lineage.promotions = 2;
    fixture.bring_archive_up_to_date().await;
    let promoted_objects = fixture.list_objects(FIRST_TIMELINE_DIR).await;

    fixture.roll_back(
        OTHER_CLUSTER_ID,
        bootstrap_identity(OTHER_INCARNATION, LINEAGE_ID, IMAGE_REVISION),
    );
    fixture.source.writer.as_mut().unwrap().lineage.promotions = 1;
    let head = fixture.advance_past_retention().await;
    fixture.expire(&head).await;

    assert_eq!(head.timeline, 2);
    assert_eq!(
        fixture.list_objects(FIRST_TIMELINE_DIR).await,
        promoted_objects
    );
}

#[tokio::test]
async fn the_only_backups_are_kept_although_their_descriptions_are_lost() {
    let mut fixture = Fixture::with_history().await;
    let head = fixture.upload_all_changes().await.head().unwrap().clone();
    for name in fixture.list_objects("0001/backup").await {
        if name.extension() == Some("info") {
            fixture.bucket.delete(&name).await.unwrap();
        }
    }
    let backups = fixture.list_objects("0001/backup").await;

    // By then, backups without a description are old enough to count as unfinished uploads.
    fixture.source.now_ms = u64::MAX / 2;
    fixture.expire(&head).await;

    assert_eq!(fixture.list_objects("0001/backup").await, backups);
}
