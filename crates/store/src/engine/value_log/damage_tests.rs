//! Damages each file of a store other than its value files, using real sled and real files.
//!
//! The index of the values exists twice: in sled's `db` and in `MANIFEST`. A generation is a
//! directory with a complete store, and `CURRENT` names the live one.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use kv_core::{Command, LeaseGrant, Put};

use super::EngineSchema;
use crate::{Batch, Engine, HashKv, OpenError, Options, SledOptions, Store, ValueLog};

type FileContents = BTreeMap<PathBuf, Vec<u8>>;

fn read_all_files(root: &Path) -> FileContents {
    let mut files = FileContents::new();
    let mut dirs = vec![root.to_owned()];
    while let Some(dir) = dirs.pop() {
        for path in fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().path())
        {
            if path.is_dir() {
                dirs.push(path);
            } else {
                files.insert(
                    path.strip_prefix(root).unwrap().to_owned(),
                    fs::read(&path).unwrap(),
                );
            }
        }
    }
    files
}

fn write_to_temp_dir(files: &FileContents) -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    for (path, bytes) in files {
        let path = root.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
    root
}

/// In turn a lease grant, a put of a small value, and a put of a large one.
fn command_at(index: u64) -> Command {
    if index.is_multiple_of(3) {
        return Command::LeaseGrant(LeaseGrant {
            id: index.cast_signed(),
            ttl_s: 60,
            now_ms: 0,
        });
    }

    let mut value = vec![0; if index % 3 == 1 { 16 } else { 900 }];
    blake3::Hasher::new()
        .update(&index.to_le_bytes())
        .finalize_xof()
        .fill(&mut value);
    Command::Put(Put {
        key: index.to_string().into(),
        value: value.into(),
        ..Put::default()
    })
}

/// Opens a store, which verifies its leases, and applies `entry_count` more entries. Returns the
/// applied index and the hash.
fn open_and_apply(dir: &Path, entry_count: u64) -> Result<(u64, HashKv), OpenError> {
    let store = Store::open(dir, Options::default())?;
    let applied = store.applied().map_or(0, |point| point.index);
    for index in applied + 1..=applied + entry_count {
        let raft_metadata = vec![7; 400];
        store
            .apply(&[(index, Some(command_at(index)))], raft_metadata.into())
            .unwrap();
        store.sync().unwrap();
    }

    let latest_revision = 0;
    Ok((
        applied + entry_count,
        store.hash_kv(latest_revision).unwrap(),
    ))
}

/// The applied index and the hash of the store in a directory.
fn open_and_read_state(dir: &Path) -> Result<(u64, HashKv), OpenError> {
    let entry_count = 0;
    open_and_apply(dir, entry_count)
}

/// The files of a store at two times.
struct Fixture {
    older_files: FileContents,
    files: FileContents,
    /// The applied index and the hash of the store in `files`.
    expected_state: (u64, HashKv),
}

fn fixture() -> Fixture {
    let dir = tempfile::tempdir().unwrap();
    open_and_apply(dir.path(), 6).unwrap();
    let older_files = read_all_files(dir.path());

    let expected_state = open_and_apply(dir.path(), 6).unwrap();
    Fixture {
        older_files,
        files: read_all_files(dir.path()),
        expected_state,
    }
}

/// The contents of a file when it is missing (`None`), an older copy, empty, truncated, or has a
/// wrong bit. Trailing zeros are not damaged.
fn damaged_versions(bytes: &[u8], older: Option<&Vec<u8>>) -> Vec<Option<Vec<u8>>> {
    let used_bytes = bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |last| last + 1);

    let mut versions = vec![None, older.cloned()];
    for offset in [0, 300, used_bytes / 2, used_bytes.saturating_sub(1)]
        .into_iter()
        .filter(|offset| *offset < used_bytes)
    {
        let mut flipped = bytes.to_vec();
        flipped[offset] ^= 4;
        versions.extend([Some(flipped), Some(bytes[..offset].to_vec())]);
    }
    versions
}

fn is_value_file(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension == "values")
}

#[test]
fn store_survives_damage_to_any_one_file_except_value_files() {
    let Fixture {
        older_files,
        files,
        expected_state,
    } = fixture();
    for (path, bytes) in files.iter().filter(|(path, _)| !is_value_file(path)) {
        for (number, damaged_version) in damaged_versions(bytes, older_files.get(path))
            .into_iter()
            .enumerate()
        {
            let mut damaged_files = files.clone();
            damaged_files.remove(path);
            damaged_files.extend(damaged_version.map(|bytes| (path.clone(), bytes)));
            let dir = write_to_temp_dir(&damaged_files);

            let read_state =
                |dir: &Path| open_and_read_state(dir).map_err(|error| error.to_string());
            assert_eq!(
                read_state(dir.path()),
                Ok(expected_state),
                "{}, harm {number}",
                path.display()
            );

            // Opening has restored the damaged copy of the index, so the store must survive the
            // loss of the other copy.
            let other_copy = if path.ends_with("MANIFEST") {
                "db"
            } else {
                "MANIFEST"
            };
            let mut repaired_files = read_all_files(dir.path());
            repaired_files.retain(|path, _| !path.ends_with(other_copy));
            assert_eq!(
                read_state(write_to_temp_dir(&repaired_files).path()),
                Ok(expected_state),
                "{}, after harm {number}",
                path.display()
            );
        }
    }
}

#[test]
fn store_without_a_manifest_opens_completely_or_is_left_unchanged() {
    let Fixture {
        older_files,
        mut files,
        expected_state,
    } = fixture();
    files.retain(|path, _| !path.ends_with("MANIFEST"));
    let db = files
        .keys()
        .find(|path| path.ends_with("db"))
        .unwrap()
        .clone();
    // The store must open even without the file that marks the index as complete, and with an
    // unfinished snapshot of sled.
    files.remove(&db.with_file_name("COMPLETE"));
    files.insert(
        db.with_file_name("snap.00000000FFFFFFFF.generating"),
        Vec::new(),
    );
    assert_eq!(
        open_and_read_state(write_to_temp_dir(&files).path()).unwrap(),
        expected_state
    );

    // With sled's file damaged too, the store either opens with all its data, or reports the damage
    // and changes no file.
    let mut rejected_count = 0;
    for damaged_version in damaged_versions(&files[&db], older_files.get(&db))
        .into_iter()
        .flatten()
    {
        files.insert(db.clone(), damaged_version);
        let dir = write_to_temp_dir(&files);
        match open_and_read_state(dir.path()) {
            Ok(opened) => assert_eq!(opened, expected_state),
            Err(error) => {
                assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
                assert!(read_all_files(dir.path()) == files, "a file has changed");
                rejected_count += 1;
            }
        }
    }
    assert!(rejected_count > 0);
}

#[test]
fn outdated_current_file_does_not_lose_the_live_generation() {
    let Fixture {
        older_files,
        files,
        expected_state,
    } = fixture();
    let dir = write_to_temp_dir(&files);
    // `CURRENT` will name generation 1, but the data is in 2, and 3 is an incomplete one.
    fs::rename(
        dir.path().join("generation-1"),
        dir.path().join("generation-2"),
    )
    .unwrap();
    fs::create_dir(dir.path().join("generation-3")).unwrap();
    fs::write(
        dir.path().join("CURRENT"),
        &older_files[Path::new("CURRENT")],
    )
    .unwrap();

    assert_eq!(open_and_read_state(dir.path()).unwrap(), expected_state);
    assert!(!dir.path().join("generation-3").exists());
}

#[test]
fn outdated_index_is_rejected_without_deleting_moved_values() {
    let open = |dir: &Path| {
        // With `EngineSchema::NONE`, the engine treats all keys and values as opaque.
        ValueLog::open_verified(dir, &SledOptions::default(), EngineSchema::NONE, |_| Ok(()))
            .map(|(engine, ())| engine)
    };

    let dir = tempfile::tempdir().unwrap();
    let mut batch = Batch::default();
    // The first value becomes garbage, so that defragmenting moves the second to a new file.
    batch.put("key".into(), vec![1; 500].into());
    batch.put("key".into(), vec![2; 500].into());
    open(dir.path()).unwrap().batch(&batch).unwrap();
    let mut outdated_files = read_all_files(dir.path());
    open(dir.path()).unwrap().defragment().unwrap();

    // Combine sled's index from before the move with the value files from after it.
    outdated_files.retain(|path, _| !is_value_file(path) && !path.ends_with("MANIFEST"));
    outdated_files.extend(
        read_all_files(dir.path())
            .into_iter()
            .filter(|(path, _)| is_value_file(path)),
    );
    let dir = write_to_temp_dir(&outdated_files);

    assert!(open(dir.path()).is_err());
    assert!(
        read_all_files(dir.path()) == outdated_files,
        "a file has changed"
    );
}
