//! Archives and standbys, as operators use them, with a real S3 server.
//!
//! Both are *copies* of a cluster, and `Copies` is their status.

mod archive;
mod archive_safety;
mod disasters;
mod quotas;
mod revisions;
mod standby;
mod standby_safety;
mod throttling;

use std::{path::Path, time::Duration};

use age::secrecy::ExposeSecret;
use kv_client::{Client, Config};
use kv_proto::{copies::Copies, etcdserverpb::RangeRequest, mvccpb::KeyValue};
use quorate_chaos::minio::Minio;
use quorate_harness::{Cluster, Execute, Finished, Launcher, eventually, put_eventually, quorate};
use quorate_needs::Need;
use tempfile::TempDir;

/// The path of the MinIO binary. `None` if it is not installed, in which case the test is skipped.
pub(crate) fn minio_binary() -> Option<&'static str> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/target/minio/bin/minio");
    // If the prerequisite is missing, the test counts as skipped; `how_to_get` says how to get it.
    let need = Need {
        what: "MinIO",
        how_to_get: "install micromamba, and run scripts/s3-server",
    };
    need.is_met(Path::new(path).exists()).then_some(path)
}

/// The temporary directory and optional S3 server that the clusters of a test share.
struct TestEnvironment {
    s3: Option<Minio>,
    dir: TempDir,
}

impl TestEnvironment {
    fn without_s3() -> TestEnvironment {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("archive")).unwrap();
        TestEnvironment { s3: None, dir }
    }

    /// `None` if MinIO is not installed, in which case the test is skipped.
    async fn with_s3() -> Option<TestEnvironment> {
        let mut env = TestEnvironment::without_s3();
        let server = Minio::start(
            minio_binary()?.as_ref(),
            env.path("minio").as_ref(),
            env.path("minio.log").as_ref(),
        )
        .await;
        env.s3 = Some(server.unwrap());
        Some(env)
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// The URL of an archive: on the S3 server if there is one, or else in a directory.
    fn url(&self, name: &str) -> String {
        match &self.s3 {
            Some(server) => server.url(name),
            None => format!("file://{}", self.path(name)),
        }
    }

    fn s3_variables(&self) -> Vec<(String, String)> {
        self.s3.iter().flat_map(Minio::variables).collect()
    }

    fn set_s3_paused(&self, is_paused: bool) {
        self.s3.as_ref().unwrap().set_paused(is_paused).unwrap();
    }

    /// Writes a new private key to a file. Returns the path of that file, and the public key.
    #[expect(deprecated, reason = "age-keygen makes such keys by default")]
    fn generate_key_pair(&self, name: &str) -> (String, String) {
        let identity = age::x25519::Identity::generate();
        let file = self.path(name);
        std::fs::write(&file, identity.to_string().expose_secret()).unwrap();
        (file, identity.to_public().to_string())
    }

    /// Runs a `quorate` command line, which may fail.
    fn run_unchecked(&self, line: &str) -> Finished {
        self.run_with_variables(line, self.s3_variables())
    }

    fn run_with_variables(&self, line: &str, variables: Vec<(String, String)>) -> Finished {
        let mut command = quorate();
        command
            .args(line.split(' '))
            .args(["--command-timeout", "60s"]);
        tokio::task::block_in_place(|| command.envs(variables).env("TZ", "UTC").run())
    }

    fn run(&self, line: &str) -> String {
        self.run_unchecked(line).assert_success()
    }

    #[track_caller]
    fn assert_fails(&self, line: &str, expected_texts: &[&str]) {
        let output = self.run_unchecked(line);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && expected_texts.iter().all(|text| stderr.contains(text)),
            "{line}: {expected_texts:?} in {stderr}"
        );
    }

    #[track_caller]
    fn assert_warns(&self, line: &str, expected_text: &str) {
        let output = self.run_unchecked(line);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() && stderr.contains(expected_text),
            "{line}: {expected_text:?} in {stderr}"
        );
    }

    /// A cluster that is not started yet.
    fn prepare_site(&self, name: &str, size: usize) -> Site<'_> {
        self.prepare_site_with_variables(name, size, self.s3_variables())
    }

    fn prepare_site_with_variables(
        &self,
        name: &str,
        size: usize,
        variables: Vec<(String, String)>,
    ) -> Site<'_> {
        let cluster = Launcher::new(size)
            .named(name)
            .in_dir(self.dir.path())
            .environment(variables)
            // Commands fail during an election, so a busy machine must not cause one.
            .flags(["--election-timeout=3000"])
            .prepare();

        let mut config = Config::new(cluster.urls());
        config.request_timeout = Duration::from_secs(30);
        Site {
            env: self,
            cluster,
            client: Client::new(config).unwrap(),
        }
    }
}

/// The cluster of one site, such as a primary or its standby, with a client.
struct Site<'a> {
    env: &'a TestEnvironment,
    cluster: Cluster,
    client: Client,
}

impl Site<'_> {
    fn endpoints(&self) -> String {
        self.cluster.endpoints()
    }

    /// Starts all nodes, with these flags in addition to the earlier ones, and waits for a leader.
    async fn start(&mut self, flags: &str) {
        for node in &mut self.cluster.nodes {
            node.add_flags(flags.split_whitespace());
            node.start_or_restart();
        }
        self.cluster.agreed_leader().await;
    }

    fn kill(&mut self) {
        self.cluster.kill_all();
    }

    /// Kills all nodes and deletes their data.
    fn destroy(&mut self) {
        self.kill();
        for index in 0..self.cluster.nodes.len() {
            self.cluster.wipe(index);
        }
    }

    async fn restart_leader(&mut self) {
        let leader = self.cluster.agreed_leader().await;
        self.cluster.nodes[leader].kill();
        self.cluster.nodes[leader].start_or_restart();
        self.cluster.agreed_leader().await;
    }

    fn with_endpoints(&self, line: &str) -> String {
        format!("{line} --endpoints {}", self.endpoints())
    }

    fn run(&self, line: &str) -> String {
        self.env.run(&self.with_endpoints(line))
    }

    /// Writes keys, and returns the last revision. Each put is retried, because a busy machine can
    /// cause an election.
    async fn write_keys(&self, prefix: &str, count: usize) -> i64 {
        let mut revision = 0;
        for number in 0..count {
            let key = format!("{prefix}{number}");
            revision = put_eventually(&self.client, &key, &value_for_key(&key)).await;
        }
        revision
    }

    /// Returns all keys at `revision`, where 0 means the current one. Any other revision is read
    /// with a serializable request, which is the only kind that a standby serves.
    async fn keys_at(&self, revision: i64) -> Vec<KeyValue> {
        let request = RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            serializable: revision != 0,
            revision,
            ..RangeRequest::default()
        };

        eventually("all keys", || async {
            self.client
                .range(request.clone())
                .await
                .map_err(|error| error.to_string())
        })
        .await
        .kvs
    }

    async fn wait_for_status(&self, description: &str, predicate: impl Fn(&Copies) -> bool) {
        eventually(description, || async {
            let (_, copies) = self
                .client
                .cluster_with_copies()
                .await
                .map_err(|error| error.to_string())?;
            predicate(&copies)
                .then_some(())
                .ok_or(format!("{copies:?}"))
        })
        .await;
    }

    /// Waits until the archive has a full backup and has reached `revision`.
    async fn wait_until_archived(&self, revision: i64) {
        self.wait_for_status("a complete archive", |copies| {
            let archive = copies.archive.as_ref();
            archive.is_some_and(|archive| {
                archive.revision >= Some(revision) && archive.backup_unix_ms.is_some()
            })
        })
        .await;
    }

    async fn wait_for_standby_state(&self, state: &str, min_revision: i64) {
        self.wait_for_status(state, |copies| {
            copies
                .standby
                .as_ref()
                .is_some_and(|standby| standby.state == state && standby.revision >= min_revision)
        })
        .await;
    }
}

fn value_for_key(key: &str) -> String {
    format!("the value of {key}")
}
