//! Compares the log with a simple model after random requests, both at once and after reopening.

use kv_wal::sim::{Crash, SimDisk};
use kv_wal::{Entry, Position, Wal};
use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;

use crate::support::{Change, Model, callback_channel, entry, small_options};

/// An action on the log. `before_last` and `after_last` give an index by its distance from the last
/// entry.
#[derive(Debug, Clone)]
enum Step {
    Append { count: u64, bytes: usize },
    Vote(u8),
    Truncate { before_last: u64 },
    TruncateAll,
    Purge { before_last: u64 },
    PurgeBeyondEnd { after_last: u64 },
    Sync,
    ReuseSegmentFile,
    CloseAndReopen,
    CrashAndReopen,
}

fn arbitrary_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (0..8u64, prop_oneof![0..50usize, 0..2000usize]).prop_map(|(count, bytes)| Step::Append { count, bytes }),
        2 => any::<u8>().prop_map(Step::Vote),
        2 => (0..12u64).prop_map(|before_last| Step::Truncate { before_last }),
        1 => Just(Step::TruncateAll),
        2 => (0..12u64).prop_map(|before_last| Step::Purge { before_last }),
        1 => (0..5u64).prop_map(|after_last| Step::PurgeBeyondEnd { after_last }),
        2 => Just(Step::Sync),
        1 => Just(Step::ReuseSegmentFile),
        1 => Just(Step::CloseAndReopen),
        1 => Just(Step::CrashAndReopen),
    ]
}

/// A log, and the model that it must match.
struct Fixture {
    disk: SimDisk,
    wal: Wal,
    model: Model,
    term: u64,
}

impl Fixture {
    fn new() -> Fixture {
        let disk = SimDisk::new();
        let wal = Self::open(&disk);
        Fixture {
            disk,
            wal,
            model: Model::default(),
            term: 1,
        }
    }

    fn open(disk: &SimDisk) -> Wal {
        let segment_bytes = 12 << 10;
        Wal::open(disk.mount(), small_options(segment_bytes))
            .expect("it opens")
            .0
    }

    fn run_step(&mut self, step: &Step) {
        let last = self.model.last();
        match step {
            Step::Append { count, bytes } => self.append(*count, *bytes),
            Step::Vote(vote) => {
                let vote = bytes::Bytes::from(vec![*vote; 5]);
                self.model.apply(&Change::Vote(vote.clone()));
                self.wal.save_vote(vote, expect_success);
            }
            Step::Truncate { before_last } => {
                let upto = last.map_or(0, |last| last.index).checked_sub(*before_last);
                self.term += 1;
                self.model.apply(&Change::Truncate(upto));
                self.wal.truncate_after(upto, expect_success);
            }
            Step::TruncateAll => {
                self.model.apply(&Change::Truncate(None));
                self.wal.truncate_after(None, expect_success);
            }
            Step::Purge { before_last } => {
                if let Some(last) = last
                    && let Some(target) = self
                        .model
                        .entries
                        .get(&last.index.saturating_sub(*before_last))
                {
                    let upto = target.position;
                    self.model.apply(&Change::Purge(upto));
                    self.wal.purge(upto, expect_success);
                }
            }
            Step::PurgeBeyondEnd { after_last } => {
                let upto = Position::new(self.term, last.map_or(0, |last| last.index) + after_last);
                self.model.apply(&Change::Purge(upto));
                self.wal.purge(upto, expect_success);
            }
            Step::Sync => self.sync(),
            Step::ReuseSegmentFile => {
                // Enough to fill a segment, purge it, and need another one.
                for _ in 0..2 {
                    self.run_step(&Step::Append {
                        count: 7,
                        bytes: 1999,
                    });
                    self.run_step(&Step::Purge { before_last: 1 });
                    self.sync();
                }
            }
            Step::CloseAndReopen => {
                self.wal.close();
                self.wal = Self::open(&self.disk);
            }
            Step::CrashAndReopen => {
                self.sync();
                // Simulate the death of the old log's process: its file handles stop working.
                self.disk.crash(Crash::LoseAll);
                self.wal = Self::open(&self.disk);
            }
        }

        assert_eq!(
            Model::from_wal(&self.wal).expect("it can be read"),
            self.model,
            "after {step:?}"
        );
    }

    /// Appends `count` entries whose payloads have between `bytes / 2` and `bytes` bytes.
    fn append(&mut self, count: u64, bytes: usize) {
        // The first entry of a log may have any index, so this one does not start at 0.
        let next = self.model.last().map_or(3, |last| last.index + 1);
        let mut entries = Vec::new();
        for index in next..next + count {
            // Lengths and contents vary with the index, so that mixed-up entries are noticed.
            let length = bytes / 2 + index as usize % (bytes / 2 + 1);
            let payload = vec![(index + self.term) as u8; length];
            entries.push(entry(self.term, index, &payload));
        }

        for entry in &entries {
            self.model.apply(&Change::Entry(entry.clone()));
        }
        self.wal.append(entries, expect_success);
    }

    /// Waits until all requests are durable.
    fn sync(&self) {
        let (done, result) = callback_channel();
        // This removes nothing, and is acknowledged after all earlier requests.
        self.wal.truncate_after(Some(u64::MAX), done);
        result.recv().expect("an answer").expect("durable");
    }
}

fn expect_success(result: std::io::Result<()>) {
    // Requests may only fail if the disk crashes while they are queued, which does not happen here.
    result.expect("acknowledged");
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 150,
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::default()
    })]

    #[test]
    fn log_matches_model(steps in prop::collection::vec(arbitrary_step(), 1..60)) {
        let mut fixture = Fixture::new();
        for step in &steps {
            fixture.run_step(step);
        }
        fixture.run_step(&Step::CrashAndReopen);
    }

    #[test]
    fn read_returns_the_requested_range_up_to_max_bytes(
        steps in prop::collection::vec(arbitrary_step(), 1..30),
        start in 0..60u64,
        count in 0..40u64,
        max_bytes in 0..5000usize,
    ) {
        let mut fixture = Fixture::new();
        for step in &steps {
            fixture.run_step(step);
        }

        let expected: Vec<Entry> = fixture.model.entries.range(start..start + count).map(|(_, e)| e.clone()).collect();
        let read = fixture.wal.read(start..start + count, max_bytes).expect("it can be read");
        prop_assert_eq!(&read[..], &expected[..read.len()]);
        prop_assert_eq!(read.is_empty(), expected.is_empty());

        let total_bytes = |entries: &[Entry]| entries.iter().map(|e| e.payload.len().max(1)).sum::<usize>();
        // The first entry may exceed the limit. The `read.len()` extra bytes allow for empty
        // entries, each of which counts as one byte.
        prop_assert!(read.len() <= 1 || total_bytes(&read) <= max_bytes + read.len());
        if read.len() < expected.len() {
            prop_assert!(total_bytes(&expected[..read.len() + 1]) > max_bytes, "one more would have fit");
        }
    }
}
