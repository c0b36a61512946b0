//! Restoring any revision equals reading the source at that revision, whatever has happened to the
//! uploads.
//!
//! Two leaders upload at the same time, without knowing of each other. `QUORATE_ARCHIVE_SEEDS` sets
//! the number of runs.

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

use self::{flaky::Flaky, source::Source};

/// Seeds that have found faults: a backup within a gap, one just after it, and one after a segment
/// that readers ignore.
const REGRESSIONS: [u64; 3] = [83, 203, 158];
const STEPS: usize = 700;
/// About the last third of a run.
const RETENTION: Duration = Duration::from_millis(1_000);

struct World {
    source: Source,
    objects: Arc<Flaky>,
    archive: Archive,
    leaders: [Shipper; 2],
    has_compactions: bool,
    has_retention: bool,
}

impl World {
    fn new(seed: u64) -> World {
        let objects = Arc::new(Flaky::default());
        let archive = Archive::in_store(objects.clone(), "archive".into(), "simulated://archive");
        World {
            source: Source::new(if seed & 1 == 0 { 1 << 20 } else { 30 }),
            leaders: [(); 2].map(|()| Shipper::new(archive.clone())),
            has_compactions: seed & 2 != 0,
            has_retention: seed & 4 != 0,
            objects,
            archive,
        }
    }

    async fn back_up(&self, head: &Head) -> Result<(), ArchiveError> {
        let (position, pieces) = self.source.backup();
        let pieces = futures::stream::iter(pieces.into_iter().map(Ok));
        self.archive
            .put_backup(head, (position, self.source.now_ms), pieces)
            .await
            .map(drop)
    }

    async fn step(&mut self, rng: &mut StdRng) -> Result<(), ArchiveError> {
        let leader = usize::from(rng.random_range(0..8) == 0);
        match (
            rng.random_range(0..100),
            self.leaders[leader].head().cloned(),
        ) {
            (0, _) => self.leaders[leader] = Shipper::new(self.archive.clone()),
            (1, _) if self.has_compactions => {
                let revision = self.source.store.revision() - rng.random_range(0..3);
                self.source.apply(Command::Compact(Compact { revision }));
            }
            (2 | 3, _) => self.objects.deliver_late(rng.random_range(0..100)).await,
            (4 | 5, Some(head)) => self.back_up(&head).await?,
            (6..10, Some(head)) => self.archive.merge(head.timeline).await?,
            (10 | 11, Some(head)) if self.has_retention => {
                self.archive
                    .expire(&head, self.source.now_ms, RETENTION)
                    .await?
            }
            (..55, _) => self.source.write(rng),
            _ => drop(self.leaders[leader].step(&self.source).await?),
        }
        Ok(())
    }

    /// Stops injecting faults, and lets a new leader complete the archive.
    async fn settle(&self) {
        *self.objects.chance.lock() = None;
        let mut leader = Shipper::new(self.archive.clone());
        while leader.step(&self.source).await.unwrap() != Shipped::All {}
        let head = leader.head().unwrap();
        if self
            .archive
            .last_backup(head, 0, Duration::MAX)
            .await
            .unwrap()
            .1
        {
            self.back_up(head).await.unwrap();
        }
    }

    /// What `archive verify --all` does: no gap is an error, and none is between two backups of a
    /// span.
    async fn drill(&self, timeline: &Timeline) {
        let dir = tempfile::tempdir().unwrap();
        let spans = self.archive.spans(timeline).await.unwrap();
        for pair in timeline.backups.windows(2) {
            let from = pair[0].position.revision;
            let to = pair[1].position.revision;
            let restored = self.archive.restore_from(
                timeline,
                &pair[0],
                Point::UpTo(to),
                dir.path(),
                &|_, _, _| {},
            );
            let restored = restored.await.unwrap();
            let reached = restored.reached.revision;
            let is_joined = spans
                .iter()
                .any(|span| span.first.revision <= from && to <= span.last.revision);
            assert!(
                reached == to || !is_joined,
                "{from} to {to} ends at {reached}: {spans:?}"
            );
            assert_eq!(
                Digest::of(restored.records()).unwrap().finish(),
                self.source.moments[&reached].keys
            );
        }
    }

    /// Checks that every revision that the archive lists is restored exactly, and that the others
    /// are either restored exactly or refused.
    async fn check(&self, timelines: &[Timeline]) {
        let dir = tempfile::tempdir().unwrap();
        let spans = self.archive.spans(&timelines[0]).await.unwrap();
        let newest = self.source.store.revision();
        assert_eq!(spans.last().unwrap().last.revision, newest);
        assert!(self.has_compactions || spans.len() == 1, "{spans:?}");
        let kept_from = if self.has_retention {
            self.source.now_ms - RETENTION.as_millis() as u64
        } else {
            0
        };
        for (&revision, moment) in &self.source.moments {
            let is_listed = spans
                .iter()
                .any(|span| (span.first.revision..=span.last.revision).contains(&revision));
            assert!(
                is_listed || self.has_compactions || moment.unix_ms < kept_from,
                "revision {revision} is not in {spans:?}"
            );
            let point = if revision % 3 == 0 {
                Point::Time(moment.unix_ms)
            } else {
                Point::Revision(revision)
            };
            let restored = match self
                .archive
                .restore(timelines, point, dir.path(), &|_, _, _| {})
                .await
            {
                Ok(restored) => restored,
                // A span begins at the time of its backup, which is after that of its revision.
                Err(ArchiveError::NoPoint(_))
                    if !is_listed
                        || (revision % 3 == 0
                            && spans.iter().any(|span| span.first.revision == revision)) =>
                {
                    continue;
                }
                Err(error) => panic!("{point:?}: {error}"),
            };
            assert_eq!(restored.reached.revision, revision, "{point:?}");
            assert_eq!(
                Digest::of(restored.records()).unwrap().finish(),
                moment.keys,
                "{point:?}"
            );
            // Changes of leases and roles just before a gap may be in it.
            let is_before_gap =
                revision < newest && spans.iter().any(|span| span.last.revision == revision);
            if point == Point::Revision(revision) && !is_before_gap {
                assert_eq!(
                    essentials(restored.metadata()),
                    essentials(&moment.metadata),
                    "{point:?}"
                );
            }
        }
    }
}

/// etcd's format has settings of authentication even if they were never changed, and no place for
/// when tokens became valid.
fn essentials(metadata: &SharedMetadata) -> Vec<MetadataEntry> {
    let mut entries = metadata.entries();
    entries.retain_mut(|entry| match entry {
        MetadataEntry::Auth(AuthMetadata::Settings(settings)) => {
            settings.valid_from = 0;
            settings.revision > 1
        }
        _ => true,
    });
    entries
}

async fn simulate(seed: u64) {
    println!("seed {seed}");
    let mut world = World::new(seed);
    let mut rng = StdRng::seed_from_u64(seed);
    world.settle().await;
    *world.objects.chance.lock() = Some(StdRng::seed_from_u64(!seed));
    let mut failures = 0;
    for _ in 0..STEPS {
        match world.step(&mut rng).await {
            Ok(()) => {}
            Err(ArchiveError::Store(_) | ArchiveError::Cluster(_)) => failures += 1,
            Err(error) => panic!("{error}"),
        }
    }
    world.settle().await;
    for pick in 0..STEPS {
        world.objects.deliver_late(pick).await;
    }
    let timelines = world.archive.timelines().await.unwrap();
    assert!(
        failures > 0 && timelines.len() == 1 && timelines[0].problems.is_empty(),
        "{timelines:?}"
    );
    world.check(&timelines).await;
    world.drill(&timelines[0]).await;
}

#[tokio::test]
async fn every_revision_is_restored_exactly_after_failed_repeated_and_late_uploads() {
    let seeds: u64 =
        std::env::var("QUORATE_ARCHIVE_SEEDS").map_or(16, |seeds| seeds.parse().unwrap());
    for seed in REGRESSIONS.into_iter().chain(0..seeds) {
        simulate(seed).await;
    }
}

#[tokio::test]
async fn the_retention_trusts_neither_a_fast_clock_nor_an_unread_backup() {
    const HOUR: Duration = Duration::from_secs(3600);
    let mut world = World::new(0);
    let mut rng = StdRng::seed_from_u64(0);
    let now_ms = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let mut leader = Shipper::new(world.archive.clone());
    for age in [3 * HOUR, 2 * HOUR, Duration::ZERO] {
        world.source.now_ms = now_ms - age.as_millis() as u64;
        (0..10).for_each(|_| world.source.write(&mut rng));
        while leader.step(&world.source).await.unwrap() != Shipped::All {}
        world.back_up(leader.head().unwrap()).await.unwrap();
    }
    let head = leader.head().unwrap();
    let backups = async || world.archive.timeline(1).await.unwrap().backups;
    let all = backups().await;

    let next_year = now_ms + 9000 * HOUR.as_millis() as u64;
    world
        .archive
        .expire(head, next_year, 4 * HOUR)
        .await
        .unwrap();
    assert_eq!(backups().await, all);

    let second = format!("archive/{}", all[1].name).into();
    let intact = world
        .objects
        .get(&second)
        .await
        .unwrap()
        .bytes()
        .await
        .unwrap();
    world
        .objects
        .put(&second, vec![0; intact.len()].into())
        .await
        .unwrap();
    let refused = world.archive.expire(head, now_ms, HOUR).await;
    assert!(
        matches!(refused, Err(ArchiveError::Damaged { .. })),
        "{refused:?}"
    );
    assert_eq!(backups().await, all);

    world.objects.put(&second, intact.into()).await.unwrap();
    world.archive.expire(head, now_ms, HOUR).await.unwrap();
    assert_eq!(backups().await, all[1..]);
}
