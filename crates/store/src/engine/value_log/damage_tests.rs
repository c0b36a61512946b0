//! Damages each file of a store other than its value files, using real sled and real files.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use kv_core::{Command, LeaseGrant, Put};

use super::Schema;
use crate::{Batch, Engine, HashKv, OpenError, Options, SledOptions, Store, ValueLog};

type Files = BTreeMap<PathBuf, Vec<u8>>;

fn read_all(root: &Path) -> Files {
    let mut files = Files::new();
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

fn directory_of(files: &Files) -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    for (path, bytes) in files {
        let path = root.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
    root
}

fn command(index: u64) -> Command {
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

/// Opens a store, which verifies its leases, and applies some more entries.
fn advance(dir: &Path, entries: u64) -> Result<(u64, HashKv), OpenError> {
    let store = Store::open(dir, Options::default())?;
    let applied = store.applied().map_or(0, |point| point.index);
    for index in applied + 1..=applied + entries {
        store
            .apply(&[(index, Some(command(index)))], vec![7; 400].into())
            .unwrap();
        store.sync().unwrap();
    }
    Ok((applied + entries, store.hash_kv(0).unwrap()))
}

/// The files of a store at two times, and its later state.
fn history() -> (Files, Files, (u64, HashKv)) {
    let dir = tempfile::tempdir().unwrap();
    advance(dir.path(), 6).unwrap();
    let older = read_all(dir.path());
    let state = advance(dir.path(), 6).unwrap();
    (older, read_all(dir.path()), state)
}

/// A file when it is missing, an older copy, empty, truncated, or has a wrong bit.
fn harms(bytes: &[u8], older: Option<&Vec<u8>>) -> Vec<Option<Vec<u8>>> {
    let used = bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |last| last + 1);
    let mut harms = vec![None, older.cloned()];
    for at in [0, 300, used / 2, used.saturating_sub(1)]
        .into_iter()
        .filter(|at| *at < used)
    {
        let mut flipped = bytes.to_vec();
        flipped[at] ^= 4;
        harms.extend([Some(flipped), Some(bytes[..at].to_vec())]);
    }
    harms
}

fn is_values(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension == "values")
}

#[test]
fn no_single_file_besides_the_values_is_the_only_copy_of_anything() {
    let (older, files, state) = history();
    for (path, bytes) in files.iter().filter(|(path, _)| !is_values(path)) {
        for (number, harm) in harms(bytes, older.get(path)).into_iter().enumerate() {
            let mut harmed = files.clone();
            harmed.remove(path);
            harmed.extend(harm.map(|bytes| (path.clone(), bytes)));
            let dir = directory_of(&harmed);
            let opened = |dir: &Path| advance(dir, 0).map_err(|error| error.to_string());
            assert_eq!(
                opened(dir.path()),
                Ok(state),
                "{}, harm {number}",
                path.display()
            );
            // Opening has restored the damaged copy of the index, so the store must survive the
            // loss of the other copy.
            let other = if path.ends_with("MANIFEST") {
                "db"
            } else {
                "MANIFEST"
            };
            let mut healed = read_all(dir.path());
            healed.retain(|path, _| !path.ends_with(other));
            assert_eq!(
                opened(directory_of(&healed).path()),
                Ok(state),
                "{}, after harm {number}",
                path.display()
            );
        }
    }
}

#[test]
fn a_store_without_a_manifest_opens_whole_or_keeps_every_byte() {
    let (older, mut files, state) = history();
    files.retain(|path, _| !path.ends_with("MANIFEST"));
    let db = files
        .keys()
        .find(|path| path.ends_with("db"))
        .unwrap()
        .clone();
    files.remove(&db.with_file_name("COMPLETE"));
    files.insert(
        db.with_file_name("snap.00000000FFFFFFFF.generating"),
        Vec::new(),
    );
    assert_eq!(advance(directory_of(&files).path(), 0).unwrap(), state);

    let mut refused = 0;
    for harm in harms(&files[&db], older.get(&db)).into_iter().flatten() {
        files.insert(db.clone(), harm);
        let dir = directory_of(&files);
        match advance(dir.path(), 0) {
            Ok(opened) => assert_eq!(opened, state),
            Err(error) => {
                assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
                assert!(read_all(dir.path()) == files, "a file has changed");
                refused += 1;
            }
        }
    }
    assert!(refused > 0);
}

#[test]
fn an_older_copy_of_current_does_not_cost_the_live_generation() {
    let (older, files, state) = history();
    let dir = directory_of(&files);
    fs::rename(
        dir.path().join("generation-1"),
        dir.path().join("generation-2"),
    )
    .unwrap();
    fs::create_dir(dir.path().join("generation-3")).unwrap();
    fs::write(dir.path().join("CURRENT"), &older[Path::new("CURRENT")]).unwrap();
    assert_eq!(advance(dir.path(), 0).unwrap(), state);
    assert!(!dir.path().join("generation-3").exists());
}

#[test]
fn an_outdated_index_does_not_cost_the_values_that_have_moved_since() {
    let open = |dir: &Path| {
        ValueLog::open_verified(dir, &SledOptions::default(), Schema::NONE, |_| Ok(()))
    };
    let dir = tempfile::tempdir().unwrap();
    let mut batch = Batch::default();
    batch.put("key".into(), vec![1; 500].into());
    batch.put("key".into(), vec![2; 500].into());
    open(dir.path()).unwrap().0.batch(&batch).unwrap();
    let mut outdated = read_all(dir.path());
    open(dir.path()).unwrap().0.defragment().unwrap();

    outdated.retain(|path, _| !is_values(path) && !path.ends_with("MANIFEST"));
    outdated.extend(
        read_all(dir.path())
            .into_iter()
            .filter(|(path, _)| is_values(path)),
    );
    let dir = directory_of(&outdated);
    assert!(open(dir.path()).is_err());
    assert!(read_all(dir.path()) == outdated, "a file has changed");
}
