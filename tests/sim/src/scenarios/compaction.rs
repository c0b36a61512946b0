//! Auto-compaction over days, which pass in jumps of the simulated clock.

use std::time::Duration;

use kv_core::{Command, Quota, QuotaChange, RevisionSkip, SkipTarget, Source, StandbyChange};
use tokio::time::{advance, sleep};

use super::{RunningNode, TestCluster, process::simulate_within, wait_until};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(60 * 60);
const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);
const QUOTA_BYTES: usize = 2 << 20;

/// Jumps ahead, and lets the node's periodic tasks run.
async fn skip(time: Duration) {
    advance(time).await;
    sleep(Duration::from_secs(3)).await;
}

/// Overwrites one key with a hundredth of the quota, and returns the revision.
async fn write_one_percent(server: &RunningNode) -> i64 {
    server.put("key", &"x".repeat(QUOTA_BYTES / 100)).await;
    server.node.store().revision()
}

/// Limits the bytes under a prefix to the size that the other tests give the store.
async fn set_quota(server: &RunningNode, prefix: &'static str) {
    let quota = Quota {
        prefix: prefix.into(),
        bytes_max: Some(QUOTA_BYTES as u64),
        keys_max: None,
    };
    server.execute(QuotaChange::Set(quota).to_command()).await;
}

#[test]
fn a_member_that_has_just_started_compacts_by_the_recorded_times() {
    simulate_within(YEAR, async |world| {
        let mut cluster = TestCluster::new(world, 1, 1);
        let server = cluster.bootstrap().await.remove(0);
        let mut revisions = Vec::new();
        for _ in 0..12 {
            server.put("key", "value").await;
            revisions.push(server.node.store().revision());
            skip(10 * MINUTE).await;
        }
        server.stop().await;

        cluster.add_flags(0, "--auto-compaction-retention=1h");
        let server = cluster.start(0).await;
        server.put("key", "value").await;
        skip(6 * MINUTE).await;

        // The sixth write is 76 minutes old. The longest pause, of ten minutes, does not count.
        wait_until("a compaction", || server.node.store().compacted() > 0).await;
        assert_eq!(server.node.store().compacted(), revisions[5]);
    });
}

#[test]
fn a_store_keeps_as_much_history_as_fits() {
    simulate_within(YEAR, async |world| {
        let flags = format!("--quota-backend-bytes={QUOTA_BYTES}");
        let cluster = TestCluster::new(world, 1, 1).with_flags(&flags);
        let server = cluster.bootstrap().await.remove(0);
        let store = server.node.store();

        for write in 1..=200 {
            let revision = write_one_percent(&server).await;
            skip(6 * HOUR).await;

            let kept_writes = revision - store.compacted().max(1);
            assert!(
                kept_writes >= write.min(60),
                "{kept_writes} of {write} are kept"
            );
        }
        assert!(store.compacted() > 100);
    });
}

/// Skips revisions, and returns the revision at which that ends.
async fn skip_revisions(server: &RunningNode) -> i64 {
    let store = server.node.store();
    server
        .execute(Command::Standby(StandbyChange::redirect(Source::fenced(
            1, 0,
        ))))
        .await;
    let revision = store.revision() + 10 * SkipTarget::FALLBACK_REVISIONS;
    for change in [
        StandbyChange::Copy(RevisionSkip::KeepHistory.copy_to(revision)),
        StandbyChange::Promote { id: 0, revision },
    ] {
        server.execute(Command::Standby(change)).await;
    }
    revision
}

#[test]
fn skipped_revisions_do_not_enlarge_the_steps_of_a_compaction() {
    simulate_within(YEAR, async |world| {
        let flags = format!("--quota-backend-bytes={QUOTA_BYTES}");
        let cluster = TestCluster::new(world, 1, 1).with_flags(&flags);
        let server = cluster.bootstrap().await.remove(0);
        let store = server.node.store();
        let end_of_skip = skip_revisions(&server).await;

        for write in 1..=100 {
            let revision = write_one_percent(&server).await;
            skip(6 * HOUR).await;

            let kept_writes = revision - store.compacted().max(end_of_skip);
            assert!(
                kept_writes >= write.min(60),
                "{kept_writes} of {write} are kept"
            );
        }
        assert!(store.compacted() > end_of_skip);
    });
}

#[test]
fn a_retention_by_number_counts_the_revisions_on_both_sides_of_a_skip() {
    simulate_within(YEAR, async |world| {
        let flags = "--auto-compaction-mode=revision --auto-compaction-retention=10";
        let cluster = TestCluster::new(world, 1, 1).with_flags(flags);
        let server = cluster.bootstrap().await.remove(0);
        let store = server.node.store();

        let mut revisions = Vec::new();
        for _ in 0..3 {
            skip_revisions(&server).await;
            for _ in 0..4 {
                revisions.push(write_one_percent(&server).await);
            }
        }
        skip(HOUR).await;

        wait_until("a compaction", || store.compacted() > 0).await;
        assert_eq!(store.compacted(), revisions[1]);
        assert_eq!(store.count_kept_revisions(), 10);
    });
}

#[test]
fn a_runaway_loop_cannot_discard_the_last_day() {
    simulate_within(YEAR, async |world| {
        let flags = format!("--quota-backend-bytes={QUOTA_BYTES}");
        let cluster = TestCluster::new(world, 1, 1).with_flags(&flags);
        let server = cluster.bootstrap().await.remove(0);

        for _ in 0..90 {
            write_one_percent(&server).await;
            skip(15 * MINUTE).await;
        }
        assert!(server.node.store().compacted() <= 0);

        skip(25 * HOUR).await;
        wait_until("a compaction", || server.node.store().compacted() > 0).await;
    });
}

#[test]
fn a_prefix_keeps_as_much_history_as_fits() {
    simulate_within(YEAR, async |world| {
        let cluster = TestCluster::new(world, 1, 1);
        let server = cluster.bootstrap().await.remove(0);
        let store = server.node.store();
        set_quota(&server, "key").await;

        for write in 1..=120 {
            let revision = write_one_percent(&server).await;
            skip(6 * HOUR).await;

            let kept_writes = revision - store.compacted().max(1);
            assert!(
                kept_writes >= write.min(65),
                "{kept_writes} of {write} are kept"
            );
        }
    });
}

#[test]
fn a_prefix_that_is_full_of_current_data_costs_the_others_no_history() {
    simulate_within(YEAR, async |world| {
        let cluster = TestCluster::new(world, 1, 1);
        let server = cluster.bootstrap().await.remove(0);
        set_quota(&server, "full/").await;
        let value = "x".repeat(QUOTA_BYTES / 100);
        for key in 0..90 {
            server.put(&format!("full/{key}"), &value).await;
        }

        for _ in 0..12 {
            server.put("full/counter", "small").await;
            write_one_percent(&server).await;
            skip(6 * HOUR).await;
        }
        assert!(server.node.store().compacted() <= 0);
    });
}

#[test]
fn a_full_store_keeps_the_history_that_its_archive_lacks() {
    simulate_within(YEAR, async |world| {
        let flags = format!("--archive=file:///archive --quota-backend-bytes={QUOTA_BYTES}");
        let mut cluster = TestCluster::new(world, 1, 1).with_flags(&flags);
        let server = cluster.bootstrap().await.remove(0);
        let revision = write_one_percent(&server).await;
        wait_until("the upload", || {
            let archive = server.node.archive_and_standby_report().archive;
            archive.is_some_and(|archive| archive.revision == Some(revision))
        })
        .await;
        server.stop().await;

        // The cluster still has its archive, but this leader uploads nothing.
        cluster.add_flags(0, "--archive=");
        let server = cluster.start(0).await;
        for _ in 0..80 {
            write_one_percent(&server).await;
            skip(HOUR).await;
        }
        assert!(server.node.store().compacted() <= revision);
        server.stop().await;

        cluster.add_flags(0, "--archive=file:///archive");
        let server = cluster.start(0).await;
        wait_until("the upload", || {
            let archive = server.node.archive_and_standby_report().archive;
            archive.is_some_and(|archive| archive.revision > Some(revision))
        })
        .await;
        skip(2 * MINUTE).await;
        wait_until("a compaction", || {
            server.node.store().compacted() > revision
        })
        .await;
    });
}
