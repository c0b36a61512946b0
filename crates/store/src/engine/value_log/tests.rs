//! Compares the engine with a map, on a disk that can lose power at any write.
//!
//! The engine keeps large values in files, and has an index of which the manifest is a second copy.
//! Upkeep is one step of its background work, such as garbage collection.

use kv_wal::sim::{Crash, Fault, SimDisk};
use proptest::prelude::*;

use super::{open::ValueLogStorage, options::INLINE_BYTES_MAX, *};
use crate::{current::CurrentGeneration, sim::SimDir};

type Map = BTreeMap<Bytes, Bytes>;

/// Each key is a single byte below this number.
const KEY_COUNT: u8 = 24;

/// Small enough for a few batches to reach every limit.
const OPTIONS: ValueLogOptions = ValueLogOptions {
    file_bytes_max: 16 << 10,
    garbage_allowance_bytes: 1 << 10,
    index_allowance_bytes: 256,
    pending_bytes_max: 6 << 10,
    pending_entries_max: 12,
    index_batch_entries_max: 7,
    entries_per_slice: 5,
    schema: EngineSchema {
        // Tells which copy of the index is newer. With a constant other than 0 (unknown), both seem
        // equally new, and the manifest wins the tie.
        progress: |_| 1,
        // One key is critical, so that its values are stored inline even if they are large.
        is_critical: |key| key == [KEY_COUNT - 1],
    },
};

/// Stores the indexes in a simulated store directory. Each index is one of its numbered engines,
/// which it calls generations.
struct SimIndexDirs {
    dir: SimDir,
    next_generation: Mutex<Option<u64>>,
}

impl IndexDirs for SimIndexDirs {
    fn open(&self) -> Result<Option<Arc<dyn Engine>>, EngineError> {
        Ok(Some(self.dir.engine(self.dir.current().generation)))
    }

    fn open_copy(&self) -> Result<Option<Arc<dyn Engine>>, EngineError> {
        // Opening a simulated index does not change it, so it serves as its own copy.
        *self.next_generation.lock() = Some(self.dir.current().generation);
        self.open()
    }

    fn remove_unused(&self) -> Result<(), EngineError> {
        Ok(())
    }

    fn create(&self) -> Result<Arc<dyn Engine>, EngineError> {
        let number = self.dir.next_generation();
        *self.next_generation.lock() = Some(number);
        Ok(self.dir.engine(number))
    }

    fn switch(&self) -> Result<(), EngineError> {
        let generation = self.next_generation.lock().take().expect("created before");
        self.dir.set_current(CurrentGeneration {
            generation,
            durable_index: 0,
        })
    }

    fn check_space(&self, _: u64) -> Result<(), EngineError> {
        Ok(())
    }
}

#[derive(Debug, Clone)]
enum Step {
    /// Keys and the lengths of their new values; `None` deletes the key.
    Batch(Vec<(u8, Option<usize>)>),
    Sync,
    Upkeep,
    Defragment,
    /// Rebuilds the index, whether it is overgrown or not.
    Rebuild,
    Reopen,
    /// The index silently loses an entry.
    DamageIndex(u8),
    /// The power fails at one of the next writes to a file, or right after the next step.
    PowerCut {
        /// How many more disk operations succeed.
        after_operations: u64,
        /// How many unsynced batches of the index survive.
        kept_batches: usize,
        /// Selects which other unsynced data survive, see `crash_and_recover`.
        seed: u64,
    },
}

fn arbitrary_step() -> impl Strategy<Value = Step> {
    let bytes = prop_oneof![0..INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1..2_000];
    let write = (0..KEY_COUNT, prop::option::weighted(0.8, bytes));
    prop_oneof![
        12 => prop::collection::vec(write, 1..8).prop_map(Step::Batch),
        2 => Just(Step::Sync),
        12 => Just(Step::Upkeep),
        1 => Just(Step::Defragment),
        1 => Just(Step::Rebuild),
        1 => Just(Step::Reopen),
        1 => (0..KEY_COUNT).prop_map(Step::DamageIndex),
        2 => (0..12_u64, 0..4_usize, any::<u64>()).prop_map(
            |(after_operations, kept_batches, seed)| {
                Step::PowerCut { after_operations, kept_batches, seed }
            }
        ),
    ]
}

/// A power cut that takes effect during or after the next step.
#[derive(Clone, Copy)]
struct PendingPowerCut {
    /// How many unsynced batches of the index survive.
    kept_batches: usize,
    seed: u64,
}

/// An engine on simulated storage, and a model of its contents.
struct Fixture {
    disk: SimDisk,
    dir: SimDir,
    engine: Option<ValueLog>,
    /// The state at the last sync, and after each batch since.
    possible_states: Vec<Map>,
    write_count: u64,
    power_cut: Option<PendingPowerCut>,
}

impl Fixture {
    fn new() -> Fixture {
        let mut fixture = Fixture {
            disk: SimDisk::new(),
            dir: SimDir::new(),
            engine: None,
            possible_states: vec![Map::new()],
            write_count: 0,
            power_cut: None,
        };
        fixture.open();
        fixture
    }

    fn open(&mut self) {
        self.engine = None;
        let index_dirs = SimIndexDirs {
            dir: self.dir.mount(),
            next_generation: Mutex::default(),
        };
        let disk = self.disk.mount();
        let storage = ValueLogStorage {
            values_dir: disk.clone(),
            manifest_dir: disk,
            index_dirs: Arc::new(index_dirs),
            options: OPTIONS,
        };
        let (engine, ()) = storage.open(|_| Ok(())).expect("opens");
        self.engine = Some(engine);
    }

    fn engine(&self) -> &ValueLog {
        self.engine.as_ref().expect("open")
    }

    fn expected_state(&self) -> &Map {
        self.possible_states.last().expect("never empty")
    }

    fn write_batch(&mut self, writes: &[(u8, Option<usize>)]) -> Result<(), EngineError> {
        let mut batch = Batch::default();
        let mut state = self.expected_state().clone();
        for &(key, bytes) in writes {
            let key = Bytes::from(vec![key]);
            // All values differ, so that none can be mistaken for another.
            self.write_count += 1;
            let value = bytes.map(|bytes| {
                let unique = self.write_count.to_le_bytes();
                Bytes::from(unique.into_iter().cycle().take(bytes).collect::<Vec<_>>())
            });
            match value {
                Some(value) => {
                    state.insert(key.clone(), value.clone());
                    batch.put(key, value);
                }
                None => {
                    state.remove(&key);
                    batch.delete(key);
                }
            }
        }

        // A failed batch may or may not survive a power cut.
        self.possible_states.push(state);
        self.engine().batch(&batch)
    }

    fn run_step(&mut self, step: &Step) -> Result<(), EngineError> {
        match step {
            Step::Batch(writes) => self.write_batch(writes),
            Step::Sync => {
                self.engine().sync()?;
                self.possible_states.drain(..self.possible_states.len() - 1);
                Ok(())
            }
            Step::Upkeep => self.engine().upkeep().map(drop),
            Step::Defragment => {
                self.engine().defragment()?;
                let size = self.engine().files.size();
                assert_eq!(size.disk_bytes, size.used_bytes);
                Ok(())
            }
            Step::Rebuild => {
                let mut writer = self.engine().writer.lock();
                match writer.rebuild {
                    None => self.engine().begin_rebuild(&mut writer),
                    Some(_) => Ok(()),
                }
            }
            &Step::DamageIndex(key) => {
                let mut batch = Batch::default();
                batch.delete(vec![key].into());
                self.engine().with_index(|index| index.batch(&batch))
            }
            Step::Reopen => {
                // With a power cut pending, `crash_and_recover` reopens the engine after this step.
                if self.power_cut.is_none() {
                    self.open();
                }
                Ok(())
            }
            &Step::PowerCut {
                after_operations,
                kept_batches,
                seed,
            } => {
                self.power_cut = Some(PendingPowerCut { kept_batches, seed });
                self.disk.fail_at(
                    self.disk.operations() + after_operations + 1,
                    Fault::PowerOff,
                );
                Ok(())
            }
        }
    }

    /// Drops unsynced data, and reopens the engine. It must then contain one of the states since
    /// the last sync.
    fn crash_and_recover(&mut self, power_cut: PendingPowerCut) {
        let PendingPowerCut { kept_batches, seed } = power_cut;
        let crash = match seed % 4 {
            0 => Crash::LoseAll,
            1 => Crash::KeepAll,
            _ => Crash::Random(seed),
        };
        self.disk.crash(crash);
        self.dir.crash(kept_batches);
        if seed.is_multiple_of(5) {
            // Sometimes sled does not survive the power cut, and only the manifest remains.
            self.dir = SimDir::new();
        }

        self.open();
        let actual = self.scan();
        assert!(
            self.possible_states.contains(&actual),
            "it matches none of {} states",
            self.possible_states.len()
        );
        self.possible_states = vec![actual];
    }

    fn scan(&self) -> Map {
        let pairs = self.engine().scan((Bound::Unbounded, Bound::Unbounded));
        pairs.map(|pair| pair.expect("reads")).collect()
    }

    fn assert_matches_model(&self) {
        let state = self.expected_state();
        assert_eq!(&self.scan(), state);

        let mut lengths = Vec::new();
        self.engine()
            .lengths((Bound::Unbounded, Bound::Unbounded), &mut |key, bytes| {
                lengths.push((Bytes::copy_from_slice(key), bytes));
            })
            .expect("reads");
        let expected = state
            .iter()
            .map(|(key, value)| (key.clone(), value.len() as u64));
        assert_eq!(lengths, expected.collect::<Vec<_>>());

        for key in 0..KEY_COUNT {
            let value = self.engine().get(&[key]).expect("reads");
            assert_eq!(value.as_ref(), state.get(&[key][..]));

            // Check `last` with the range from key 3 to this key, which is empty for lower keys.
            let range = (Bound::Included(&[3][..]), Bound::Included(&[key][..]));
            let last = self.engine().last(range).expect("reads");
            let expected = if key >= 3 {
                state.range::<[u8], _>(range).next_back()
            } else {
                None
            };
            assert_eq!(last.as_ref().map(|(key, value)| (key, value)), expected);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn engine_matches_a_map_across_power_cuts(
        steps in prop::collection::vec(arbitrary_step(), 1..120),
    ) {
        run_steps(&steps);
    }
}

fn run_steps(steps: &[Step]) {
    let mut fixture = Fixture::new();
    for step in steps {
        let pending_cut = fixture.power_cut;
        let result = fixture.run_step(step);
        match pending_cut {
            // The power failed during this step, or fails after it.
            Some(cut) => {
                fixture.power_cut = None;
                fixture.crash_and_recover(cut);
            }
            None => result.expect("nothing fails"),
        }
        fixture.assert_matches_model();
    }
}

/// The index may not be durable when the engine reopens. A power cut can then bring back a
/// reference to a file that seemed unused.
#[test]
fn an_unreferenced_file_is_deleted_only_once_the_index_is_durable() {
    let put = |key, bytes| Step::Batch(vec![(key, Some(bytes))]);
    run_steps(&[
        put(1, 300),
        Step::Sync,
        Step::Batch(vec![(1, None)]),
        Step::Reopen,
        // The power fails only after the next step, and nothing that is unsynced survives.
        Step::PowerCut {
            after_operations: 9,
            kept_batches: 0,
            seed: 0,
        },
        put(2, 1),
    ]);
}

/// Large values are written on their own, and the small ones between them together.
#[test]
fn a_batch_can_mix_large_and_small_values() {
    let (small, large) = (INLINE_BYTES_MAX + 1, files::SEPARATE_WRITE_BYTES_MIN);
    let sizes = [large, small, large - 1, large + 1, large, small, large];
    let batch = Step::Batch((0..).zip(sizes.map(Some)).collect());

    run_steps(&[batch, Step::Sync, Step::Reopen]);
}

/// Whatever is written, upkeep leaves little garbage in the files.
#[test]
fn the_space_of_overwritten_values_is_freed() {
    let mut fixture = Fixture::new();
    for round in 0..400_usize {
        // Overwrite four of 16 keys, with values of varying sizes that are too large to be inline.
        let writes = (0..4).map(|n| ((round * 7 + n) as u8 % 16, Some(300 + round % 900)));
        fixture
            .run_step(&Step::Batch(writes.collect()))
            .expect("writes");
        fixture.run_step(&Step::Sync).expect("syncs");
        while fixture.engine().upkeep().expect("works").is_some() {}

        let files = fixture.engine().files.size();
        // Cleaning tolerates garbage of half the live bytes, plus the allowance.
        let bound = files.used_bytes * 3 / 2 + OPTIONS.garbage_allowance_bytes;
        assert!(files.disk_bytes <= bound, "round {round}: {files:?}");

        let on_disk: usize = fixture
            .disk
            .list()
            .expect("lists")
            .iter()
            .filter(|name| name.ends_with(".values"))
            .filter_map(|name| Some(fixture.disk.contents(name)?.len()))
            .sum();
        assert_eq!(on_disk as u64, files.disk_bytes);
    }
    fixture.assert_matches_model();
}

/// sled never returns space to the file system. An overgrown index is detected even if another
/// process filled it.
#[test]
fn an_index_that_is_overgrown_when_it_opens_is_rebuilt() {
    let dir = tempfile::tempdir().expect("a directory");
    let open = || ValueLog::open(dir.path(), &SledOptions::default()).expect("opens");
    let write_all_keys = |log: &ValueLog, value: Option<Bytes>| {
        let keys: Vec<Bytes> = (0..60_000_u32)
            .map(|key| key.to_be_bytes().to_vec().into())
            .collect();
        for keys in keys.chunks(2000) {
            let mut batch = Batch::default();
            for key in keys.iter().cloned() {
                match value.clone() {
                    Some(value) => batch.put(key, value),
                    None => batch.delete(key),
                }
            }
            log.batch(&batch).expect("room");
        }
        log.sync().expect("syncs");
    };

    let log = open();
    write_all_keys(&log, Some(vec![7; 100].into()));
    write_all_keys(&log, None);
    drop(log);

    let log = open();
    let bytes_before = log.size().expect("known").disk_bytes;
    log.defragment().expect("works");
    let bytes_after = log.size().expect("known").disk_bytes;

    assert!(
        bytes_before > 3 << 20 && bytes_after < 1 << 20,
        "{bytes_before} bytes became {bytes_after}"
    );
    assert!(
        log.scan((Bound::Unbounded, Bound::Unbounded))
            .next()
            .is_none()
    );
}

#[test]
fn a_value_that_the_index_has_lost_is_read_from_the_manifest_and_reported_once() {
    let mut fixture = Fixture::new();
    for step in [
        Step::Batch(vec![(1, Some(9))]),
        Step::Sync,
        Step::DamageIndex(1),
    ] {
        fixture.run_step(&step).expect("works");
    }

    fixture.assert_matches_model();
    assert!(fixture.engine().take_recovered_error().is_some());
    assert!(fixture.engine().take_recovered_error().is_none());
}
