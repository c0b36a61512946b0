//! A cluster that runs one case after the other. Unlike the rest of the harness, it returns
//! failures, so that a sweep can continue.
//!
//! A *sweep* tries many disk faults, one per case. The `Ledger` makes the writes, and tracks what
//! the store must contain.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kv_client::{Client, Config};
use quorate_harness::{
    Cluster, FaultyDisk, Launcher, Wait, http_client_with_timeout, quorate_path,
};

use super::ledger::{Ledger, read_all};
use super::{CaseResult, sweep_env_var};

pub(super) fn binary_under_test() -> PathBuf {
    sweep_env_var("BINARY").unwrap_or_else(|| quorate_path().into())
}

/// Timeout for each step of a case.
pub(super) fn step_timeout() -> Duration {
    Duration::from_secs(sweep_env_var("PATIENCE").unwrap_or(60))
}

pub(super) struct SweepCluster {
    pub(super) cluster: Cluster,
    pub(super) disks: Vec<FaultyDisk>,
    pub(super) ledger: Ledger,
    /// Off for a store that takes seconds to hash.
    pub(super) compares_hashes: bool,
    http: reqwest::Client,
    _dir: tempfile::TempDir,
}

impl SweepCluster {
    pub(super) fn new(size: usize) -> SweepCluster {
        let dir = tempfile::Builder::new()
            .prefix("sweep-")
            .tempdir_in(fast_temp_dir())
            .unwrap();

        // A few writes are then enough for a snapshot and a purge of the log.
        let flags = ["--snapshot-count=10"];
        let mut cluster = Launcher::new(size)
            .in_dir(dir.path())
            .flags(flags)
            .prepare();
        for node in &mut cluster.nodes {
            node.program().binary = binary_under_test();
        }

        SweepCluster {
            disks: FaultyDisk::attach(&mut cluster),
            cluster,
            ledger: Ledger::default(),
            compares_hashes: true,
            http: http_client_with_timeout(Duration::from_secs(2)),
            _dir: dir,
        }
    }

    pub(super) fn all_nodes(&self) -> Vec<usize> {
        (0..self.disks.len()).collect()
    }

    pub(super) fn data_dir(&self, index: usize) -> PathBuf {
        self.cluster.members[index].data_dir.clone()
    }

    pub(super) fn url(&self, index: usize) -> &str {
        &self.cluster.members[index].client_url
    }

    /// A client of the running nodes that waits up to [`step_timeout`].
    pub(super) fn long_timeout_client(&self) -> Client {
        let mut config = Config::new(
            self.cluster
                .running()
                .into_iter()
                .map(|index| self.url(index)),
        );
        config.request_timeout = step_timeout();
        config.dial_timeout = step_timeout();
        Client::new(config).unwrap()
    }

    /// Adds or removes a flag for later starts.
    pub(super) fn set_flag(&mut self, flag: &str, is_set: bool) {
        for node in &mut self.cluster.nodes {
            node.program().arguments.retain(|other| other != flag);
            node.add_flags(is_set.then_some(flag));
        }
    }

    pub(super) fn is_alive(&mut self, index: usize) -> bool {
        self.cluster.nodes[index].is_alive()
    }

    /// Starts each of `nodes` that is not running.
    pub(super) fn start(&mut self, nodes: &[usize]) {
        for &index in nodes {
            if !self.is_alive(index) {
                self.cluster.nodes[index].start_or_restart();
            }
        }
    }

    pub(super) fn kill(&mut self, nodes: &[usize]) {
        for &index in nodes {
            if self.is_alive(index) {
                self.cluster.nodes[index].kill();
            }
        }
    }

    /// Stops all nodes cleanly.
    pub(super) async fn stop(&mut self) {
        let running = self
            .cluster
            .nodes
            .iter_mut()
            .filter(|node| node.is_started());
        futures::future::join_all(running.map(|node| node.terminate(step_timeout()))).await;
    }

    /// Fails if a node that was started has ended.
    pub(super) fn check_no_node_exited(&mut self) -> CaseResult {
        for index in self.cluster.running() {
            if !self.is_alive(index) {
                let log = self.cluster.nodes[index].log();
                return Err(format!(
                    "n{} has exited: {}",
                    index + 1,
                    log.lines().last().unwrap_or_default()
                ));
            }
        }
        Ok(())
    }

    /// Repeats an attempt until it succeeds, a node ends, or the time is up.
    pub(super) async fn retry<T>(
        &mut self,
        description: &str,
        mut attempt: impl AsyncFnMut(&mut SweepCluster) -> CaseResult<T>,
    ) -> CaseResult<T> {
        let wait = Wait::new(description, step_timeout());
        loop {
            self.check_no_node_exited()?;
            match attempt(self).await {
                Ok(result) => return Ok(result),
                // `pause` sleeps before the next attempt, or fails with this error at the deadline.
                Err(error) => wait.pause(error).await?,
            }
        }
    }

    /// Waits until the nodes that were started are ready.
    pub(super) async fn wait_until_ready(&mut self) -> CaseResult {
        for index in self.cluster.running() {
            self.retry("readiness", async |sweep_cluster: &mut SweepCluster| {
                let response = sweep_cluster
                    .http
                    .get(format!("{}/readyz", sweep_cluster.url(index)))
                    .send()
                    .await
                    .map_err(error_text)?;
                if response.status().is_success() {
                    return Ok(());
                }
                Err(format!("n{}: {:?}", index + 1, response.text().await))
            })
            .await?;
        }
        Ok(())
    }

    pub(super) async fn has_reported_disk_error(&self, index: usize) -> reqwest::Result<bool> {
        let page = self
            .http
            .get(format!("{}/metrics", self.url(index)))
            .send()
            .await?
            .text()
            .await?;

        let mut error_times = page
            .lines()
            .filter_map(|line| line.strip_prefix("quorate_disk_last_error_timestamp_seconds "));
        Ok(error_times.any(|time| time != "0"))
    }

    /// Writes until `count` writes are acknowledged. An election may leave some without a response.
    pub(super) async fn write(&mut self, count: usize) -> CaseResult {
        let client = self.cluster.client_of(self.cluster.running());
        let writes_per_attempt = 1;
        for _ in 0..count {
            self.retry("a write", async |sweep_cluster| {
                sweep_cluster
                    .ledger
                    .write(&client, writes_per_attempt)
                    .await
                    .map_err(error_text)
            })
            .await?;
        }
        Ok(())
    }

    /// Waits until each node that was started answers, and returns the first wrong answer. `None`
    /// means that all of them agree with the ledger.
    pub(super) async fn find_mismatch(&mut self) -> CaseResult<Option<String>> {
        self.wait_until_ready().await?;
        for index in self.cluster.running() {
            let client = self.cluster.client_of([index]);
            let actual = self
                .retry("all data", async |_| {
                    read_all(&client).await.map_err(error_text)
                })
                .await?;
            let mismatch = self.ledger.differences(&actual);
            if !mismatch.is_empty() {
                return Ok(Some(format!(
                    "WRONG ANSWER of n{} for {mismatch:?}",
                    index + 1
                )));
            }
        }
        Ok(None)
    }

    /// Checks that the started nodes agree with the ledger, accept a write, report no error, and
    /// have the same hash.
    pub(super) async fn verify(&mut self) -> CaseResult {
        if let Some(mismatch) = self.find_mismatch().await? {
            return Err(mismatch);
        }
        self.write(1).await?;
        self.retry("healthy nodes", async |sweep_cluster| {
            sweep_cluster.check_health().await
        })
        .await
    }

    async fn check_health(&self) -> CaseResult {
        let client = self.cluster.client();
        let mut hashes = Vec::new();
        for index in self.cluster.running() {
            if self.compares_hashes {
                let latest_revision = 0;
                hashes.push(
                    client
                        .hash_kv(self.url(index), latest_revision)
                        .await
                        .map_err(error_text)?
                        .hash,
                );
            }
            let errors = client
                .status(self.url(index))
                .await
                .map_err(error_text)?
                .errors;
            if !errors.is_empty() {
                return Err(format!("n{} reports {errors:?}", index + 1));
            }
        }

        if hashes.iter().any(|hash| *hash != hashes[0]) {
            return Err(format!("the hashes are {hashes:?}"));
        }
        Ok(())
    }

    pub(super) fn logs(&self) -> String {
        let logs = self
            .cluster
            .nodes
            .iter()
            .map(|node| format!("--- {} ---\n{}", node.name, node.log()));
        logs.collect::<Vec<_>>().join("\n")
    }
}

/// Prefers `/dev/shm`, where syncs cost nothing; no fault here depends on them. It must have more
/// than 4 GiB free, which is often not the case in a container.
fn fast_temp_dir() -> PathBuf {
    let shared_memory = Path::new("/dev/shm");
    if rustix::fs::statvfs(shared_memory)
        .is_ok_and(|stats| stats.f_bavail * stats.f_frsize > 4 << 30)
    {
        return shared_memory.canonicalize().unwrap();
    }
    std::env::temp_dir().canonicalize().unwrap()
}

pub(super) fn error_text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
