//! Keeps the identity in two files, so that either can be lost, damaged or replaced by an older
//! one.
//!
//! `identity.json` is replaced first, and durably. The copy needs no sync: its seal shows whether
//! it is complete, and the next start writes it again. Earlier releases change or remove only the
//! first file.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

use kv_backup::RESTORE_FILE;
use kv_process::private;
use kv_wal::internals::incidents::{self, exists};
use serde::{Deserialize, de::Error as _};

use super::{
    DirError, FORMAT, Identity,
    sealed::{self, Seal},
};
use crate::data_dir::log_dir::LOG;

const FILE: &str = "identity.json";
const COPY: &str = "identity.copy";

/// The contents of one file.
#[derive(PartialEq)]
struct Found {
    identity: Identity,
    /// `None` without a seal.
    serial: Option<u64>,
}

fn read(dir: &Path, name: &str) -> Result<Option<Found>, DirError> {
    #[derive(Deserialize)]
    struct Format {
        format: u32,
    }
    let path = dir.join(name);
    let text = match incidents::record_if_failed(&path, "read", fs::read(&path)) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(DirError::Io { path, source }),
    };
    let damaged = |source| DirError::Damaged {
        path: dir.join(name),
        source,
    };
    let serial = match sealed::check(&text) {
        Seal::Intact(serial) => Some(serial),
        Seal::Absent if name == FILE => None,
        Seal::Absent | Seal::Broken => {
            return Err(damaged(serde_json::Error::custom("its checksum is wrong")));
        }
    };
    // Check the format first: a later release may have changed everything else.
    let Format { format: found } = serde_json::from_slice(&text).map_err(damaged)?;
    if found > FORMAT {
        return Err(DirError::Newer { path, found });
    }
    let identity = serde_json::from_slice(&text).map_err(damaged)?;
    Ok(Some(Found { identity, serial }))
}

/// The member whose log is in a data directory.
pub(super) fn owner_of_log(dir: &Path) -> Option<u64> {
    kv_wal::internals::log_id(&dir.join(LOG))
}

/// Whether the directory has a store, a log or a backup. Without any, the identity's copy is a
/// leftover from emptying the directory.
fn has_data(dir: &Path) -> bool {
    exists(&dir.join("store")) || exists(&dir.join(RESTORE_FILE)) || owner_of_log(dir).is_some()
}

pub(super) fn exist(dir: &Path) -> bool {
    exists(&dir.join(FILE)) || (exists(&dir.join(COPY)) && has_data(dir))
}

/// The current identity. Changes nothing.
pub(super) fn load(dir: &Path) -> Result<Option<Identity>, DirError> {
    let first = read(dir, FILE);
    let Ok(Some(copy)) = read(dir, COPY) else {
        return Ok(first?.map(|first| first.identity));
    };
    let fits_log = || owner_of_log(dir).is_none_or(|owner| owner == copy.identity.node_id);
    let is_copy_better = match &first {
        Ok(Some(first)) => *first != copy && is_outdated(first, &copy, owner_of_log(dir)),
        Ok(None) => has_data(dir) && fits_log(),
        Err(DirError::Newer { .. }) => false,
        Err(DirError::Io { source, .. }) if source.kind() == io::ErrorKind::PermissionDenied => {
            false
        }
        Err(_) => fits_log(),
    };
    let found = if is_copy_better { Some(copy) } else { first? };
    Ok(found.map(|found| found.identity))
}

fn is_outdated(first: &Found, copy: &Found, owner_of_log: Option<u64>) -> bool {
    if first.identity.node_id != copy.identity.node_id && owner_of_log.is_some() {
        return owner_of_log == Some(copy.identity.node_id);
    }
    if first.serial.is_some() {
        return first.serial < copy.serial;
    }
    // An earlier release wrote the first file, before or after the copy. A member with a log never
    // resets the fields compared below.
    let first = &first.identity;
    let copy = &copy.identity;
    owner_of_log.is_some()
        && ((copy.cluster_id.is_some() && first.cluster_id.is_none())
            || (copy.log_created && !first.log_created && first.cluster_id == copy.cluster_id))
}

pub(super) fn save(dir: &Path, identity: &Identity) -> Result<(), DirError> {
    let serials = [FILE, COPY].map(|name| read(dir, name).ok()??.serial);
    let serial = serials.into_iter().flatten().max().unwrap_or(0) + 1;
    let path = dir.join(FILE);
    let write = || {
        let text = sealed::seal(&serde_json::to_vec_pretty(identity)?, serial);
        private::replace(&path, &text)?;
        if let Err(error) =
            private::create(&dir.join(COPY)).and_then(|mut copy| copy.write_all(&text))
        {
            incidents::warn(dir, format!("cannot write {COPY}: {error}"));
        }
        Ok(())
    };
    write().map_err(|source| DirError::Io { path, source })
}

/// Writes both files, unless they are intact and the same.
pub(super) fn heal(dir: &Path, identity: &Identity) -> Result<(), DirError> {
    match (read(dir, FILE), read(dir, COPY)) {
        (Ok(Some(first)), Ok(Some(copy))) if first == copy => return Ok(()),
        (Ok(Some(first)), _) if first.identity == *identity => {}
        _ => incidents::warn(
            dir,
            format!("{FILE} is damaged, missing or out of date: restoring it from {COPY}"),
        ),
    }
    save(dir, identity)
}

/// Removes both identity files. The copy goes first, because it would otherwise be loaded in place
/// of the main file. The sync also makes earlier removals durable.
pub(super) fn remove(dir: &Path) -> io::Result<()> {
    [COPY, FILE]
        .into_iter()
        .try_for_each(|name| match fs::remove_file(dir.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => File::open(dir)?.sync_all(),
        })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kv_wal::{Options, RealDisk, Wal};
    use tempfile::TempDir;

    use super::{super::DataDir, *};

    fn member(node_id: u64) -> Identity {
        Identity {
            cluster_id: Some(7654),
            log_created: true,
            ..Identity::new(node_id)
        }
    }

    fn with_log_of(log_id: u64) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            log_id,
            segment_bytes: 8 << 10,
            ..Options::default()
        };
        Wal::open(
            Arc::new(RealDisk::new(dir.path().join(LOG)).unwrap()),
            options,
        )
        .unwrap();
        dir
    }

    fn save_as_earlier_release(dir: &Path, identity: &Identity) {
        fs::write(dir.join(FILE), serde_json::to_vec_pretty(identity).unwrap()).unwrap();
    }

    #[test]
    fn no_fault_of_one_file_changes_the_identity() {
        let root = with_log_of(42);
        let dir = root.path();
        save(dir, &Identity::new(42)).unwrap();
        let older = fs::read(dir.join(FILE)).unwrap();
        save(dir, &member(42)).unwrap();
        for path in [dir.join(FILE), dir.join(COPY)] {
            let text = fs::read(&path).unwrap();
            let flipped = (0..8 * text.len()).map(|bit| {
                let mut text = text.clone();
                text[bit / 8] ^= 1 << (bit % 8);
                text
            });
            let cut = (0..text.len()).map(|end| text[..end].to_vec());
            fs::remove_file(&path).unwrap();
            for wrong in flipped.chain(cut).chain([older.clone()]) {
                fs::write(&path, &wrong).unwrap();
                assert_eq!(
                    load(dir).unwrap(),
                    Some(member(42)),
                    "{}",
                    wrong.escape_ascii()
                );
                fs::remove_file(&path).unwrap();
            }
            assert!(exist(dir));
            heal(dir, &load(dir).unwrap().unwrap()).unwrap();
            assert_eq!(
                fs::read(dir.join(FILE)).unwrap(),
                fs::read(dir.join(COPY)).unwrap()
            );
        }
    }

    #[test]
    fn what_an_earlier_release_does_to_the_first_file_counts() {
        let root = with_log_of(42);
        let dir = root.path();
        save(dir, &member(42)).unwrap();
        let removed = Identity {
            removed: true,
            ..member(42)
        };
        for (written, expected) in [
            (removed.clone(), removed),
            (Identity::new(42), member(42)),
            (member(43), member(42)),
        ] {
            save_as_earlier_release(dir, &written);
            assert_eq!(load(dir).unwrap(), Some(expected));
        }
        fs::remove_dir_all(dir.join(LOG)).unwrap();
        fs::remove_file(dir.join(FILE)).unwrap();
        assert!(!exist(dir) && load(dir).unwrap().is_none());
    }

    #[test]
    fn the_identity_of_a_former_member_does_not_delete_the_data_of_the_next() {
        let root = with_log_of(42);
        let former = Identity {
            removed: true,
            left: true,
            ..member(41)
        };
        save_as_earlier_release(root.path(), &former);
        let cleared = DataDir::open(root.path()).unwrap().clear();
        assert!(matches!(
            cleared,
            Err(DirError::Unidentified { owner: 42, .. })
        ));
        assert_eq!(owner_of_log(root.path()), Some(42));
    }
}
