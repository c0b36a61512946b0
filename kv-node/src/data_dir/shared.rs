//! A data directory shared by several nodes, such as the common volume of container replicas. Each
//! node locks a subdirectory.
//!
//! A recreated replica has a new name, so any replica can continue as any member. Subdirectories of
//! members are taken first, so that no member stays down while there is a machine for it.
//!
//! A restarted replica keeps its name, and returns to the member with that name. If it continued as
//! another member, it would appear with the name and address of a member that is down, and the
//! cluster would take it for that member after a loss of its data.
//!
//! A member that was removed while it was down does not know that, and only a leader can tell it.
//! Its subdirectory comes after those of the other members, because they may be needed to elect
//! that leader.
//!
//! An `Identity` is what a node stores about itself and its cluster. After the permanent loss of a
//! quorum, `quorate recover` creates a new cluster, whose `predecessors` name the old one. A member
//! of the old one is fenced once `replaced_by` is set: it never starts again.

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use kv_backup::RESTORE_FILE;

use super::identity::{DataDir, DirError, Identity};

/// Prefix of the subdirectories' names, which is followed by a number.
const PREFIX: &str = "node-";

/// A subdirectory that no other node uses, and that this one has locked.
struct AvailableDir {
    path: PathBuf,
    dir: DataDir,
    identity: Option<Identity>,
}

impl AvailableDir {
    /// Whether it may hold writes that the cluster lacks, so that only an operator may delete it.
    fn may_be_last_copy(&self) -> bool {
        self.identity
            .as_ref()
            .is_some_and(|identity| identity.may_be_last_copy || identity.replaced_by.is_some())
    }

    /// The identity, unless the member knows that it was removed.
    fn active_identity(&self) -> Option<&Identity> {
        self.identity.as_ref().filter(|identity| !identity.removed)
    }
}

/// Locks a subdirectory for the node with this name and these peer URLs, or creates one. If no
/// subdirectory of a current member is available, those of removed members are emptied, unless they
/// may hold the last copy of some writes.
///
/// # Errors
/// See [`DirError`].
pub(crate) fn acquire_subdir(
    shared_dir: &Path,
    name: &str,
    peer_urls: &[String],
) -> Result<(PathBuf, DataDir), DirError> {
    let io_error = |source| DirError::Io {
        path: shared_dir.to_owned(),
        source,
    };
    fs::create_dir_all(shared_dir).map_err(io_error)?;

    let selection_lock = File::options()
        .create(true)
        .append(true)
        .open(shared_dir.join("LOCK"));
    let selection_lock = selection_lock.map_err(io_error)?;
    // Only one node chooses at a time: checking a subdirectory locks it for a moment, and other
    // nodes would skip it.
    selection_lock.lock().map_err(io_error)?;

    // In a subdirectory, the node would start empty and ignore the existing data.
    if DataDir::has_identity(shared_dir) {
        return Err(DirError::HasUnsharedData(shared_dir.to_owned()));
    }
    DataDir::check_restore_finished(shared_dir)?;
    if shared_dir.join(RESTORE_FILE).exists() {
        return Err(DirError::HasRestoredBackup(shared_dir.to_owned()));
    }

    let numbers = subdir_numbers(shared_dir).map_err(io_error)?;
    let mut available_dirs = lock_available_dirs(shared_dir, &numbers)?;
    if let Some(index) = choose_member(&available_dirs, name, peer_urls) {
        let AvailableDir { path, dir, .. } = available_dirs.swap_remove(index);
        return Ok((path, dir));
    }

    for subdir in available_dirs
        .iter()
        .filter(|subdir| subdir.may_be_last_copy())
    {
        tracing::warn!(
            path = %subdir.path.display(),
            "the directory of a removed member may have the only copy of some writes, and is kept until you delete it"
        );
    }
    available_dirs.retain(|subdir| !subdir.may_be_last_copy());

    for removed in available_dirs
        .iter()
        .filter(|subdir| subdir.identity.is_some())
    {
        tracing::info!(path = %removed.path.display(), "emptying the directory of a member that was removed");
        removed.dir.clear()?;
    }
    if let Some(AvailableDir { path, dir, .. }) = available_dirs.into_iter().next() {
        return Ok((path, dir));
    }

    let number = (1..)
        .find(|number| !numbers.contains(number))
        .unwrap_or_default();
    let path = shared_dir.join(format!("{PREFIX}{number}"));
    let dir = DataDir::open(&path)?;
    Ok((path, dir))
}

/// Locks all subdirectories that are neither in use nor damaged.
fn lock_available_dirs(
    shared_dir: &Path,
    numbers: &BTreeSet<u32>,
) -> Result<Vec<AvailableDir>, DirError> {
    let mut available_dirs: Vec<AvailableDir> = Vec::new();
    let mut open_errors = Vec::new();
    for number in numbers {
        let path = shared_dir.join(format!("{PREFIX}{number}"));
        match DataDir::open(&path) {
            Ok(dir) => match load_available_dir(path, dir) {
                Ok(available_dir) => available_dirs.push(available_dir),
                Err(error) => tracing::warn!(%error, "skipping a data directory"),
            },
            Err(DirError::InUse(_)) => {}
            Err(error) => open_errors.push(error),
        }
    }

    // A directory that cannot be opened may hold a member's data, so the node must not start empty
    // beside it. It may continue as another member.
    let has_member = available_dirs
        .iter()
        .any(|subdir| subdir.active_identity().is_some());
    for error in open_errors {
        if !has_member {
            return Err(error);
        }
        tracing::warn!(%error, "skipping a data directory");
    }
    Ok(available_dirs)
}

fn load_available_dir(path: PathBuf, dir: DataDir) -> Result<AvailableDir, DirError> {
    let identity = dir.load()?;
    dir.check_log_owner(identity.as_ref().map(|identity| identity.node_id))?;
    Ok(AvailableDir {
        path,
        dir,
        identity,
    })
}

/// The index of the subdirectory whose member this node takes over; the first one in case of a tie.
fn choose_member(
    available_dirs: &[AvailableDir],
    name: &str,
    peer_urls: &[String],
) -> Option<usize> {
    let members = || {
        let indexed = available_dirs.iter().enumerate();
        indexed.filter_map(|(index, subdir)| Some((index, subdir.active_identity()?)))
    };

    let best = members().min_by_key(|&(_, identity)| {
        let listed = identity.members.get(&identity.node_id);
        let last_start = identity.last_start.as_ref();
        // The criteria in order of importance, with `true` preferred. The name in the member list
        // differs from that of the last start until a leader has recorded the new one.
        Reverse([
            identity.replaced_by.is_none(),
            !members().any(|(_, other)| is_recovered_from(other, identity)),
            !members().any(|(_, other)| has_seen_removal(other, identity)),
            listed.is_some_and(|member| member.name == name),
            last_start.is_some_and(|last| last.name == name),
            listed.is_some_and(|member| member.shares_url(peer_urls)),
        ])
    });
    best.map(|(index, _)| index)
}

/// Whether `recover` has created the cluster of `successor` in place of that of `member`.
fn is_recovered_from(successor: &Identity, member: &Identity) -> bool {
    let mut replaced = successor.predecessors.iter();
    replaced.any(|cluster| Some(cluster.cluster_id) == member.cluster_id)
}

/// Whether `observer` was in a cluster with `member`, and no longer lists it. An observer that does
/// not list itself is still catching up, and does not count. The result can be wrong if `observer`
/// was killed while `member` joined, so it never justifies emptying a directory.
fn has_seen_removal(observer: &Identity, member: &Identity) -> bool {
    member.members.contains_key(&observer.node_id)
        && observer.members.contains_key(&observer.node_id)
        && !observer.members.contains_key(&member.node_id)
}

fn subdir_numbers(shared_dir: &Path) -> io::Result<BTreeSet<u32>> {
    let mut numbers = BTreeSet::new();
    for entry in fs::read_dir(shared_dir)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
        numbers.extend(number.and_then(|number| number.parse::<u32>().ok()));
    }
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        data_dir::{identity::Predecessor, last_start::LastStart},
        format::types::Member,
    };

    /// Takes a subdirectory for a node that no member knows.
    fn acquire(shared_dir: &Path) -> Result<(PathBuf, DataDir), DirError> {
        super::acquire_subdir(shared_dir, "new", &[])
    }

    /// The identity of member `id`, with the members in `listed`. Member N is named `replicaN`, and
    /// runs on `hostN`.
    fn member(id: u64, listed: &[u64]) -> Identity {
        let mut identity = Identity::new(id);
        for listed_id in listed {
            let member = Member {
                name: format!("replica{listed_id}"),
                peer_urls: vec![format!("http://host{listed_id}:2380")],
                ..Member::default()
            };
            identity.members.insert(*listed_id, member);
        }
        identity
    }

    /// Starts `nodes`, given as name and host, in order on a volume with the directories of
    /// `members`. Returns the member ID that each node takes over.
    fn chosen_ids(members: &[Identity], nodes: &[(&str, &str)]) -> Vec<u64> {
        let shared_dir = tempfile::tempdir().unwrap();
        for (index, identity) in members.iter().enumerate() {
            let path = shared_dir.path().join(format!("{PREFIX}{}", index + 1));
            DataDir::open(&path).unwrap().save(identity).unwrap();
        }

        let mut running = Vec::new();
        let mut ids = Vec::new();
        for (name, host) in nodes {
            let (_, dir) =
                super::acquire_subdir(shared_dir.path(), name, &[format!("http://{host}:2380")])
                    .unwrap();
            ids.push(dir.load().unwrap().unwrap().node_id);
            running.push(dir);
        }

        drop(running);
        ids
    }

    #[test]
    fn a_restarted_replica_returns_to_its_member() {
        let all = [4, 5, 3, 1, 2];
        let members = all.map(|id| member(id, &all));
        let same_names = [("replica1", "host5"), ("replica2", "a"), ("replica3", "b")];
        assert_eq!(chosen_ids(&members, &same_names), [1, 2, 3]);
        assert_eq!(
            chosen_ids(&members, &[("renamed", "host2"), ("new", "a")]),
            [2, 4]
        );
    }

    #[test]
    fn listed_name_takes_precedence_over_the_name_of_the_last_start() {
        let mut members = [1, 2, 3].map(|id| member(id, &[1, 2, 3]));
        for (index, name) in [(1, "replica3"), (2, "recreated")] {
            members[index].last_start = Some(LastStart {
                name: name.to_owned(),
                ..LastStart::default()
            });
        }

        assert_eq!(chosen_ids(&members, &[("replica3", "a")]), [3]);
        assert_eq!(chosen_ids(&members, &[("recreated", "a")]), [3]);
    }

    #[test]
    fn members_that_were_removed_while_they_were_down_come_last() {
        let before = [1, 2, 3, 4, 5];
        let after = [3, 4, 5];
        let members = before.map(|id| member(id, if id < 3 { &before[..] } else { &after[..] }));
        let nodes = [
            ("replica1", "host1"),
            ("a", "a"),
            ("b", "b"),
            ("replica2", "host2"),
        ];
        assert_eq!(chosen_ids(&members, &nodes), [3, 4, 5, 2]);
    }

    #[test]
    fn a_recovered_member_comes_first_and_a_fenced_one_last() {
        let mut members = [member(1, &[1, 2]), member(2, &[1, 2]), member(3, &[3])];
        members[0].replaced_by = Some(8);
        members[1].cluster_id = Some(7);
        members[2].predecessors = vec![Predecessor {
            cluster_id: 7,
            survivor_id: Some(2),
        }];

        let nodes = [("replica2", "host2"), ("replica1", "host1"), ("a", "a")];
        assert_eq!(chosen_ids(&members, &nodes), [3, 2, 1]);
    }

    #[test]
    fn a_member_that_catches_up_is_no_evidence_of_a_removal() {
        let members = [member(3, &[1]), member(2, &[1, 2, 3])];
        assert_eq!(chosen_ids(&members, &[("replica2", "host2")]), [2]);
    }

    fn dir_name((path, _): &(PathBuf, DataDir)) -> &str {
        path.file_name().unwrap().to_str().unwrap()
    }

    fn save_identity((_, dir): &(PathBuf, DataDir), identity: &Identity) {
        dir.save(identity).unwrap();
    }

    fn load_identity((_, dir): &(PathBuf, DataDir)) -> Option<Identity> {
        dir.load().unwrap()
    }

    #[test]
    fn nodes_get_separate_dirs_and_prefer_those_of_members() {
        let shared_dir = tempfile::tempdir().unwrap();
        let acquire_next = || acquire(shared_dir.path()).unwrap();
        let first = acquire_next();
        let second = acquire_next();
        let third = acquire_next();
        assert_eq!(
            [dir_name(&first), dir_name(&second), dir_name(&third)],
            ["node-1", "node-2", "node-3"]
        );

        let mut removed_member = Identity::new(1);
        removed_member.removed = true;
        save_identity(&first, &removed_member);
        save_identity(&third, &Identity::new(3));
        drop((first, third));
        let resumed = acquire_next();
        assert_eq!(
            dir_name(&resumed),
            "node-3",
            "a member's directory comes before an unused one"
        );
        assert_eq!(load_identity(&resumed).unwrap().node_id, 3);

        let reused = acquire_next();
        assert_eq!(dir_name(&reused), "node-1");
        assert_eq!(load_identity(&reused), None, "emptied");
        assert_eq!(dir_name(&acquire_next()), "node-4");

        fs::write(shared_dir.path().join("node-4/identity.json"), "{").unwrap();
        assert_eq!(
            dir_name(&acquire_next()),
            "node-5",
            "a damaged directory is skipped"
        );
        drop(second);
    }

    #[test]
    fn dir_that_cannot_be_opened_is_skipped_only_for_that_of_a_member() {
        for (broken_name, member_name) in [("node-1", "node-2"), ("node-2", "node-1")] {
            let shared_dir = tempfile::tempdir().unwrap();
            // A directory in place of the lock file cannot be opened for writing.
            fs::create_dir_all(shared_dir.path().join(broken_name).join("LOCK")).unwrap();
            assert!(acquire(shared_dir.path()).is_err());

            let member_dir = DataDir::open(&shared_dir.path().join(member_name)).unwrap();
            member_dir.save(&Identity::new(1)).unwrap();
            drop(member_dir);

            assert_eq!(dir_name(&acquire(shared_dir.path()).unwrap()), member_name);
        }
    }

    #[test]
    fn a_possible_last_copy_is_not_emptied() {
        let shared_dir = tempfile::tempdir().unwrap();
        let mut identity = Identity::new(1);
        identity.removed = true;
        identity.may_be_last_copy = true;
        save_identity(&acquire(shared_dir.path()).unwrap(), &identity);

        assert_eq!(dir_name(&acquire(shared_dir.path()).unwrap()), "node-2");
        assert_eq!(
            DataDir::peek_identity(&shared_dir.path().join("node-1")),
            Some(identity)
        );
    }

    #[test]
    fn dir_with_unshared_data_is_rejected() {
        let shared_dir = tempfile::tempdir().unwrap();
        let unshared = (
            shared_dir.path().to_owned(),
            DataDir::open(shared_dir.path()).unwrap(),
        );
        save_identity(&unshared, &Identity::new(1));
        drop(unshared);

        assert!(matches!(
            acquire(shared_dir.path()),
            Err(DirError::HasUnsharedData(_))
        ));
    }

    #[test]
    fn dir_with_a_restored_backup_is_rejected() {
        let shared_dir = tempfile::tempdir().unwrap();
        fs::write(shared_dir.path().join(RESTORE_FILE), "").unwrap();
        assert!(matches!(
            acquire(shared_dir.path()),
            Err(DirError::HasRestoredBackup(_))
        ));
    }

    #[test]
    fn concurrent_nodes_get_distinct_dirs() {
        let shared_dir = tempfile::tempdir().unwrap();
        let acquired: Vec<_> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..16)
                .map(|_| scope.spawn(|| acquire(shared_dir.path()).unwrap()))
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().unwrap())
                .collect()
        });

        let names: BTreeSet<&str> = acquired.iter().map(dir_name).collect();
        assert_eq!(names.len(), 16);
        assert!(
            names.contains("node-16"),
            "no number is left out: {names:?}"
        );
    }
}
