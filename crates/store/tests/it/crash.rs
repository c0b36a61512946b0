//! Kills a process that applies and syncs. The store must then open with a complete earlier state
//! that is not older than the durable one.

use std::{
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Command, Stdio},
    thread,
};

use kv_store::{Store, SweepStep};

use crate::common::{
    CURRENT_REVISION, SeededRng, all_keys, apply_generated_log, metadata, options,
};

const CHILD_DIR_VAR: &str = "KV_STORE_CRASH_TEST_DIR";
const ROUNDS: u64 = 12;
/// The log ends here, far beyond what the rounds reach.
const LOG_END: u64 = 1 << 40;
/// Maximum number of entries that the child applies beyond the durable index.
const UNSYNCED_ENTRIES_MAX: u64 = 1_000;

/// The process that is killed. Until then it applies entries and prints the durable index.
#[test]
#[ignore = "started by the test below"]
fn child() {
    let dir = std::env::var(CHILD_DIR_VAR).expect("the parent says where");
    let store = Store::open(Path::new(&dir), options()).expect("opens");

    let applier = store.clone();
    thread::spawn(move || {
        for batch_size in (1..40).cycle() {
            let next = applier.applied().map_or(1, |point| point.index + 1);
            apply_generated_log(&applier, LOG_END.min(next + batch_size - 1), batch_size);
            // Stays close to the durable index, so that there are many small syncs.
            while next > applier.durable_index() + UNSYNCED_ENTRIES_MAX {
                thread::yield_now();
            }
        }
    });

    // This thread keeps removing compacted records and saving the key index, so that the kill also
    // interrupts those operations.
    let sweeper = store.clone();
    thread::spawn(move || {
        loop {
            if sweeper.sweep_step().expect("sweeps") != SweepStep::Removed {
                sweeper.save_index().expect("saves");
                thread::yield_now();
            }
        }
    });

    let mut last_printed = 0;
    loop {
        let durable = store.sync().expect("syncs");
        if durable > last_printed {
            last_printed = durable;
            println!("durable {durable}");
            std::io::stdout().flush().expect("the parent listens");
        }
    }
}

/// Runs a child until it has printed `lines` durable indexes, and kills it. Returns the last index
/// printed.
fn run_and_kill(dir: &Path, lines: u64) -> u64 {
    let mut child = Command::new(std::env::current_exe().expect("this test"))
        .args(["--ignored", "--exact", "crash::child", "--nocapture"])
        .env(CHILD_DIR_VAR, dir)
        .stdout(Stdio::piped())
        .spawn()
        .expect("starts");

    let output = BufReader::new(child.stdout.take().expect("piped"));
    let mut durable_indexes = output.lines().map_while(Result::ok).filter_map(|line| {
        line.strip_prefix("durable ")
            .map(|index| index.parse::<u64>().expect("a number"))
    });
    let mut last = 0;
    for _ in 0..lines {
        last = durable_indexes
            .next()
            .expect("the child runs until it is killed");
    }

    child.kill().expect("kills");
    // Includes what the child printed before the signal arrived.
    last = durable_indexes.last().unwrap_or(last);
    child.wait().expect("is gone");
    last
}

#[test]
fn a_killed_store_opens_at_or_above_the_durable_index() {
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path().join("store");
    let seed: u64 = match std::env::var("QUORATE_SEED") {
        Ok(seed) => seed.parse().expect("QUORATE_SEED is a number"),
        Err(_) => std::process::id().into(),
    };
    println!("QUORATE_SEED={seed}");
    let mut rng = SeededRng::new(seed);

    let reference = Store::in_memory(options()).expect("opens");
    let mut previous_applied = 0;
    for round in 0..ROUNDS {
        let syncs_before_kill = 1 + rng.next_below(25);
        let durable = run_and_kill(&dir, syncs_before_kill);
        let store = Store::open(&dir, options()).expect("opens after a kill");
        let applied = store.applied().map_or(0, |point| point.index);
        println!(
            "round {round}: durable {durable}, applied {applied}, keys {}",
            store.keys()
        );

        assert!(
            applied >= durable && store.durable_index() >= durable,
            "applied {applied} is below durable {durable}"
        );
        assert!(
            applied >= previous_applied,
            "the store went back from {previous_applied} to {applied}"
        );

        // The contents must equal those of a store that applied the same entries without a crash.
        let batch_size = 64;
        apply_generated_log(&reference, applied, batch_size);
        assert_eq!(store.revision(), reference.revision());
        assert_eq!(
            store.range(&all_keys()).expect("reads"),
            reference.range(&all_keys()).expect("reads")
        );
        assert_eq!(
            store.hash_kv(CURRENT_REVISION).expect("hashes"),
            reference.hash_kv(CURRENT_REVISION).expect("hashes")
        );
        assert_eq!(metadata(&store), metadata(&reference));
        previous_applied = applied;
    }

    assert!(
        metadata(&reference).len() > 2,
        "there is a clock, and there are leases"
    );
    assert!(previous_applied > 100, "the rounds make progress");
}
