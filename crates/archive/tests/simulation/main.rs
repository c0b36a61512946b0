//! Restoring any revision equals reading the source at that revision, whatever has happened to the
//! uploads.
//!
//! Two leaders upload at the same time, without knowing of each other. `QUORATE_ARCHIVE_SEEDS` sets
//! the number of runs.
//!
//! A `Shipper` uploads one leader's changes as segments. A gap has revisions that were compacted
//! before their upload.

// A panic fails the test, also in helper functions.
#![allow(clippy::unwrap_used)]

mod continuity;
mod flaky;
mod histories;
mod source;

use std::{sync::Arc, time::Duration};

use kv_archive::{Archive, ArchiveError, Digest, Head, Point, Shipped, Shipper, Timeline};
use kv_core::{AuthMetadata, Command, Compact, MetadataEntry, SharedMetadata};
use object_store::ObjectStoreExt;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use self::{flaky::FlakyStore, source::SourceCluster};

/// Seeds that have found bugs: with a backup taken within a gap, with one taken just after a gap,
/// and with one that follows a segment that readers ignore.
const REGRESSION_SEEDS: [u64; 3] = [83, 203, 158];
const STEPS: usize = 700;
/// About the last third of a run.
const RETENTION: Duration = Duration::from_millis(1_000);

/// A cluster, and its archive in an unreliable object store.
struct Fixture {
    source: SourceCluster,
    bucket: Arc<FlakyStore>,
    archive: Archive,
    /// One for each of two leaders.
    shippers: [Shipper; 2],
    has_compactions: bool,
    has_retention: bool,
}

impl Fixture {
    /// The three lowest bits of the seed select small reads, compactions and retention.
    fn new(seed: u64) -> Fixture {
        let has_small_reads = seed & 1 != 0;
        let read_bytes_max = if has_small_reads { 30 } else { 1 << 20 };
        let bucket = Arc::new(FlakyStore::default());
        let archive = Archive::in_store(bucket.clone(), "archive".into(), "simulated://archive");
        Fixture {
            source: SourceCluster::new(read_bytes_max),
            shippers: [(); 2].map(|()| Shipper::new(archive.clone())),
            has_compactions: seed & 2 != 0,
            has_retention: seed & 4 != 0,
            bucket,
            archive,
        }
    }

    async fn back_up(&self, head: &Head) -> Result<(), ArchiveError> {
        let (position, chunks) = self.source.backup();
        let chunks = futures::stream::iter(chunks.into_iter().map(Ok));
        self.archive
            .put_backup(head, (position, self.source.now_ms), chunks)
            .await
            .map(drop)
    }

    async fn run_random_step(&mut self, rng: &mut StdRng) -> Result<(), ArchiveError> {
        // The second leader acts rarely.
        let leader: usize = match rng.random_range(0..8) {
            0 => 1,
            _ => 0,
        };
        // The width of each range below is the probability of its action, in percent.
        let action = rng.random_range(0..100);

        match (action, self.shippers[leader].head().cloned()) {
            // The leader restarts, and forgets the head.
            (0, _) => self.shippers[leader] = Shipper::new(self.archive.clone()),
            (1, _) if self.has_compactions => {
                let revision = self.source.store.revision() - rng.random_range(0..3);
                self.source.apply(Command::Compact(Compact { revision }));
            }
            (2 | 3, _) => {
                self.bucket
                    .deliver_delayed_upload(rng.random_range(0..100))
                    .await
            }
            (4 | 5, Some(head)) => self.back_up(&head).await?,
            (6..10, Some(head)) => self.archive.merge(head.timeline).await?,
            (10 | 11, Some(head)) if self.has_retention => {
                self.archive
                    .expire(&head, self.source.now_ms, RETENTION)
                    .await?
            }
            (..55, _) => self.source.apply_random_write(rng),
            _ => drop(self.shippers[leader].step(&self.source).await?),
        }
        Ok(())
    }

    /// Stops injecting faults. A new leader then uploads all changes, and a backup if one is due.
    async fn bring_archive_up_to_date(&self) {
        *self.bucket.fault_rng.lock() = None;
        let mut shipper = Shipper::new(self.archive.clone());
        while shipper.step(&self.source).await.unwrap() != Shipped::All {}

        let head = shipper.head().unwrap();
        // With these values, a backup is not due merely because of the age of the last one.
        let now_ms = 0;
        let retention = Duration::MAX;
        let (_, is_backup_due) = self
            .archive
            .last_backup(head, now_ms, retention)
            .await
            .unwrap();
        if is_backup_due {
            self.back_up(head).await.unwrap();
        }
    }

    /// Restores from each backup up to the next one, as `archive verify --all` does. A restore may
    /// stop early at a gap, but only if the two backups are in different spans.
    async fn verify_backup_chain(&self, timeline: &Timeline) {
        let dir = tempfile::tempdir().unwrap();
        let spans = self.archive.spans(timeline).await.unwrap();

        for pair in timeline.backups.windows(2) {
            let from = pair[0].position.revision;
            let to = pair[1].position.revision;
            // Unlike `Point::Revision`, `Point::UpTo` accepts the last revision before a gap.
            let restored = self.archive.restore_from(
                timeline,
                &pair[0],
                Point::UpTo(to),
                dir.path(),
                &ignore_progress,
            );
            let restored = restored.await.unwrap();

            let reached = restored.reached.revision;
            let is_same_span = spans
                .iter()
                .any(|span| span.first.revision <= from && to <= span.last.revision);
            assert!(
                reached == to || !is_same_span,
                "{from} to {to} ends at {reached}: {spans:?}"
            );
            assert_eq!(
                Digest::of(restored.records()).unwrap().finish(),
                self.source.states[&reached].key_digest
            );
        }
    }

    /// Checks that every revision that the archive lists is restored exactly, and that the others
    /// are either restored exactly or refused.
    async fn verify_all_revisions(&self, timelines: &[Timeline]) {
        let dir = tempfile::tempdir().unwrap();
        let spans = self.archive.spans(&timelines[0]).await.unwrap();
        let newest = self.source.store.revision();
        assert_eq!(spans.last().unwrap().last.revision, newest);
        assert!(self.has_compactions || spans.len() == 1, "{spans:?}");

        let retained_from_ms = if self.has_retention {
            self.source.now_ms - RETENTION.as_millis() as u64
        } else {
            0
        };
        for (&revision, expected) in &self.source.states {
            let is_listed = spans
                .iter()
                .any(|span| (span.first.revision..=span.last.revision).contains(&revision));
            assert!(
                is_listed || self.has_compactions || expected.unix_ms < retained_from_ms,
                "revision {revision} is not in {spans:?}"
            );

            let restores_by_time = revision % 3 == 0;
            let point = if restores_by_time {
                Point::Time(expected.unix_ms)
            } else {
                Point::Revision(revision)
            };
            let restored = match self
                .archive
                .restore(timelines, point, dir.path(), &ignore_progress)
                .await
            {
                Ok(restored) => restored,
                // A span begins at the time of its backup, which is after that of its revision.
                Err(ArchiveError::NoPoint(_))
                    if !is_listed
                        || (restores_by_time
                            && spans.iter().any(|span| span.first.revision == revision)) =>
                {
                    continue;
                }
                Err(error) => panic!("{point:?}: {error}"),
            };

            assert_eq!(restored.reached.revision, revision, "{point:?}");
            assert_eq!(
                Digest::of(restored.records()).unwrap().finish(),
                expected.key_digest,
                "{point:?}"
            );

            // The last changes to leases and roles before a gap may have been lost in the gap.
            let is_before_gap =
                revision < newest && spans.iter().any(|span| span.last.revision == revision);
            if point == Point::Revision(revision) && !is_before_gap {
                assert_eq!(
                    comparable_metadata(restored.metadata()),
                    comparable_metadata(&expected.metadata),
                    "{point:?}"
                );
            }
        }
    }
}

fn ignore_progress(_step: &str, _done_bytes: u64, _total_bytes: u64) {}

/// The metadata that a backup preserves.
///
/// etcd's format has settings of authentication even if they were never changed, and no place for
/// when tokens became valid.
fn comparable_metadata(metadata: &SharedMetadata) -> Vec<MetadataEntry> {
    let mut entries = metadata.entries();
    entries.retain_mut(|entry| match entry {
        MetadataEntry::Auth(AuthMetadata::Settings(settings)) => {
            settings.valid_from = 0;
            // Revision 1 means that the settings were never changed.
            settings.revision > 1
        }
        _ => true,
    });
    entries
}

async fn simulate(seed: u64) {
    println!("seed {seed}");
    let mut fixture = Fixture::new(seed);
    let mut rng = StdRng::seed_from_u64(seed);
    fixture.bring_archive_up_to_date().await;

    // The faults get a different random sequence than the actions.
    *fixture.bucket.fault_rng.lock() = Some(StdRng::seed_from_u64(!seed));
    let mut failures = 0;
    for _ in 0..STEPS {
        match fixture.run_random_step(&mut rng).await {
            Ok(()) => {}
            Err(ArchiveError::Store(_) | ArchiveError::Cluster(_)) => failures += 1,
            Err(error) => panic!("{error}"),
        }
    }

    fixture.bring_archive_up_to_date().await;
    for index in 0..STEPS {
        fixture.bucket.deliver_delayed_upload(index).await;
    }

    let timelines = fixture.archive.timelines().await.unwrap();
    assert!(
        failures > 0 && timelines.len() == 1 && timelines[0].problems.is_empty(),
        "{timelines:?}"
    );
    fixture.verify_all_revisions(&timelines).await;
    fixture.verify_backup_chain(&timelines[0]).await;
}

#[tokio::test]
async fn every_revision_is_restored_exactly_after_failed_repeated_and_late_uploads() {
    let seed_count: u64 =
        std::env::var("QUORATE_ARCHIVE_SEEDS").map_or(16, |count| count.parse().unwrap());
    for seed in REGRESSION_SEEDS.into_iter().chain(0..seed_count) {
        simulate(seed).await;
    }
}

#[tokio::test]
async fn retention_deletes_nothing_with_a_fast_clock_or_a_corrupt_backup() {
    const HOUR: Duration = Duration::from_secs(3600);
    let seed = 0;
    let mut fixture = Fixture::new(seed);
    let mut rng = StdRng::seed_from_u64(seed);
    let now_ms = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let mut shipper = Shipper::new(fixture.archive.clone());

    for age in [3 * HOUR, 2 * HOUR, Duration::ZERO] {
        fixture.source.now_ms = now_ms - age.as_millis() as u64;
        for _ in 0..10 {
            fixture.source.apply_random_write(&mut rng);
        }
        while shipper.step(&fixture.source).await.unwrap() != Shipped::All {}
        fixture.back_up(shipper.head().unwrap()).await.unwrap();
    }

    let head = shipper.head().unwrap();
    let list_backups = async || fixture.archive.timeline(1).await.unwrap().backups;
    let all_backups = list_backups().await;

    // By a local clock that is a year ahead, all backups are older than the retention period. By
    // the object store's clock, which limits the local one, none is.
    let next_year_ms = now_ms + 9000 * HOUR.as_millis() as u64;
    fixture
        .archive
        .expire(head, next_year_ms, 4 * HOUR)
        .await
        .unwrap();
    assert_eq!(list_backups().await, all_backups);

    // With a retention of one hour, the second backup replaces the first. The first must stay as
    // long as the second is corrupt.
    let second_path = format!("archive/{}", all_backups[1].name).into();
    let intact_bytes = fixture
        .bucket
        .get(&second_path)
        .await
        .unwrap()
        .bytes()
        .await
        .unwrap();
    fixture
        .bucket
        .put(&second_path, vec![0; intact_bytes.len()].into())
        .await
        .unwrap();

    let result = fixture.archive.expire(head, now_ms, HOUR).await;
    assert!(
        matches!(result, Err(ArchiveError::Damaged { .. })),
        "{result:?}"
    );
    assert_eq!(list_backups().await, all_backups);

    // Once the second backup is intact again, the same call deletes the first.
    fixture
        .bucket
        .put(&second_path, intact_bytes.into())
        .await
        .unwrap();
    fixture.archive.expire(head, now_ms, HOUR).await.unwrap();
    assert_eq!(list_backups().await, all_backups[1..]);
}
