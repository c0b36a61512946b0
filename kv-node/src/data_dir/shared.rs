//! A data directory shared by several nodes, such as the common volume of container replicas. Each node locks a
//! subdirectory.
//!
//! Replicas have no identity that survives them, so any replica can continue as any member. Subdirectories of members
//! are taken first, so that no member stays down while there is a machine for it.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use kv_backup::RESTORE_FILE;

use super::identity::{DataDir, DirError};

/// Prefix of the subdirectories' names, which is followed by a number.
const PREFIX: &str = "node-";

/// Locks the first free subdirectory, preferring those of members, or creates one. Subdirectories of removed
/// members are emptied.
///
/// # Errors
/// See [`DirError`].
pub(crate) fn take(shared: &Path) -> Result<(PathBuf, DataDir), DirError> {
    let failed = |source| DirError::Io {
        path: shared.to_owned(),
        source,
    };
    fs::create_dir_all(shared).map_err(failed)?;
    let turn = File::options()
        .create(true)
        .append(true)
        .open(shared.join("LOCK"));
    let turn = turn.map_err(failed)?;
    // Only one node chooses at a time: checking a subdirectory locks it for a moment, and other nodes would skip it.
    turn.lock().map_err(failed)?;
    // Beside that data, the node would start without any.
    if DataDir::is_used(shared) {
        return Err(DirError::NotShared(shared.to_owned()));
    }
    DataDir::check_finished(shared)?;
    if shared.join(RESTORE_FILE).exists() {
        return Err(DirError::RestoredNotShared(shared.to_owned()));
    }
    let numbers = numbers(shared).map_err(failed)?;
    let mut vacant = None;
    for number in &numbers {
        let path = shared.join(format!("{PREFIX}{number}"));
        let dir = match DataDir::open(&path) {
            Err(DirError::InUse(_)) => continue,
            opened => opened?,
        };
        let loaded = dir.load().and_then(|identity| {
            dir.check_owner(identity.as_ref().map(|identity| identity.node_id))?;
            Ok(identity)
        });
        match loaded {
            Ok(Some(identity)) if !identity.removed => return Ok((path, dir)),
            Ok(Some(_)) => {
                tracing::info!(path = %path.display(), "emptying the directory of a member that was removed");
                dir.clear()?;
            }
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(%error, "skipping a data directory");
                continue;
            }
        }
        vacant.get_or_insert((path, dir));
    }
    if let Some(vacant) = vacant {
        return Ok(vacant);
    }
    let number = (1..).find(|number| !numbers.contains(number)).unwrap_or_default();
    let path = shared.join(format!("{PREFIX}{number}"));
    let dir = DataDir::open(&path)?;
    Ok((path, dir))
}

fn numbers(shared: &Path) -> io::Result<BTreeSet<u32>> {
    let mut numbers = BTreeSet::new();
    for entry in fs::read_dir(shared)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
        numbers.extend(number.and_then(|number| number.parse::<u32>().ok()));
    }
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::identity::Identity;

    fn name(taken: &(PathBuf, DataDir)) -> &str {
        taken.0.file_name().unwrap().to_str().unwrap()
    }

    /// Stores the identity of a member, which may have been removed.
    fn save_identity(taken: &(PathBuf, DataDir), id: u64, removed: bool) {
        let mut identity = Identity::new(id);
        identity.removed = removed;
        taken.1.save(&identity).unwrap();
    }

    #[test]
    fn each_takes_its_own_and_members_come_back_first() {
        let shared = tempfile::tempdir().unwrap();
        let take = || take(shared.path()).unwrap();
        let (one, two, three) = (take(), take(), take());
        assert_eq!(
            [name(&one), name(&two), name(&three)],
            ["node-1", "node-2", "node-3"]
        );
        save_identity(&one, 1, true);
        save_identity(&three, 3, false);
        drop((one, three));
        let back = take();
        assert_eq!(
            name(&back),
            "node-3",
            "a member's directory comes before an unused one"
        );
        assert_eq!(back.1.load().unwrap().unwrap().node_id, 3);
        let new = take();
        assert_eq!(name(&new), "node-1");
        assert_eq!(new.1.load().unwrap(), None, "emptied");
        assert_eq!(name(&take()), "node-4");
        fs::write(shared.path().join("node-4/identity.json"), "{").unwrap();
        assert_eq!(name(&take()), "node-5", "a damaged directory is skipped");
        drop(two);
    }

    #[test]
    fn the_data_of_a_single_node_are_not_passed_over() {
        let shared = tempfile::tempdir().unwrap();
        let alone = (shared.path().to_owned(), DataDir::open(shared.path()).unwrap());
        save_identity(&alone, 1, false);
        drop(alone);
        assert!(matches!(take(shared.path()), Err(DirError::NotShared(_))));
    }

    #[test]
    fn a_restored_backup_is_not_passed_over() {
        let shared = tempfile::tempdir().unwrap();
        fs::write(shared.path().join(RESTORE_FILE), "").unwrap();
        assert!(matches!(take(shared.path()), Err(DirError::RestoredNotShared(_))));
    }

    #[test]
    fn many_choose_at_once_and_share_none() {
        let shared = tempfile::tempdir().unwrap();
        let taken: Vec<_> = std::thread::scope(|scope| {
            let choosing: Vec<_> = (0..16)
                .map(|_| scope.spawn(|| take(shared.path()).unwrap()))
                .collect();
            choosing.into_iter().map(|taken| taken.join().unwrap()).collect()
        });
        let names: BTreeSet<&str> = taken.iter().map(name).collect();
        assert_eq!(names.len(), 16);
        assert!(names.contains("node-16"), "no number is left out: {names:?}");
    }
}
