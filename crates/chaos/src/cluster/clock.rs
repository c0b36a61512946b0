//! The clock of one node. libfaketime shifts its wall clock by the offset in a file. The monotonic
//! clock is not affected, as when an administrator sets the time.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

/// Paths of the library in Debian's package `libfaketime`, by architecture.
const LIBRARIES: [&str; 4] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketime.so.1",
    "/usr/lib/faketime/libfaketime.so.1",
    "/usr/lib64/faketime/libfaketime.so.1",
];
/// The maximum time in seconds until a node notices a change.
const NOTICED_AFTER_S: u32 = 1;

/// The library, if it is installed.
pub(crate) fn library() -> anyhow::Result<PathBuf> {
    match LIBRARIES
        .iter()
        .map(Path::new)
        .find(|library| library.exists())
    {
        Some(library) => Ok(library.to_owned()),
        None => bail!("libfaketime is not installed (Debian package libfaketime)"),
    }
}

/// A node's clock.
#[derive(Debug)]
pub(crate) struct Clock {
    file: PathBuf,
}

impl Clock {
    /// Creates a clock without offset, controlled by this file.
    pub(crate) fn new(file: PathBuf) -> anyhow::Result<Clock> {
        let clock = Clock { file };
        clock.set_offset(0)?;
        Ok(clock)
    }

    /// Sets the offset in seconds.
    pub(crate) fn set_offset(&self, seconds: i64) -> anyhow::Result<()> {
        // Replaces the file atomically, because the node can read it at any moment.
        let new = self.file.with_extension("new");
        std::fs::write(&new, format!("{seconds:+}s\n"))
            .with_context(|| format!("cannot write {}", new.display()))?;
        std::fs::rename(&new, &self.file)
            .with_context(|| format!("cannot write {}", self.file.display()))
    }

    /// The environment variables that make a process use this clock.
    pub(crate) fn environment(&self) -> anyhow::Result<Vec<(String, String)>> {
        let set = |name: &str, value: String| (name.to_owned(), value);
        Ok(vec![
            set("LD_PRELOAD", library()?.display().to_string()),
            set("FAKETIME_TIMESTAMP_FILE", self.file.display().to_string()),
            set("FAKETIME_CACHE_DURATION", NOTICED_AFTER_S.to_string()),
            set("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
            set("FAKETIME_DONT_RESET", "1".to_owned()),
        ])
    }
}
