//! Values that are loaded from files, and loaded again when the files change.

use std::{
    os::unix::fs::MetadataExt,
    path::PathBuf,
    sync::{Arc, Mutex, Weak},
    time::{Duration, Instant, SystemTime},
};

use tokio::{sync::watch, task::JoinSet};

use crate::{TlsError, sync};

/// The interval between checks of the files. They are only checked when the value is used, and
/// while it has subscribers.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Identifies a version of a file.
#[derive(Debug, PartialEq, Eq)]
struct FileVersion {
    /// Changes when a symbolic link is replaced, as Kubernetes does.
    inode: u64,
    modified: Option<SystemTime>,
    length: u64,
    /// Included so that an unreadable file is loaded once its permissions are corrected.
    owner_group_mode: [u32; 3],
}

/// `None` if the file is missing or cannot be examined.
fn file_version(path: &PathBuf) -> Option<FileVersion> {
    let meta = std::fs::metadata(path).ok()?;
    Some(FileVersion {
        inode: meta.ino(),
        modified: meta.modified().ok(),
        length: meta.len(),
        owner_group_mode: [meta.uid(), meta.gid(), meta.mode()],
    })
}

/// Receives the value that is to be replaced, if there is one.
type Loader<T> = Box<dyn Fn(Option<&T>) -> Result<T, TlsError> + Send + Sync>;

/// When the files were last checked, and their versions at that time.
struct LastCheck {
    time: Instant,
    versions: Vec<Option<FileVersion>>,
}

/// A value that is loaded from files.
pub(crate) struct ReloadingValue<T> {
    paths: Vec<PathBuf>,
    load: Loader<T>,
    current: watch::Sender<Arc<T>>,
    /// The task that checks the files for the subscribers, who own it.
    checker: Mutex<Weak<JoinSet<()>>>,
    last_check: Mutex<LastCheck>,
    reload_error: Mutex<Option<String>>,
}

impl<T> ReloadingValue<T> {
    /// Loads the value for the first time.
    ///
    /// # Errors
    /// If the files cannot be used.
    pub(crate) fn new(
        paths: Vec<PathBuf>,
        load: impl Fn(Option<&T>) -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<ReloadingValue<T>, TlsError> {
        // Read the versions before loading, so that the next check notices any change in between.
        let versions = paths.iter().map(file_version).collect();
        Ok(ReloadingValue {
            current: watch::Sender::new(Arc::new(load(None)?)),
            checker: Mutex::default(),
            paths,
            load: Box::new(load),
            last_check: Mutex::new(LastCheck {
                time: Instant::now(),
                versions,
            }),
            reload_error: Mutex::default(),
        })
    }

    /// The value of the files as they were at most [`CHECK_INTERVAL`] ago. If they cannot be used,
    /// the last valid value is kept.
    pub(crate) fn current(&self) -> Arc<T> {
        // If another thread is checking the files, use the current value instead of waiting.
        if let Some(mut last_check) = sync::try_lock(&self.last_check)
            && last_check.time.elapsed() >= CHECK_INTERVAL
        {
            self.reload_if_changed(&mut last_check);
        }

        Arc::clone(&self.current.borrow())
    }

    fn reload_if_changed(&self, last_check: &mut LastCheck) {
        last_check.time = Instant::now();
        let versions: Vec<Option<FileVersion>> = self.paths.iter().map(file_version).collect();
        if versions != last_check.versions {
            // Stored even if loading fails. So a half-finished renewal is logged once, and the next
            // check notices when it is complete.
            last_check.versions = versions;
            self.reload();
        }
    }

    pub(crate) fn paths(&self) -> &[PathBuf] {
        &self.paths
    }

    /// Why the files could not be used when they last changed; `None` if they were loaded.
    pub(crate) fn reload_error(&self) -> Option<String> {
        sync::lock(&self.reload_error).clone()
    }

    fn reload(&self) {
        let previous = Arc::clone(&self.current.borrow());
        let loaded = (self.load)(Some(&previous));
        *sync::lock(&self.reload_error) = loaded.as_ref().err().map(ToString::to_string);

        match loaded {
            Ok(value) => {
                tracing::info!(files = ?self.paths, "reloaded certificates");
                self.current.send_replace(Arc::new(value));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot use the changed certificates; keeping the old ones")
            }
        }
    }
}

impl<T: Send + Sync + 'static> ReloadingValue<T> {
    /// Follows the reloads, which then happen even if the value is not used. Must be called on a
    /// Tokio runtime.
    pub(crate) fn subscribe(self: &Arc<Self>) -> Reloads<T> {
        let mut shared = sync::lock(&self.checker);
        let checker = shared.upgrade().unwrap_or_else(|| {
            Arc::new(JoinSet::from_iter([Arc::clone(self).check_periodically()]))
        });
        *shared = Arc::downgrade(&checker);

        Reloads {
            values: self.current.subscribe(),
            _checker: checker,
        }
    }

    async fn check_periodically(self: Arc<Self>) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            self.reload_if_changed(&mut sync::lock(&self.last_check));
        }
    }
}

/// A subscription to a [`ReloadingValue`].
pub(crate) struct Reloads<T> {
    values: watch::Receiver<Arc<T>>,
    _checker: Arc<JoinSet<()>>,
}

impl<T> Reloads<T> {
    /// Waits until `known` has been replaced, and returns the current value.
    pub(crate) async fn next_after(&mut self, known: &Arc<T>) -> Arc<T> {
        loop {
            let current = Arc::clone(&self.values.borrow_and_update());
            if !Arc::ptr_eq(&current, known) {
                return current;
            }
            // The checker keeps the sender alive until its runtime ends.
            if self.values.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;

    #[test]
    fn corrected_permissions_count_as_a_change() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_owned();
        let before = file_version(&path);

        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        assert_ne!(file_version(&path), before);
    }
}
