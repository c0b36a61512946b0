//! A cluster of three whose disks can be copied and restored, and the shell of its operator.
//!
//! Restoring older disks can cause a fork.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use kv_process::child::Signal;
use quorate_harness::{
    Cluster, DEADLINE, Execute, Finished, Launcher, eventually, http_client_with_timeout,
    quorate_dir,
};
use serde_json::Value;

/// The beginning of the status of a fork, once all members have responded and the majority has a
/// leader.
pub(super) const FORK_STATUS_PREFIX: &str = "Forked history: 2 of 3 voters agree; ";
const MANUAL_PAGE: &str = include_str!("../../../docs/operating/disks.md");

/// The first command in backquotes that begins with `prefix`.
pub(super) fn find_command(text: &str, prefix: &str) -> String {
    let mut quoted = text.split('`').skip(1).step_by(2);
    let found = quoted.find(|command| command.starts_with(prefix));
    found
        .unwrap_or_else(|| panic!("no `{prefix}` in:\n{text}"))
        .to_owned()
}

/// The first command that begins with `prefix` in the manual's procedure for restoring disks.
pub(super) fn command_from_docs(prefix: &str) -> String {
    let (_, section) = MANUAL_PAGE
        .split_once("\n## Restoring machines from disk snapshots\n")
        .unwrap();
    find_command(section, prefix)
}

pub(super) struct ForkFixture {
    pub(super) cluster: Cluster,
    /// `NAME:PASSWORD`, once authentication is enabled.
    user: Option<&'static str>,
}

impl ForkFixture {
    pub(super) async fn start(launcher: Launcher) -> ForkFixture {
        ForkFixture {
            cluster: launcher.flags(["--bcrypt-cost=4"]).start().await,
            user: None,
        }
    }

    /// Starts a cluster whose only initial member is the first node. The others are stopped and
    /// empty.
    pub(super) async fn start_first_node_only(node_count: usize) -> ForkFixture {
        let mut fixture = ForkFixture::start(Launcher::new(node_count)).await;
        fixture.cluster.kill_all();
        for index in 0..node_count {
            fixture.cluster.wipe(index);
        }

        let initial_cluster = format!("n1={}", fixture.cluster.members[0].peer_url);
        let arguments = &mut fixture.cluster.nodes[0].program().arguments;
        let flag_position = arguments
            .iter()
            .position(|word| word == "--initial-cluster")
            .unwrap();
        arguments[flag_position + 1] = initial_cluster;

        fixture.cluster.nodes[0].start_or_restart();
        fixture.cluster.ready().await;
        fixture
    }

    /// The leader, and then the followers.
    pub(super) async fn leader_and_followers(&self) -> [usize; 3] {
        // This uses the command line, because the harness's own client has no user.
        let leader = eventually("a leader", || async {
            for index in 0..3 {
                if self.member_status(index).await["role"] == "leader" {
                    return Ok(index);
                }
            }
            Err("no member leads".to_owned())
        })
        .await;
        [0, 1, 2].map(|offset| (leader + offset) % 3)
    }

    pub(super) fn url(&self, index: usize) -> &str {
        &self.cluster.members[index].client_url
    }

    /// Runs a command line against the given endpoint, unless it names its own.
    pub(super) async fn run_unchecked(&self, endpoint: &str, line: &str) -> Finished {
        let binary_dir = quorate_dir().display();
        let mut shell = Command::new("sh");
        shell
            .args(["-c", line])
            .current_dir(self.cluster.dir())
            .stdin(Stdio::null());

        shell.env(
            "PATH",
            format!("{binary_dir}:{}", std::env::var("PATH").unwrap()),
        );
        shell.envs([
            ("ETCDCTL_DIAL_TIMEOUT", "60s"),
            ("ETCDCTL_COMMAND_TIMEOUT", "60s"),
        ]);
        shell.envs(self.user.map(|user| ("ETCDCTL_USER", user)));
        if !line.contains("--endpoints") {
            shell.env("ETCDCTL_ENDPOINTS", endpoint);
        }

        shell.run_async().await
    }

    /// Runs a command line that must succeed, and returns its output.
    pub(super) async fn run_on_member(&self, index: usize, line: &str) -> String {
        self.run_on_endpoint(self.url(index), line).await
    }

    async fn run_on_endpoint(&self, endpoint: &str, line: &str) -> String {
        self.run_unchecked(endpoint, line).await.assert_success()
    }

    /// Repeats a command line until it succeeds with this text in its output, which it returns.
    pub(super) async fn wait_for_output(&self, index: usize, line: &str, text: &str) -> String {
        eventually(&format!("{text:?} from {line}"), || async {
            let output = self.run_unchecked(self.url(index), line).await;
            let printed = String::from_utf8_lossy(&output.stdout).into_owned();
            let is_match = output.status.success() && printed.contains(text);
            is_match
                .then_some(printed)
                .ok_or_else(|| format!("{output:?}"))
        })
        .await
    }

    /// Repeats a command such as `endpoint status` until it shows a member. Its exit code is not 0
    /// while that member has no leader.
    pub(super) async fn wait_until_member_is_listed(&self, index: usize, line: &str) {
        eventually(&format!("the member in {line}"), || async {
            let output = self.run_unchecked(self.url(index), line).await;
            let is_shown = String::from_utf8_lossy(&output.stdout).contains(self.url(index));
            is_shown.then_some(()).ok_or_else(|| format!("{output:?}"))
        })
        .await;
    }

    pub(super) async fn enable_auth(&mut self) {
        let line = "quorate user add root:secret && quorate user grant-role root root && quorate auth enable";
        self.run_on_member(0, line).await;
        self.user = Some("root:secret");
    }

    /// Writes pairs such as `a=1 b=2`, each in a revision of its own.
    pub(super) async fn put_pairs(&self, index: usize, pairs: &str) {
        for pair in pairs.split(' ') {
            self.run_on_member(index, &format!("quorate put {}", pair.replace('=', " ")))
                .await;
        }
    }

    /// Reads all keys linearizably, and returns them as pairs such as `a=1 b=2`.
    pub(super) async fn read_pairs(&self, endpoint: &str) -> String {
        let printed = self
            .run_on_endpoint(endpoint, "quorate get '' --prefix -w simple")
            .await;
        let lines: Vec<&str> = printed.lines().collect();
        let pairs: Vec<String> = lines.chunks(2).map(|pair| pair.join("=")).collect();
        pairs.join(" ")
    }

    /// Checks that all running members serve exactly these pairs.
    pub(super) async fn assert_all_serve(&mut self, pairs: &str) {
        self.cluster.ready().await;
        for index in self.cluster.running() {
            assert_eq!(self.read_pairs(self.url(index)).await, pairs, "at {index}");
        }
    }

    /// Checks that the cluster is healthy, has three voters, and serves exactly these pairs.
    pub(super) async fn assert_healthy_and_serves(&mut self, pairs: &str) {
        self.assert_all_serve(pairs).await;
        eventually("a healthy cluster", || async {
            let status = self
                .run_on_member(0, &command_from_docs("quorate status"))
                .await;
            let is_healthy = status.starts_with("Reads and writes work. 3 voters: can lose 1 node")
                && status.matches("| healthy").count() == 3
                && !status.contains("error:");
            is_healthy.then_some(()).ok_or(status)
        })
        .await;
        assert_eq!(
            self.run_on_member(0, "quorate alarm list -w simple").await,
            ""
        );
    }

    /// What a member reports about itself in `status`, with its ID.
    pub(super) async fn member_status(&self, index: usize) -> Value {
        let status = self
            .wait_for_output(index, "quorate status -w json", "members")
            .await;
        let status: Value = serde_json::from_str(&status).unwrap();
        let mut members = status["members"].as_array().unwrap().iter();
        members
            .find(|member| member["id"] == status["reported_by"])
            .unwrap()
            .clone()
    }

    pub(super) fn data_dir(&self, index: usize) -> &Path {
        &self.cluster.members[index].data_dir
    }

    /// Copies the data directory of a running member while its process is paused.
    pub(super) async fn snapshot_data_dir(&self, index: usize) {
        self.pause(index).await;
        let dir = self.data_dir(index);
        let mut copy = Command::new("cp");
        let copied = copy
            .arg("-a")
            .arg(dir)
            .arg(dir.with_extension("snapshot"))
            .run_async()
            .await;

        self.cluster.nodes[index].signal(Signal::CONT);
        copied.assert_success();
    }

    /// Sends SIGSTOP, and waits until all threads have stopped.
    pub(super) async fn pause(&self, index: usize) {
        let node = &self.cluster.nodes[index];
        node.signal(Signal::STOP);
        eventually("a stopped process", || async {
            let threads = fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
            let mut states = threads
                .filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("stat")).ok());
            states
                // In `stat`, the state follows the name in parentheses, and `T` means stopped.
                .find(|state| !state.contains(") T "))
                .map_or(Ok(()), Err)
        })
        .await;
    }

    /// Replaces the data directory of a stopped member with the copy from `snapshot_data_dir`.
    pub(super) fn roll_back_data_dir(&self, index: usize) {
        self.cluster.wipe(index);
        let dir = self.data_dir(index);
        fs::rename(dir.with_extension("snapshot"), dir).unwrap();
    }

    /// Stops a member if it runs, and renames its data directory. Returns the new path.
    pub(super) async fn move_data_dir_aside(&mut self, index: usize) -> PathBuf {
        if self.cluster.nodes[index].is_alive() {
            self.cluster.nodes[index].terminate(DEADLINE).await;
        }
        let new_path = self.data_dir(index).with_extension("old");
        fs::rename(self.data_dir(index), &new_path).unwrap();
        new_path
    }

    /// Runs `add_command` on `via_member`, and starts the node at `index`. Each `ETCD_…` variable
    /// that the command prints replaces the value of the corresponding flag.
    pub(super) async fn add_member_and_start(
        &mut self,
        index: usize,
        via_member: usize,
        add_command: &str,
    ) {
        let printed = self.run_on_member(via_member, add_command).await;
        let settings = printed
            .lines()
            .filter_map(|line| line.strip_prefix("ETCD_")?.split_once('='));
        for (name, value) in settings {
            let flag = format!("--{}", name.to_lowercase().replace('_', "-"));
            let arguments = &mut self.cluster.nodes[index].program().arguments;
            let position = arguments
                .iter()
                .position(|argument| *argument == flag)
                .unwrap();
            arguments[position + 1] = value.trim_matches('"').to_owned();
        }

        self.cluster.nodes[index].start_or_restart();
    }

    /// The manual's command that adds a member again.
    pub(super) fn member_add_command(&self, index: usize) -> String {
        let member = &self.cluster.members[index];
        let add_command = command_from_docs("quorate member add").replace("NAME", &member.name);
        add_command.replace("URL", &member.peer_url)
    }

    /// Salvages the data directory of a stopped member as in the manual, and returns all its pairs.
    pub(super) async fn salvage_pairs(&self, dir: &Path) -> String {
        let command = command_from_docs("quorate salvage")
            .replace("FIRST", "1")
            .replace("OLD_DIR", dir.to_str().unwrap());
        let line = format!("{command} >&2 && cat fork.json && rm fork.json");
        let file: Value = serde_json::from_str(&self.run_on_member(0, &line).await).unwrap();

        let mut pairs = Vec::new();
        for entry in file["keys"].as_array().unwrap() {
            let key = entry["key"].as_str().unwrap();
            let value = entry["value"].as_str().unwrap();
            pairs.push(format!("{key}={value}"));
        }
        pairs.sort();
        pairs.join(" ")
    }

    /// Checks that a member refuses linearizable reads, serializable reads and watches.
    pub(super) async fn assert_rejects_reads(&self, index: usize) {
        let assert_rejected = async |path: &str, body: &'static str| {
            let response = self.post_to_gateway(index, path, body).await;
            let status = response.status();
            assert_eq!(status, 503, "{path} {body}: {response:?}");
        };

        // `YQ==` is the key `a` in Base64.
        tokio::join!(
            assert_rejected("kv/range", r#"{"key": "YQ=="}"#),
            assert_rejected("kv/range", r#"{"key": "YQ==", "serializable": true}"#),
            assert_rejected(
                "watch",
                r#"{"create_request": {"key": "YQ==", "start_revision": 1}}"#
            ),
        );
    }

    /// Calls the JSON gateway, which retries nothing.
    pub(super) async fn post_to_gateway(
        &self,
        index: usize,
        path: &str,
        body: &'static str,
    ) -> reqwest::Response {
        let http = http_client_with_timeout(DEADLINE);
        let request = http.post(format!("{}/v3/{path}", self.url(index)));
        request.body(body).send().await.unwrap()
    }
}
