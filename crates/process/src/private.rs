//! Files that other users of the machine cannot read. A store contains the secret that signs
//! tokens, so reading it gives full access.

use std::{
    fs::{self, DirBuilder, File, Permissions},
    io::{self, Write},
    os::{
        fd::{AsFd, BorrowedFd},
        unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    },
    path::Path,
    sync::OnceLock,
};

use rustix::{
    fs::{AtFlags, Dir, FileType, Gid, Mode, OFlags, Uid, chmod, chownat, openat, statat},
    io::Errno,
    process::{geteuid, umask},
};

use crate::durable;

/// The permission bits of all users but the owner.
const NON_OWNER_BITS: u32 = 0o077;
const ROOT_UID: u32 = 0;

/// The umask with which this process was started.
static INITIAL_UMASK: OnceLock<Mode> = OnceLock::new();

/// Sets the umask to keep all files and directories that this process creates from now on private
/// to its user.
pub fn make_new_files_private() {
    let previous = umask(Mode::RWXG | Mode::RWXO);
    // Only the first call stores it. Later ones would see the umask that the first has set.
    let _ = INITIAL_UMASK.set(previous);
}

/// Gives other users the access to a new file that they would have without
/// [`make_new_files_private`].
///
/// # Errors
/// If the file system returns an error.
pub fn share(path: &Path) -> io::Result<()> {
    match INITIAL_UMASK.get() {
        Some(umask) => {
            let mode = (Mode::RWXU | Mode::RWXG | Mode::RWXO) - *umask;
            ignore_metadata_change_denied(chmod(path, mode).map_err(Into::into))
        }
        // `make_new_files_private` was not called, so the file already has the usual mode.
        None => Ok(()),
    }
}

/// Creates an empty file that only this user can access. Replaces the content of an existing file.
///
/// # Errors
/// If the file system returns an error.
pub fn create(path: &Path) -> io::Result<File> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)?;

    // Opening an existing file does not change its mode.
    match file.set_permissions(Permissions::from_mode(0o600)) {
        // Either the mount has fixed modes, or the file belongs to another user. A new file is as
        // private as the mount allows.
        Err(error) if is_metadata_change_denied(&error) => {
            drop(file);
            fs::remove_file(path)?;
            create_new(path)
        }
        result => result.map(|()| file),
    }
}

/// Whether a file system has refused to change a file's mode or times. Mounts with a fixed owner,
/// such as SMB shares, always do.
fn is_metadata_change_denied(error: &io::Error) -> bool {
    let kinds = [io::ErrorKind::PermissionDenied, io::ErrorKind::Unsupported];
    // On macOS, `ENOTSUP` is not the same number as `EOPNOTSUPP`, which is what `Unsupported`
    // stands for.
    kinds.contains(&error.kind()) || Errno::from_io_error(error) == Some(Errno::NOTSUP)
}

/// Treats a refusal to change a file's mode or times as success, for callers that can continue
/// without the change.
///
/// # Errors
/// All other errors.
pub fn ignore_metadata_change_denied(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if is_metadata_change_denied(&error) => Ok(()),
        result => result,
    }
}

/// Whether the mode of a file gives other users access.
pub fn is_exposed(file: &File) -> bool {
    file.metadata()
        .is_ok_and(|metadata| metadata.mode() & NON_OWNER_BITS != 0)
}

/// Creates a file that only this user can access. Fails if there is one already, or a link.
///
/// # Errors
/// If the file system returns an error.
pub fn create_new(path: &Path) -> io::Result<File> {
    File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
}

/// Replaces a file, or creates it, so that only this user can access it. Durable once this returns;
/// until then, the path has its old content.
///
/// # Errors
/// If the file system returns an error.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    let mut file = create(&temp_path)?;
    file.write_all(content)?;
    file.sync_all()?;

    durable::rename(&temp_path, path)
}

/// Creates a directory that only this user can access, unless it exists.
///
/// # Errors
/// If the file system returns an error.
pub fn create_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Shuts other users out of a directory: recursively removes their access to the entries whose
/// names pass `is_selected`. Returns whether they had access to anything.
///
/// The directory itself also becomes private, unless it contains other entries or belongs to
/// another user: `--data-dir /tmp` must not lock everyone out of /tmp.
///
/// # Errors
/// If the file system returns an error.
pub fn deny_other_users(dir: &Path, is_selected: impl Fn(&str) -> bool) -> io::Result<bool> {
    let mode = fs::metadata(dir)?.permissions().mode();
    // Other users cannot reach anything in a private directory, whatever the modes of its entries.
    if mode & NON_OWNER_BITS == 0 {
        return Ok(false);
    }

    let mut was_exposed = false;
    let mut is_dedicated_dir = true;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(&is_selected) {
            was_exposed |= make_private_recursive(&entry.path())?;
        } else {
            is_dedicated_dir = false;
        }
    }

    if !is_dedicated_dir {
        return Ok(was_exposed);
    }

    match fs::set_permissions(dir, Permissions::from_mode(mode & !NON_OWNER_BITS)) {
        // The top directory of a volume often belongs to root. Its contents are private now.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(was_exposed),
        result => result.map(|()| true),
    }
}

/// Removes other users' access to a file, or to a directory with everything in it. Returns whether
/// they had access.
fn make_private_recursive(path: &Path) -> io::Result<bool> {
    let metadata = fs::symlink_metadata(path)?;
    let mode = metadata.permissions().mode();
    // Symbolic links are not followed, because their targets may be unrelated files. A private
    // directory already protects everything in it.
    if metadata.is_symlink() || mode & NON_OWNER_BITS == 0 {
        return Ok(false);
    }

    fs::set_permissions(path, Permissions::from_mode(mode & !NON_OWNER_BITS))?;
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            make_private_recursive(&entry?.path())?;
        }
    }
    Ok(true)
}

/// Transfers ownership of root's files in a directory to the owner of the directory, so that a
/// server that runs as that user can read them. Does nothing unless this process runs as root.
///
/// # Errors
/// If the file system returns an error.
pub fn hand_over(dir: &Path) -> io::Result<()> {
    chown_entries_to_dir_owner(dir, |_| true)
}

/// Like [`hand_over`], only for the entries whose names pass `is_selected`, with everything in
/// them.
///
/// # Errors
/// If the file system returns an error.
pub fn chown_entries_to_dir_owner(dir: &Path, is_selected: fn(&str) -> bool) -> io::Result<()> {
    if !geteuid().is_root() {
        return Ok(());
    }

    let dir = File::open(dir)?;
    let metadata = dir.metadata()?;
    if metadata.uid() == ROOT_UID {
        return Ok(());
    }

    let owner = Uid::from_raw(metadata.uid());
    let group = Gid::from_raw(metadata.gid());
    chown_recursive(dir.as_fd(), owner, group, is_selected)
}

/// Gives the selected entries of `dir` that belong to root, and those below them, to `owner`. That
/// user can change the directory at the same time. So names are looked up in open directories and
/// links are not followed: otherwise, the user could take over any file of the machine.
fn chown_recursive(
    dir: BorrowedFd<'_>,
    owner: Uid,
    group: Gid,
    is_selected: fn(&str) -> bool,
) -> io::Result<()> {
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if name == c"." || name == c".." || !is_selected(&name.to_string_lossy()) {
            continue;
        }

        let stat = statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let is_dir = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
        // A file with several hard links may be a file of root from outside this directory.
        if stat.st_uid == ROOT_UID && (is_dir || stat.st_nlink == 1) {
            chownat(
                dir,
                name,
                Some(owner),
                Some(group),
                AtFlags::SYMLINK_NOFOLLOW,
            )?;
        }

        if is_dir {
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            chown_recursive(
                openat(dir, name, flags, Mode::empty())?.as_fd(),
                owner,
                group,
                |_| true,
            )?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{lchown, symlink};

    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    fn create_world_readable_tree(dir: &Path) {
        fs::create_dir_all(dir.join("wal")).unwrap();
        fs::write(dir.join("wal/1"), "").unwrap();
        for (path, mode) in [("", 0o755), ("wal", 0o755), ("wal/1", 0o644)] {
            fs::set_permissions(dir.join(path), Permissions::from_mode(mode)).unwrap();
        }
    }

    #[test]
    fn a_directory_becomes_private_with_everything_in_it() {
        let dir = tempfile::tempdir().unwrap();
        create_world_readable_tree(dir.path());

        assert!(deny_other_users(dir.path(), |name| name == "wal").unwrap());
        let modes = ["", "wal", "wal/1"].map(|path| mode(&dir.path().join(path)));
        assert_eq!(modes, [0o700, 0o700, 0o600]);
        assert!(
            !deny_other_users(dir.path(), |name| name == "wal").unwrap(),
            "there is nothing left to do"
        );
    }

    #[test]
    fn shared_directory_keeps_its_mode_while_selected_entries_become_private() {
        let dir = tempfile::tempdir().unwrap();
        create_world_readable_tree(dir.path());
        let unrelated_file = dir.path().join("letter");
        fs::write(&unrelated_file, "").unwrap();
        fs::set_permissions(&unrelated_file, Permissions::from_mode(0o644)).unwrap();

        assert!(deny_other_users(dir.path(), |name| name == "wal").unwrap());
        let modes = ["", "letter", "wal"].map(|path| mode(&dir.path().join(path)));
        assert_eq!(modes, [0o755, 0o644, 0o700]);
    }

    #[test]
    fn root_owned_files_are_chowned_to_the_directory_owner() {
        let need = quorate_needs::Need {
            what: "root",
            how_to_get: "run as root",
        };
        if !need.is_met(geteuid().is_root()) {
            return;
        }

        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("store")).unwrap();
        fs::write(dir.path().join("store/new"), "").unwrap();
        let outside_dir = tempfile::tempdir().unwrap();
        let secret = outside_dir.path().join("secret");
        fs::write(&secret, "").unwrap();

        // Links with which the owner of the directory could try to take over files of root.
        fs::hard_link(&secret, dir.path().join("file")).unwrap();
        symlink(outside_dir.path(), dir.path().join("folder")).unwrap();
        lchown(dir.path(), Some(7), Some(8)).unwrap();

        hand_over(dir.path()).unwrap();
        assert_eq!(fs::metadata(&secret).unwrap().uid(), 0);
        for path in ["store", "store/new"] {
            let metadata = fs::metadata(dir.path().join(path)).unwrap();
            assert_eq!((metadata.uid(), metadata.gid()), (7, 8), "{path}");
        }
    }

    #[test]
    fn a_file_becomes_private_even_if_it_existed() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("backup");
        fs::write(&file, "old").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();

        create(&file).unwrap();
        assert_eq!((mode(&file), fs::read(&file).unwrap()), (0o600, vec![]));
    }
}
