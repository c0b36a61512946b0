//! The clock of one node. libfaketime shifts its wall clock by the offset in a file. The monotonic
//! clock is not affected, as when an administrator sets the time.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

/// Paths of the library in Debian's package `libfaketime`, by architecture.
const LIBRARY_PATHS: [&str; 4] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketime.so.1",
    "/usr/lib/faketime/libfaketime.so.1",
    "/usr/lib64/faketime/libfaketime.so.1",
];
/// The maximum time in seconds until a node notices a change.
const OFFSET_CACHE_S: u32 = 1;

/// The library, if it is installed.
pub(crate) fn find_libfaketime() -> anyhow::Result<PathBuf> {
    match LIBRARY_PATHS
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
pub(crate) struct FakeClock {
    offset_file: PathBuf,
}

impl FakeClock {
    /// Creates a clock without offset, controlled by this file.
    pub(crate) fn new(offset_file: PathBuf) -> anyhow::Result<FakeClock> {
        let clock = FakeClock { offset_file };
        clock.set_offset(0)?;
        Ok(clock)
    }

    /// Sets the offset in seconds.
    pub(crate) fn set_offset(&self, seconds: i64) -> anyhow::Result<()> {
        // Replaces the file atomically, because the node can read it at any moment.
        let temp_file = self.offset_file.with_extension("new");
        std::fs::write(&temp_file, format!("{seconds:+}s\n"))
            .with_context(|| format!("cannot write {}", temp_file.display()))?;
        std::fs::rename(&temp_file, &self.offset_file)
            .with_context(|| format!("cannot write {}", self.offset_file.display()))
    }

    /// The environment variables that make a process use this clock.
    pub(crate) fn environment(&self) -> anyhow::Result<Vec<(String, String)>> {
        let variable = |name: &str, value: String| (name.to_owned(), value);
        Ok(vec![
            variable("LD_PRELOAD", find_libfaketime()?.display().to_string()),
            variable(
                "FAKETIME_TIMESTAMP_FILE",
                self.offset_file.display().to_string(),
            ),
            variable("FAKETIME_CACHE_DURATION", OFFSET_CACHE_S.to_string()),
            variable("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
            variable("FAKETIME_DONT_RESET", "1".to_owned()),
        ])
    }
}
