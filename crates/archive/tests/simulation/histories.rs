//! Tests that an archive keeps diverged histories apart, and reports a timeline whose newest
//! segments are lost.

use std::time::Duration;

use futures::TryStreamExt;
use kv_archive::{ArchiveError, Digest, Head, Point, Shipped, Shipper, internals::Writer};
use kv_core::{Command, Compact, internals::Lineage};
use object_store::{ObjectStore, ObjectStoreExt};

use crate::{World, source::Source};

const HISTORY: u64 = 11;
const FORK: u64 = 12;
/// The revision of the disk images, and the last one of the cluster before they are put back.
const IMAGE: i64 = 4;
const LOST_END: i64 = 14;

fn founder(incarnation: u64, id: u64, since: i64) -> Option<Writer> {
    Some(Writer {
        incarnation,
        lineage: Lineage::new(id, since),
    })
}

impl World {
    /// A cluster has got its configuration at [`IMAGE`], and has archived everything up to
    /// [`LOST_END`].
    async fn with_history() -> World {
        let mut world = World::new(0);
        world.put_keys(3);
        world.source.writer = founder(1, HISTORY, IMAGE);
        world.settle().await;
        world.put_keys(10);
        world.settle().await;
        world
    }

    /// Replaces the cluster by its image. Later writes have other times and values than the lost
    /// ones.
    fn roll_back(&mut self, cluster_id: u64, writer: Option<Writer>) {
        self.source = Source::of_cluster(cluster_id, 1 << 20);
        self.put_keys(3);
        self.source.now_ms += 1_000;
        self.source.writer = writer;
    }

    /// Archives enough that all earlier full backups can expire.
    async fn outlive(&mut self) -> Head {
        self.put_keys(20);
        let head = self.ship().await.head().unwrap().clone();
        self.back_up(&head).await.unwrap();
        self.source.now_ms += 60_000;
        head
    }

    async fn expire(&self, head: &Head) {
        let expired = self
            .archive
            .expire(head, self.source.now_ms, Duration::from_secs(1));
        expired.await.unwrap();
    }

    async fn names(&self, folder: &str) -> Vec<object_store::path::Path> {
        let listed = self.objects.list(Some(&format!("archive/{folder}").into()));
        listed
            .map_ok(|object| object.location)
            .try_collect()
            .await
            .unwrap()
    }

    async fn delete(&self, folder: &str) {
        for name in self.names(folder).await {
            self.objects.delete(&name).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_history_that_is_founded_again_is_a_fork() {
    // The cluster ID, the incarnation, `since`, the writes before the first upload, and whether
    // those are compacted.
    for case @ (cluster_id, incarnation, since, writes, is_compacted) in [
        (7, 2, IMAGE, 0, false),
        (7, 2, IMAGE, 10, false),
        (7, 2, IMAGE, 15, true),
        (7, 2, IMAGE + 2, 2, false),
        (7, 1, IMAGE + 15, 15, true),
        (8, 2, IMAGE, 15, false),
    ] {
        let mut world = World::with_history().await;
        let lost = world.names("0001").await;
        world.roll_back(cluster_id, founder(incarnation, HISTORY, since));
        world.put_keys(writes);
        let revision = world.source.store.revision();
        if is_compacted {
            world.source.apply(Command::Compact(Compact { revision }));
        }
        let shipped = Shipper::new(world.archive.clone())
            .step(&world.source)
            .await;
        // A compaction erases the proof that they share more than the empty store.
        let shared = if is_compacted { 1 } else { IMAGE };
        assert_eq!(shipped.unwrap(), Shipped::RolledBack(shared), "{case:?}");

        // Start a new lineage, as the leader does when it detects a rollback.
        let history = &mut world.source.writer.as_mut().unwrap().lineage;
        *history = Lineage::new(FORK, revision).forked_from(Some(history), shared, false);
        world.settle().await;
        let dir = tempfile::tempdir().unwrap();
        let timelines = world.archive.timelines().await.unwrap();
        let restoring = world
            .archive
            .restore(&timelines, Point::Newest, dir.path(), &|_, _, _| {});
        let restored = restoring.await.unwrap();
        assert_eq!(restored.timeline, 2, "{case:?}");
        let keys = Digest::of(restored.records()).unwrap().finish();
        assert_eq!(keys, world.source.moments[&revision].keys, "{case:?}");

        let head = world.outlive().await;
        world.expire(&head).await;
        assert_eq!(world.archive.timeline(2).await.unwrap().backups.len(), 1);
        assert_eq!(world.names("0001").await, lost, "{case:?}");
    }
}

#[tokio::test]
async fn a_promoted_standby_with_the_flags_of_the_founder_continues_its_history() {
    let mut world = World::with_history().await;
    assert_eq!(world.source.store.revision(), LOST_END);
    let writer = world.source.writer.as_mut().unwrap();
    writer.incarnation = 2;
    writer.lineage.promotions = 2;
    let shipped = Shipper::new(world.archive.clone())
        .step(&world.source)
        .await;
    assert_eq!(shipped.unwrap(), Shipped::Some);
    let head = world.outlive().await;
    world.expire(&head).await;
    assert_eq!(head.timeline, 2);
    assert!(world.names("0001").await.is_empty());
}

#[tokio::test]
async fn the_retention_spares_another_history_under_the_number_of_its_timeline() {
    let mut world = World::with_history().await;
    let stale = world.ship().await.head().unwrap().clone();
    world.delete("0001").await;
    world.roll_back(8, founder(2, FORK, IMAGE));
    world.settle().await;
    let own = world.outlive().await;
    let all = world.names("0001").await;
    world.expire(&stale).await;
    assert_eq!(world.names("0001").await, all);
    world.expire(&own).await;
    assert_eq!(world.archive.timeline(1).await.unwrap().backups.len(), 1);
}

#[tokio::test]
async fn segments_that_are_deleted_during_a_restore_fail_it() {
    let world = World::with_history().await;
    let dir = tempfile::tempdir().unwrap();
    let timelines = world.archive.timelines().await.unwrap();
    assert!(!timelines[0].has_lost_end());
    world.delete("0001/log").await;
    let restoring = world
        .archive
        .restore(&timelines, Point::Newest, dir.path(), &|_, _, _| {});
    let reached = restoring.await.map(|restored| restored.reached);
    assert!(
        matches!(&reached, Err(ArchiveError::NoPoint(why)) if why.contains("is missing")),
        "{reached:?}"
    );
    assert!(world.archive.timeline(1).await.unwrap().has_lost_end());
}

#[tokio::test]
async fn older_disks_that_missed_a_promotion_spare_the_timeline_of_the_promoted_cluster() {
    let mut world = World::with_history().await;
    world.source.writer.as_mut().unwrap().lineage.promotions = 2;
    world.settle().await;
    let promoted = world.names("0001").await;

    world.roll_back(8, founder(2, HISTORY, IMAGE));
    world.source.writer.as_mut().unwrap().lineage.promotions = 1;
    let head = world.outlive().await;
    world.expire(&head).await;

    assert_eq!(head.timeline, 2);
    assert_eq!(world.names("0001").await, promoted);
}

#[tokio::test]
async fn the_only_backups_are_kept_although_their_descriptions_are_lost() {
    let mut world = World::with_history().await;
    let head = world.ship().await.head().unwrap().clone();
    for name in world.names("0001/backup").await {
        if name.extension() == Some("info") {
            world.objects.delete(&name).await.unwrap();
        }
    }
    let backups = world.names("0001/backup").await;

    world.source.now_ms = u64::MAX / 2;
    world.expire(&head).await;

    assert_eq!(world.names("0001/backup").await, backups);
}
