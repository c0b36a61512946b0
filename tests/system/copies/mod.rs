//! Archives and standbys, as operators use them, with a real S3 server.

mod archive;
mod archive_safety;
mod disasters;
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

/// The program of MinIO. Without it, the test counts as skipped, and should return.
pub(crate) fn minio() -> Option<&'static str> {
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/target/minio/bin/minio");
    let need = Need {
        what: "MinIO",
        cure: "install micromamba, and run scripts/s3-server",
    };
    need.is_met(Path::new(program).exists()).then_some(program)
}

/// Where clusters and their archive are.
struct World {
    s3: Option<Minio>,
    dir: TempDir,
}

impl World {
    fn without_s3() -> World {
        World {
            s3: None,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    async fn with_s3() -> Option<World> {
        let mut world = World::without_s3();
        let server = Minio::start(
            minio()?.as_ref(),
            world.path("minio").as_ref(),
            world.path("minio.log").as_ref(),
        )
        .await;
        world.s3 = Some(server.unwrap());
        Some(world)
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn url(&self, name: &str) -> String {
        self.s3.as_ref().map_or_else(
            || format!("file://{}", self.path(name)),
            |server| server.url(name),
        )
    }

    fn variables(&self) -> Vec<(String, String)> {
        self.s3.iter().flat_map(Minio::variables).collect()
    }

    fn freeze_s3(&self, is_frozen: bool) {
        self.s3.as_ref().unwrap().set_paused(is_frozen).unwrap();
    }

    /// The file of a new private key, and its public key.
    #[expect(deprecated, reason = "age-keygen makes such keys by default")]
    fn keys(&self, name: &str) -> (String, String) {
        let identity = age::x25519::Identity::generate();
        let file = self.path(name);
        std::fs::write(&file, identity.to_string().expose_secret()).unwrap();
        (file, identity.to_public().to_string())
    }

    fn output(&self, line: &str) -> Finished {
        self.output_with(line, self.variables())
    }

    fn output_with(&self, line: &str, variables: Vec<(String, String)>) -> Finished {
        let mut command = quorate();
        command
            .args(line.split(' '))
            .args(["--command-timeout", "60s"]);
        tokio::task::block_in_place(|| command.envs(variables).env("TZ", "UTC").run())
    }

    fn run(&self, line: &str) -> String {
        self.output(line).assert_success()
    }

    #[track_caller]
    fn fails(&self, line: &str, words: &[&str]) {
        let output = self.output(line);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && words.iter().all(|words| said.contains(words)),
            "{line}: {words:?} in {said}"
        );
    }

    #[track_caller]
    fn warns(&self, line: &str, words: &str) {
        let output = self.output(line);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() && said.contains(words),
            "{line}: {words:?} in {said}"
        );
    }

    /// A cluster that is not started yet.
    fn site(&self, name: &str, size: usize) -> Site<'_> {
        self.site_with(name, size, self.variables())
    }

    fn site_with(&self, name: &str, size: usize, variables: Vec<(String, String)>) -> Site<'_> {
        let cluster = Launcher::new(size)
            .named(name)
            .in_dir(self.dir.path())
            .environment(variables)
            // Commands that meet an election fail, and a busy machine must not cause one.
            .flags(["--election-timeout=3000"])
            .prepare();
        let mut config = Config::new(cluster.urls());
        config.request_timeout = Duration::from_secs(30);
        Site {
            world: self,
            cluster,
            client: Client::new(config).unwrap(),
        }
    }
}

/// A cluster.
struct Site<'a> {
    world: &'a World,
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
            node.start_again();
        }
        self.cluster.agreed_leader().await;
    }

    fn kill(&mut self) {
        self.cluster.kill_all();
    }

    fn destroy(&mut self) {
        self.kill();
        (0..self.cluster.nodes.len()).for_each(|at| self.cluster.wipe(at));
    }

    async fn kill_leader(&mut self) {
        let leader = self.cluster.agreed_leader().await;
        self.cluster.nodes[leader].kill();
        self.cluster.nodes[leader].start_again();
        self.cluster.agreed_leader().await;
    }

    fn line(&self, line: &str) -> String {
        format!("{line} --endpoints {}", self.endpoints())
    }

    fn run(&self, line: &str) -> String {
        self.world.run(&self.line(line))
    }

    /// Writes keys, and returns the last revision. A busy machine can cause an election.
    async fn write(&self, prefix: &str, keys: usize) -> i64 {
        let mut revision = 0;
        for number in 0..keys {
            let key = format!("{prefix}{number}");
            revision = put_eventually(&self.client, &key, &value_of(&key)).await;
        }
        revision
    }

    /// All keys at a revision; the current ones for 0.
    async fn keys_at(&self, revision: i64) -> Vec<KeyValue> {
        let all = RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            serializable: revision != 0,
            revision,
            ..RangeRequest::default()
        };
        let read = || async {
            self.client
                .range(all.clone())
                .await
                .map_err(|error| error.to_string())
        };
        eventually("all keys", read).await.kvs
    }

    async fn reports(&self, what: &str, is_true: impl Fn(&Copies) -> bool) {
        eventually(what, || async {
            let (_, copies) = self
                .client
                .cluster_with_copies()
                .await
                .map_err(|error| error.to_string())?;
            is_true(&copies).then_some(()).ok_or(format!("{copies:?}"))
        })
        .await;
    }

    async fn has_archived(&self, revision: i64) {
        self.reports("a complete archive", |copies| {
            let archive = copies.archive.as_ref();
            archive.is_some_and(|archive| {
                archive.revision >= Some(revision) && archive.backup_unix_ms.is_some()
            })
        })
        .await;
    }

    async fn is_standby(&self, state: &str, revision: i64) {
        self.reports(state, |copies| {
            copies
                .standby
                .as_ref()
                .is_some_and(|standby| standby.state == state && standby.revision >= revision)
        })
        .await;
    }
}

fn value_of(key: &str) -> String {
    format!("the value of {key}")
}
