//! Copies what the servers of a Compose project log during a run into the run's directory.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::Context;
use jiff::Timestamp;

use super::command::run_into_file;

/// Where the logs of containers are saved, and from which time on.
#[derive(Clone)]
pub(crate) struct ContainerLogs {
    run_dir: PathBuf,
    since: Timestamp,
}

impl ContainerLogs {
    /// For a run that begins now.
    pub(super) fn new(run_dir: &Path) -> ContainerLogs {
        ContainerLogs {
            run_dir: run_dir.to_owned(),
            since: Timestamp::now(),
        }
    }

    /// Saves the log of a container as `NAME.log`.
    pub(super) fn save(&self, id: &str, name: &str) -> anyhow::Result<()> {
        let path = self.run_dir.join(format!("{name}.log"));
        // Append, because Compose gives the name of a removed container to the next one.
        let file = File::options().create(true).append(true).open(&path);
        let file = file.with_context(|| format!("cannot create {}", path.display()))?;

        let since = format!("{:.0}", self.since);
        run_into_file(&["docker", "logs", "--since", &since, id], file)
    }
}
