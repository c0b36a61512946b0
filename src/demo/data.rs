//! The data directory of a demo: permanent or temporary, and locked while a demo uses it.
//!
//! A demo's nodes know each other by the addresses of the first start, so the data can only be used
//! with the same number of nodes and the same ports. `demo.json` stores both, and a start with
//! different ones is rejected before anything runs.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use kv_process::private::deny_other_users;
use kv_process::{errln, private};
use serde::{Deserialize, Serialize};

/// A log that is larger than this is renamed to `NAME.log.1` at the next start.
const LOG_BYTES_MAX: u64 = 10 * 1024 * 1024;
/// The directory of the archive. The nodes do not create it.
pub(super) const ARCHIVE_DIR: &str = "archive";

/// The settings that must not change while the data is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClusterLayout {
    /// Number of nodes.
    pub(crate) nodes: u16,
    /// The value of `--base-port`.
    pub(crate) base_port: Option<u16>,
    /// Whether its nodes use TLS.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) tls: bool,
}

/// A directory that is locked for this demo until it is dropped. If it is temporary, it is then
/// removed.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    ephemeral: bool,
    _lock: File,
}

impl DataDir {
    /// Opens or creates `path` for a demo with these settings.
    ///
    /// Fails if it is not writable, in use by another demo, or contains data with other settings.
    pub(crate) fn open(path: &Path, layout: ClusterLayout) -> anyhow::Result<DataDir> {
        private::create_dir(path).with_context(|| unwritable_message(path))?;
        let path = path
            .canonicalize()
            .with_context(|| format!("cannot find {}", path.display()))?;
        let lock = lock_dir(&path)?;
        store_or_check_layout(&path, layout)?;

        // Release 0.1.0 left the demo's files readable by other users.
        if let Err(error) = deny_other_users(&path, is_demo_file) {
            errln!(
                "other users of this machine can read {}: {error}",
                path.display()
            );
        }

        DataDir {
            path,
            ephemeral: false,
            _lock: lock,
        }
        .create_subdirectories()
    }

    /// Creates a new directory below the system's temporary directory.
    pub(crate) fn ephemeral() -> anyhow::Result<DataDir> {
        let temp_dir = std::env::temp_dir();
        // In a container, the process ID is the same at every start, and a killed demo leaves its
        // directory behind.
        let path = temp_dir.join(format!("quorate-demo-{:08x}", rand::random::<u32>()));
        fs::create_dir(&path).with_context(|| {
            format!(
                "cannot create {} (set TMPDIR, or use --data-dir instead of --ephemeral)",
                path.display()
            )
        })?;

        let lock = lock_dir(&path)?;
        DataDir {
            path,
            ephemeral: true,
            _lock: lock,
        }
        .create_subdirectories()
    }

    /// The absolute path of the directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the directory is removed at the end.
    pub(crate) fn is_ephemeral(&self) -> bool {
        self.ephemeral
    }

    /// The path of a child's log.
    pub(crate) fn log_path(&self, child: &str) -> PathBuf {
        self.path.join("logs").join(format!("{child}.log"))
    }

    /// Empties the directory of a node that was removed from the cluster, because its data cannot
    /// be used again. Returns whether the node was removed.
    pub(crate) fn wipe_if_member_removed(&self, node: &str) -> anyhow::Result<bool> {
        #[derive(Deserialize)]
        struct Identity {
            removed: bool,
        }

        let dir = self.path.join(node);
        let identity = fs::read(dir.join("identity.json")).unwrap_or_default();
        let is_removed =
            serde_json::from_slice::<Identity>(&identity).is_ok_and(|identity| identity.removed);

        if is_removed {
            fs::remove_dir_all(&dir).with_context(|| format!("cannot empty {}", dir.display()))?;
        }
        Ok(is_removed)
    }

    /// Opens the log of one child for appending. If it is too large, it is renamed first.
    pub(crate) fn open_log(&self, child: &str) -> anyhow::Result<File> {
        let path = self.log_path(child);
        rotate_if_large_and_open(&path).with_context(|| format!("cannot write {}", path.display()))
    }

    fn create_subdirectories(self) -> anyhow::Result<DataDir> {
        for name in ["logs", ARCHIVE_DIR] {
            let dir = self.path.join(name);
            private::create_dir(&dir).with_context(|| unwritable_message(&dir))?;
        }
        Ok(self)
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        if self.ephemeral
            && let Err(error) = fs::remove_dir_all(&self.path)
        {
            errln!("cannot remove {}: {error}", self.path.display());
        }
    }
}

fn rotate_if_large_and_open(path: &Path) -> io::Result<File> {
    if fs::metadata(path).is_ok_and(|log| log.len() > LOG_BYTES_MAX) {
        fs::rename(path, path.with_extension("log.1"))?;
    }
    File::options().create(true).append(true).open(path)
}

/// Whether a file in the directory belongs to a demo.
fn is_demo_file(name: &str) -> bool {
    let is_node = name
        .strip_prefix('n')
        .is_some_and(|number| number.parse::<u16>().is_ok());
    name.starts_with("demo.") || name == "logs" || name == ARCHIVE_DIR || is_node
}

fn unwritable_message(path: &Path) -> String {
    format!(
        "cannot write to {} (choose another directory with --data-dir)",
        path.display()
    )
}

fn lock_dir(path: &Path) -> anyhow::Result<File> {
    let lock_path = path.join("demo.lock");
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&lock_path)
        .with_context(|| unwritable_message(path))?;

    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            bail!(
                "data directory {} is in use by another demo (choose one with --data-dir)",
                path.display()
            )
        }
        Err(TryLockError::Error(error)) => {
            Err(error).with_context(|| format!("cannot lock {}", lock_path.display()))
        }
    }
}

/// Stores the layout at the first start. Later, fails if it differs from the stored one.
fn store_or_check_layout(path: &Path, layout: ClusterLayout) -> anyhow::Result<()> {
    let file = path.join("demo.json");
    let text = match fs::read_to_string(&file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let text = serde_json::to_string(&layout).context("cannot encode demo.json")?;
            return fs::write(&file, text).with_context(|| unwritable_message(&file));
        }
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", file.display())),
    };
    let stored: ClusterLayout = serde_json::from_str(&text)
        .with_context(|| format!("{} was not written by this program", file.display()))?;

    let alternatives = "remove it, or choose another directory with --data-dir";
    if stored.nodes != layout.nodes {
        bail!(
            "{} contains a cluster of {} nodes, not {}: use --nodes {}, {alternatives}",
            path.display(),
            stored.nodes,
            layout.nodes,
            stored.nodes
        );
    }

    if stored.base_port != layout.base_port {
        let remedy = match stored.base_port {
            Some(base) => format!("use --base-port {base}"),
            None => "omit --base-port".to_owned(),
        };
        bail!(
            "{} contains a cluster with other ports: {remedy}, {alternatives}",
            path.display()
        );
    }

    if stored.tls != layout.tls {
        let (with_or_without, remedy) = if stored.tls {
            ("with", "use --tls")
        } else {
            ("without", "omit --tls")
        };
        bail!(
            "{} contains a cluster {with_or_without} TLS: {remedy}, {alternatives}",
            path.display()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const THREE_NODES: ClusterLayout = ClusterLayout {
        nodes: 3,
        base_port: None,
        tls: false,
    };

    fn open_error(path: &Path, layout: ClusterLayout) -> String {
        format!("{:#}", DataDir::open(path, layout).expect_err("refused"))
    }

    #[test]
    fn reopening_with_another_layout_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::open(dir.path(), THREE_NODES).unwrap());
        drop(DataDir::open(dir.path(), THREE_NODES).expect("a second start of the same shape"));

        let error = open_error(
            dir.path(),
            ClusterLayout {
                nodes: 5,
                ..THREE_NODES
            },
        );
        assert!(error.contains("use --nodes 3"), "{error}");

        let error = open_error(
            dir.path(),
            ClusterLayout {
                base_port: Some(4000),
                ..THREE_NODES
            },
        );
        assert!(error.contains("omit --base-port"), "{error}");

        let error = open_error(
            dir.path(),
            ClusterLayout {
                tls: true,
                ..THREE_NODES
            },
        );
        assert!(error.contains("omit --tls"), "{error}");
    }

    #[test]
    fn an_unwritable_directory_names_the_flag() {
        // Permissions would not stop root. Instead, a file takes the place of a directory, and a
        // directory takes the place of the lock file.
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        fs::create_dir(dir.path().join("demo.lock")).unwrap();

        for path in [dir.path(), &dir.path().join("file/data")] {
            let text = open_error(path, THREE_NODES);
            assert!(
                text.contains("cannot write") && text.contains("--data-dir"),
                "{text}"
            );
        }
    }

    #[test]
    fn two_demos_do_not_share_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path(), THREE_NODES).unwrap();

        let second = open_error(dir.path(), THREE_NODES);
        assert!(second.contains("in use by another demo"), "{second}");

        drop(first);
        DataDir::open(dir.path(), THREE_NODES).expect("free again");
    }

    #[test]
    fn malformed_demo_json_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("demo.json"), "{\"nodes\":3}garbage").unwrap();
        let text = open_error(dir.path(), THREE_NODES);
        assert!(text.contains("not written by this program"), "{text}");
    }

    #[test]
    fn oversized_log_is_rotated() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), THREE_NODES).unwrap();
        let log = data.open_log("n1").unwrap();
        log.set_len(LOG_BYTES_MAX + 1).unwrap();

        let fresh = data.open_log("n1").unwrap();

        assert_eq!(fresh.metadata().unwrap().len(), 0);
        assert_eq!(
            fs::metadata(dir.path().join("logs/n1.log.1"))
                .unwrap()
                .len(),
            LOG_BYTES_MAX + 1
        );
    }

    #[test]
    fn error_for_an_unwritable_log_names_its_path() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), THREE_NODES).unwrap();
        fs::remove_dir(dir.path().join("logs")).unwrap();

        let error = format!("{:#}", data.open_log("n1").unwrap_err());

        let expected = format!(
            "cannot write {}: ",
            dir.path().join("logs/n1.log").display()
        );
        assert!(error.starts_with(&expected), "{error}");
    }
}
