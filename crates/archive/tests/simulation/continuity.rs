//! Tests restores to times between the end of one timeline and the first full backup of the next.
//!
//! A `Shipper` uploads a leader's changes, and its `head` is the newest uploaded segment.

use kv_archive::{ArchiveError, Point, Shipped, Shipper};
use kv_core::{Command, Put, Source, StandbyChange};

use crate::{Fixture, ignore_progress, source::SourceCluster};

/// The time at which the second cluster starts. Its revisions 2, 3 and 4 follow 10, 20 and 30 ms
/// later.
const SUCCESSOR_START_MS: u64 = 2_000_000;
const OLD_TIMELINE: u32 = 1;
const SUCCESSOR_TIMELINE: u32 = 2;
const OLD_END_REVISION: i64 = 11;

impl Fixture {
    /// The first cluster has ended at [`OLD_END_REVISION`], and another one has written revisions 2
    /// to 4 before its first upload.
    async fn with_successor() -> Fixture {
        let seed = 0;
        let mut fixture = Fixture::new(seed);
        fixture.bring_archive_up_to_date().await;
        fixture.put_keys(10);
        fixture.bring_archive_up_to_date().await;

        let cluster_id = 8;
        let read_bytes_max = 1 << 20;
        fixture.source = SourceCluster::with_cluster_id(cluster_id, read_bytes_max);
        fixture.source.now_ms = SUCCESSOR_START_MS;
        fixture.put_keys(3);
        fixture
    }

    /// Makes `count` puts, one every 10 ms.
    pub(crate) fn put_keys(&mut self, count: usize) {
        for _ in 0..count {
            self.source.apply(Command::Put(Put {
                key: "key".into(),
                ..Put::default()
            }));
        }
    }

    /// Unlike `bring_archive_up_to_date`, this takes no full backup.
    pub(crate) async fn upload_all_changes(&self) -> Shipper {
        let mut shipper = Shipper::new(self.archive.clone());
        while shipper.step(&self.source).await.unwrap() != Shipped::All {}
        shipper
    }

    /// Restores to a point in time, and returns the timeline and revision that were chosen.
    async fn restore_to_time(&self, unix_ms: u64) -> Result<(u32, i64), ArchiveError> {
        let dir = tempfile::tempdir()?;
        let timelines = self.archive.timelines().await?;
        let restore = self.archive.restore(
            &timelines,
            Point::Time(unix_ms),
            dir.path(),
            &ignore_progress,
        );
        restore
            .await
            .map(|restored| (restored.timeline, restored.reached.revision))
    }
}

#[tokio::test]
async fn restore_between_timelines_is_rejected_once_the_successor_has_written() {
    let fixture = Fixture::with_successor().await;
    fixture.bring_archive_up_to_date().await;

    // Before the successor's first write, the end of the old timeline is the right state.
    assert_eq!(
        fixture.restore_to_time(SUCCESSOR_START_MS).await.unwrap(),
        (OLD_TIMELINE, OLD_END_REVISION)
    );
    // Revision 2 was current at this time, but precedes the successor's first backup.
    let error = fixture
        .restore_to_time(SUCCESSOR_START_MS + 15)
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("ends with revision 11") && error.contains("from revision 4 on"),
        "{error}"
    );
    assert_eq!(
        fixture
            .restore_to_time(SUCCESSOR_START_MS + 30)
            .await
            .unwrap(),
        (SUCCESSOR_TIMELINE, 4)
    );
}

#[tokio::test]
async fn segment_of_a_backlog_shows_that_its_writer_is_not_a_primary() {
    let seed_with_small_reads = 1;
    let mut fixture = Fixture::new(seed_with_small_reads);
    let mut shipper = fixture.upload_all_changes().await;
    fixture.put_keys(20);
    // Fence the cluster: it stops its writes and becomes a standby of its successor.
    let successor_id = 8;
    let attempt_token = 1;
    let source = Source::fenced(successor_id, attempt_token);
    fixture
        .source
        .apply(Command::Standby(StandbyChange::redirect(source)));

    shipper.step(&fixture.source).await.unwrap();

    let header = &shipper.head().unwrap().header;
    assert!(header.to.revision < fixture.source.store.revision());
    assert_eq!(header.source, Some(source));
}

#[tokio::test]
async fn first_backup_stamped_by_a_fast_clock_does_not_hide_later_writes() {
    let mut fixture = Fixture::with_successor().await;
    let shipper = fixture.upload_all_changes().await;

    // The successor takes its first backup while its clock is an hour ahead.
    let correct_ms = fixture.source.now_ms;
    fixture.source.now_ms += 3_600_000;
    fixture.back_up(shipper.head().unwrap()).await.unwrap();
    fixture.source.now_ms = correct_ms;

    fixture.put_keys(3);
    fixture.upload_all_changes().await;

    assert_eq!(
        fixture.restore_to_time(SUCCESSOR_START_MS).await.unwrap(),
        (OLD_TIMELINE, OLD_END_REVISION)
    );
    // Revisions 5, 6 and 7 were written 10, 20 and 30 ms after `correct_ms`.
    assert_eq!(
        fixture.restore_to_time(correct_ms + 25).await.unwrap(),
        (SUCCESSOR_TIMELINE, 6)
    );
}
