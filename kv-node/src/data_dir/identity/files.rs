//! Keeps the identity in two files, so that either can be lost, damaged or replaced by an older
//! one.
//!
//! The primary file, `identity.json`, is replaced first, and durably. The copy needs no sync: its
//! seal shows whether it is complete, and the next start writes it again. Earlier releases change
//! or remove only the primary file.
//!
//! The identity records which member of which cluster owns the data directory. A seal is a checksum
//! with a serial number. `incidents` collects file errors for the node's status.

use std::{
    fs,
    io::{self, Write},
    path::Path,
};

use kv_backup::RESTORE_FILE;
use kv_process::{durable, private};
use kv_wal::incidents::{self, exists};
use serde::{Deserialize, de::Error as _};

use super::{
    DirError, Identity, NEWEST_FORMAT,
    sealed::{self, SealStatus},
};
use crate::data_dir::log_dir::LOG_DIR;

const PRIMARY_FILE: &str = "identity.json";
const COPY_FILE: &str = "identity.copy";

/// The contents of one file.
#[derive(PartialEq)]
struct IdentityFile {
    identity: Identity,
    /// Increases with each save. `None` if the file has no seal (checksum and serial number).
    serial: Option<u64>,
}

/// Reads one of the two files. `None` if it does not exist.
fn read(dir: &Path, name: &str) -> Result<Option<IdentityFile>, DirError> {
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
    let serial = match sealed::verify(&text) {
        SealStatus::Intact(serial) => Some(serial),
        // Earlier releases and editors leave the primary file without a valid seal. The copy is
        // written without a sync, so only its seal shows that it is complete.
        SealStatus::Absent if name == PRIMARY_FILE => None,
        SealStatus::Absent | SealStatus::Broken => {
            return Err(damaged(serde_json::Error::custom("its checksum is wrong")));
        }
    };

    // Check the format first: a later release may have changed everything else.
    let Format { format: found } = serde_json::from_slice(&text).map_err(damaged)?;
    if found > NEWEST_FORMAT {
        return Err(DirError::NewerFormat { path, found });
    }

    let identity = serde_json::from_slice(&text).map_err(damaged)?;
    Ok(Some(IdentityFile { identity, serial }))
}

/// The member whose log is in a data directory.
pub(super) fn log_owner(dir: &Path) -> Option<u64> {
    kv_wal::log_id(&dir.join(LOG_DIR))
}

/// Whether the directory has a store, a log or a backup. Without any, the identity's copy is a
/// leftover from emptying the directory.
fn has_data(dir: &Path) -> bool {
    exists(&dir.join("store")) || exists(&dir.join(RESTORE_FILE)) || log_owner(dir).is_some()
}

pub(super) fn has_identity(dir: &Path) -> bool {
    exists(&dir.join(PRIMARY_FILE)) || (exists(&dir.join(COPY_FILE)) && has_data(dir))
}

/// The current identity. Changes nothing.
pub(super) fn load(dir: &Path) -> Result<Option<Identity>, DirError> {
    let primary = read(dir, PRIMARY_FILE);
    let Ok(Some(copy)) = read(dir, COPY_FILE) else {
        return Ok(primary?.map(|primary| primary.identity));
    };

    let copy_matches_log = || log_owner(dir).is_none_or(|owner| owner == copy.identity.node_id);
    let should_use_copy = match &primary {
        Ok(Some(primary)) => {
            *primary != copy && is_primary_outdated(primary, &copy, log_owner(dir))
        }
        Ok(None) => has_data(dir) && copy_matches_log(),
        // A file of a later release, or one that this user may not read, is not damaged, so its
        // error is returned.
        Err(DirError::NewerFormat { .. }) => false,
        Err(DirError::Io { source, .. }) if source.kind() == io::ErrorKind::PermissionDenied => {
            false
        }
        Err(_) => copy_matches_log(),
    };

    let file = if should_use_copy {
        Some(copy)
    } else {
        primary?
    };
    Ok(file.map(|file| file.identity))
}

/// Whether the copy is to be preferred to a readable primary file that differs from it. If they
/// name different members, the one that owns the log wins. Otherwise, the later one does.
fn is_primary_outdated(
    primary: &IdentityFile,
    copy: &IdentityFile,
    log_owner_id: Option<u64>,
) -> bool {
    if primary.identity.node_id != copy.identity.node_id && log_owner_id.is_some() {
        return log_owner_id == Some(copy.identity.node_id);
    }
    if primary.serial.is_some() {
        return primary.serial < copy.serial;
    }

    // The primary file has no serial, so an earlier release wrote it, either before or after the
    // copy was written. A member with a log never resets the fields compared below, so the primary
    // file is the older one if only the copy has them set.
    let primary = &primary.identity;
    let copy = &copy.identity;
    let lacks_cluster_id = copy.cluster_id.is_some() && primary.cluster_id.is_none();
    let lacks_log_created =
        copy.log_created && !primary.log_created && primary.cluster_id == copy.cluster_id;
    log_owner_id.is_some() && (lacks_cluster_id || lacks_log_created)
}

pub(super) fn save(dir: &Path, identity: &Identity) -> Result<(), DirError> {
    let serials = [PRIMARY_FILE, COPY_FILE].map(|name| read(dir, name).ok()??.serial);
    let serial = serials.into_iter().flatten().max().unwrap_or(0) + 1;

    write_files(dir, identity, serial).map_err(|source| DirError::Io {
        path: dir.join(PRIMARY_FILE),
        source,
    })
}

/// Writes both files. A failure to write the copy is only reported.
fn write_files(dir: &Path, identity: &Identity, serial: u64) -> io::Result<()> {
    let text = sealed::seal(&serde_json::to_vec_pretty(identity)?, serial);
    private::replace(&dir.join(PRIMARY_FILE), &text)?;

    if let Err(error) =
        private::create(&dir.join(COPY_FILE)).and_then(|mut copy| copy.write_all(&text))
    {
        incidents::warn(dir, format!("cannot write {COPY_FILE}: {error}"));
    }
    Ok(())
}

/// Writes both files, unless they are intact and the same.
pub(super) fn repair(dir: &Path, identity: &Identity) -> Result<(), DirError> {
    match (read(dir, PRIMARY_FILE), read(dir, COPY_FILE)) {
        (Ok(Some(primary)), Ok(Some(copy))) if primary == copy => return Ok(()),
        // The primary file is correct, so the files are rewritten without a warning.
        (Ok(Some(primary)), _) if primary.identity == *identity => {}
        _ => incidents::warn(
            dir,
            format!(
                "{PRIMARY_FILE} is damaged, missing or out of date: restoring it from {COPY_FILE}"
            ),
        ),
    }
    save(dir, identity)
}

/// Removes both identity files. The copy goes first, because it would otherwise be loaded in place
/// of the primary file. The sync also makes earlier removals durable.
pub(super) fn remove(dir: &Path) -> io::Result<()> {
    for name in [COPY_FILE, PRIMARY_FILE] {
        match fs::remove_file(dir.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => durable::sync_dir(dir)?,
        }
    }
    Ok(())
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

    fn dir_with_log(log_id: u64) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            log_id,
            segment_bytes: 8 << 10,
            ..Options::default()
        };
        Wal::open(
            Arc::new(RealDisk::new(dir.path().join(LOG_DIR)).unwrap()),
            options,
        )
        .unwrap();
        dir
    }

    fn save_as_earlier_release(dir: &Path, identity: &Identity) {
        fs::write(
            dir.join(PRIMARY_FILE),
            serde_json::to_vec_pretty(identity).unwrap(),
        )
        .unwrap();
    }

    #[test]
    fn identity_survives_any_corruption_of_one_file() {
        let root = dir_with_log(42);
        let dir = root.path();
        save(dir, &Identity::new(42)).unwrap();
        let older = fs::read(dir.join(PRIMARY_FILE)).unwrap();
        save(dir, &member(42)).unwrap();

        for path in [dir.join(PRIMARY_FILE), dir.join(COPY_FILE)] {
            let text = fs::read(&path).unwrap();
            let flipped = (0..8 * text.len()).map(|bit| {
                let mut text = text.clone();
                text[bit / 8] ^= 1 << (bit % 8);
                text
            });
            let truncated = (0..text.len()).map(|end| text[..end].to_vec());

            fs::remove_file(&path).unwrap();
            for corrupt in flipped.chain(truncated).chain([older.clone()]) {
                fs::write(&path, &corrupt).unwrap();
                assert_eq!(
                    load(dir).unwrap(),
                    Some(member(42)),
                    "{}",
                    corrupt.escape_ascii()
                );
                fs::remove_file(&path).unwrap();
            }

            // The file is now missing, and a repair restores it.
            assert!(has_identity(dir));
            repair(dir, &load(dir).unwrap().unwrap()).unwrap();
            assert_eq!(
                fs::read(dir.join(PRIMARY_FILE)).unwrap(),
                fs::read(dir.join(COPY_FILE)).unwrap()
            );
        }
    }

    #[test]
    fn primary_file_of_an_earlier_release_is_used_unless_outdated() {
        let root = dir_with_log(42);
        let dir = root.path();
        save(dir, &member(42)).unwrap();
        let removed = Identity {
            removed: true,
            ..member(42)
        };

        // A later change is used. An older state, or the identity of another member, is not.
        for (written, expected) in [
            (removed.clone(), removed),
            (Identity::new(42), member(42)),
            (member(43), member(42)),
        ] {
            save_as_earlier_release(dir, &written);
            assert_eq!(load(dir).unwrap(), Some(expected));
        }

        // After an earlier release has emptied the directory, the remaining copy is ignored.
        fs::remove_dir_all(dir.join(LOG_DIR)).unwrap();
        fs::remove_file(dir.join(PRIMARY_FILE)).unwrap();
        assert!(!has_identity(dir) && load(dir).unwrap().is_none());
    }

    #[test]
    fn clear_rejects_the_log_of_another_member() {
        let root = dir_with_log(42);
        let former = Identity {
            removed: true,
            // Allows the directory to be emptied for a new member.
            left: true,
            ..member(41)
        };
        save_as_earlier_release(root.path(), &former);

        let cleared = DataDir::open(root.path()).unwrap().clear();
        assert!(matches!(
            cleared,
            Err(DirError::LogWithoutIdentity { owner: 42, .. })
        ));
        assert_eq!(log_owner(root.path()), Some(42));
    }
}
