//! Tests restores to times between the end of one timeline and the first full backup of the next.

use kv_archive::{ArchiveError, Point, Shipped, Shipper};
use kv_core::{Command, Put};

use crate::{World, source::Source};

const SUCCESSOR_MS: u64 = 2_000_000;
const OLD_END: i64 = 11;

impl World {
    /// The first cluster has ended at [`OLD_END`], and another one has written revisions 2 to 4
    /// before its first upload.
    async fn with_successor() -> World {
        let mut world = World::new(0);
        world.settle().await;
        world.put_keys(10);
        world.settle().await;
        world.source = Source::of_cluster(8, 1 << 20);
        world.source.now_ms = SUCCESSOR_MS;
        world.put_keys(3);
        world
    }

    /// Writes `count` keys, one every 10 ms.
    pub(crate) fn put_keys(&mut self, count: usize) {
        for _ in 0..count {
            self.source.apply(Command::Put(Put {
                key: "key".into(),
                ..Put::default()
            }));
        }
    }

    pub(crate) async fn ship(&self) -> Shipper {
        let mut leader = Shipper::new(self.archive.clone());
        while leader.step(&self.source).await.unwrap() != Shipped::All {}
        leader
    }

    /// Restores to a point in time, and returns the timeline and revision that were chosen.
    async fn at(&self, unix_ms: u64) -> Result<(u32, i64), ArchiveError> {
        let dir = tempfile::tempdir()?;
        let timelines = self.archive.timelines().await?;
        let restoring =
            self.archive
                .restore(&timelines, Point::Time(unix_ms), dir.path(), &|_, _, _| {});
        restoring
            .await
            .map(|restored| (restored.timeline, restored.reached.revision))
    }
}

#[tokio::test]
async fn the_end_of_a_timeline_counts_only_until_its_successor_writes() {
    let world = World::with_successor().await;
    world.settle().await;
    assert_eq!(world.at(SUCCESSOR_MS).await.unwrap(), (1, OLD_END));
    let refusal = world.at(SUCCESSOR_MS + 15).await.unwrap_err().to_string();
    assert!(
        refusal.contains("ends with revision 11") && refusal.contains("from revision 4 on"),
        "{refusal}"
    );
    assert_eq!(world.at(SUCCESSOR_MS + 30).await.unwrap(), (2, 4));
}

#[tokio::test]
async fn a_first_backup_with_the_time_of_a_fast_clock_hides_no_later_write() {
    let mut world = World::with_successor().await;
    let leader = world.ship().await;
    let true_ms = world.source.now_ms;
    world.source.now_ms += 3_600_000;
    world.back_up(leader.head().unwrap()).await.unwrap();
    world.source.now_ms = true_ms;
    world.put_keys(3);
    world.ship().await;
    assert_eq!(world.at(SUCCESSOR_MS).await.unwrap(), (1, OLD_END));
    assert_eq!(world.at(true_ms + 25).await.unwrap(), (2, 6));
}
