//! A cluster of three whose disks can be copied and restored, and the shell of its operator.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use kv_process::child::Signal;
use quorate_harness::{
    Cluster, DEADLINE, Execute, Finished, Launcher, Process, eventually, free_ports, quorate_dir,
};
use serde_json::Value;

/// The beginning of the status of a fork, once all members have responded and the majority has a
/// leader.
pub(super) const MAJORITY_AGREES: &str = "Forked history: 2 of 3 voters agree; ";
const PAGE: &str = include_str!("../../../docs/operating/disks.md");

/// The first command in backquotes that begins with `start`.
pub(super) fn command_in(text: &str, start: &str) -> String {
    let mut quoted = text.split('`').skip(1).step_by(2);
    let found = quoted.find(|command| command.starts_with(start));
    found
        .unwrap_or_else(|| panic!("no `{start}` in:\n{text}"))
        .to_owned()
}

/// A command of the manual's procedure.
pub(super) fn in_manual(start: &str) -> String {
    let (_, section) = PAGE
        .split_once("\n## Restoring machines from disk snapshots\n")
        .unwrap();
    command_in(section, start)
}

pub(super) struct Rig {
    pub(super) cluster: Cluster,
    /// `NAME:PASSWORD`, once authentication is enabled.
    user: Option<&'static str>,
}

impl Rig {
    pub(super) async fn start(launcher: Launcher) -> Rig {
        Rig {
            cluster: launcher.flags(["--bcrypt-cost=4"]).start().await,
            user: None,
        }
    }

    /// Starts a cluster whose only initial member is the first node. The others are stopped and
    /// empty.
    pub(super) async fn start_with_one_of(nodes: usize) -> Rig {
        let mut rig = Rig::start(Launcher::new(nodes)).await;
        rig.cluster.kill_all();
        (0..nodes).for_each(|at| rig.cluster.wipe(at));

        let only_itself = format!("n1={}", rig.cluster.members[0].peer_url);
        let arguments = &mut rig.cluster.nodes[0].program().arguments;
        let flag = arguments
            .iter()
            .position(|word| word == "--initial-cluster")
            .unwrap();
        arguments[flag + 1] = only_itself;
        rig.cluster.nodes[0].start_again();
        rig.cluster.ready().await;
        rig
    }

    /// The leader, and then the followers.
    pub(super) async fn roles(&self) -> [usize; 3] {
        // Through the command line, because the harness's own client has no user.
        let leader = eventually("a leader", || async {
            for at in 0..3 {
                if self.member(at).await["role"] == "leader" {
                    return Ok(at);
                }
            }
            Err("no member leads".to_owned())
        })
        .await;
        [0, 1, 2].map(|offset| (leader + offset) % 3)
    }

    pub(super) fn url(&self, at: usize) -> &str {
        &self.cluster.members[at].client_url
    }

    /// Runs a command line against the given endpoint, unless it names its own.
    pub(super) async fn attempt(&self, endpoint: &str, line: &str) -> Finished {
        let programs = quorate_dir().display();
        let mut shell = Command::new("sh");
        shell
            .args(["-c", line])
            .current_dir(self.cluster.dir())
            .stdin(Stdio::null());
        shell.env(
            "PATH",
            format!("{programs}:{}", std::env::var("PATH").unwrap()),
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
    pub(super) async fn run(&self, at: usize, line: &str) -> String {
        self.run_at(self.url(at), line).await
    }

    async fn run_at(&self, endpoint: &str, line: &str) -> String {
        self.attempt(endpoint, line).await.assert_success()
    }

    /// Repeats a command line until it succeeds with this text in its output, which it returns.
    pub(super) async fn until_prints(&self, at: usize, line: &str, text: &str) -> String {
        eventually(&format!("{text:?} from {line}"), || async {
            let output = self.attempt(self.url(at), line).await;
            let printed = String::from_utf8_lossy(&output.stdout).into_owned();
            let is_there = output.status.success() && printed.contains(text);
            is_there
                .then_some(printed)
                .ok_or_else(|| format!("{output:?}"))
        })
        .await
    }

    /// Repeats a command such as `endpoint status` until it shows a member. Its exit code is not 0
    /// while that member has no leader.
    pub(super) async fn until_shows(&self, at: usize, line: &str) {
        eventually(&format!("the member in {line}"), || async {
            let output = self.attempt(self.url(at), line).await;
            let is_shown = String::from_utf8_lossy(&output.stdout).contains(self.url(at));
            is_shown.then_some(()).ok_or_else(|| format!("{output:?}"))
        })
        .await;
    }

    pub(super) async fn enable_users(&mut self) {
        let line = "quorate user add root:secret && quorate user grant-role root root && quorate auth enable";
        self.run(0, line).await;
        self.user = Some("root:secret");
    }

    /// Writes pairs such as `a=1 b=2`, each in a revision of its own.
    pub(super) async fn put(&self, at: usize, pairs: &str) {
        for pair in pairs.split(' ') {
            self.run(at, &format!("quorate put {}", pair.replace('=', " ")))
                .await;
        }
    }

    /// All keys and values in the same form, from a linearizable read.
    pub(super) async fn pairs_at(&self, endpoint: &str) -> String {
        let printed = self
            .run_at(endpoint, "quorate get '' --prefix -w simple")
            .await;
        let lines: Vec<&str> = printed.lines().collect();
        let pairs: Vec<String> = lines.chunks(2).map(|pair| pair.join("=")).collect();
        pairs.join(" ")
    }

    /// Checks that all running members serve exactly these pairs.
    pub(super) async fn all_have(&mut self, pairs: &str) {
        self.cluster.ready().await;
        for at in self.cluster.running() {
            assert_eq!(self.pairs_at(self.url(at)).await, pairs, "at {at}");
        }
    }

    /// Checks that the cluster is healthy, has three voters, and serves exactly these pairs.
    pub(super) async fn is_healthy_with(&mut self, pairs: &str) {
        self.all_have(pairs).await;
        eventually("a healthy cluster", || async {
            let status = self.run(0, &in_manual("quorate status")).await;
            let is_healthy = status.starts_with("Reads and writes work. 3 voters: can lose 1 node")
                && status.matches("| healthy").count() == 3
                && !status.contains("error:");
            is_healthy.then_some(()).ok_or(status)
        })
        .await;
        assert_eq!(self.run(0, "quorate alarm list -w simple").await, "");
    }

    /// What a member reports about itself in `status`, with its ID.
    pub(super) async fn member(&self, at: usize) -> Value {
        let status = self
            .until_prints(at, "quorate status -w json", "members")
            .await;
        let status: Value = serde_json::from_str(&status).unwrap();
        let mut members = status["members"].as_array().unwrap().iter();
        members
            .find(|it| it["id"] == status["reported_by"])
            .unwrap()
            .clone()
    }

    pub(super) fn data_dir(&self, at: usize) -> &Path {
        &self.cluster.members[at].data_dir
    }

    /// Copies the data directory of a running member while its process is stopped.
    pub(super) async fn take_snapshot(&self, at: usize) {
        self.pause(at).await;
        let dir = self.data_dir(at);
        let mut copy = Command::new("cp");
        let copied = copy
            .arg("-a")
            .arg(dir)
            .arg(dir.with_extension("snapshot"))
            .run_async()
            .await;
        self.cluster.nodes[at].signal(Signal::CONT);
        copied.assert_success();
    }

    /// Sends SIGSTOP, and waits until all threads have stopped.
    pub(super) async fn pause(&self, at: usize) {
        let node = &self.cluster.nodes[at];
        node.signal(Signal::STOP);
        eventually("a stopped process", || async {
            let threads = fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
            let mut states =
                threads.filter_map(|it| fs::read_to_string(it.ok()?.path().join("stat")).ok());
            states
                .find(|state| !state.contains(") T "))
                .map_or(Ok(()), Err)
        })
        .await;
    }

    pub(super) fn restore_snapshot(&self, at: usize) {
        self.cluster.wipe(at);
        let dir = self.data_dir(at);
        fs::rename(dir.with_extension("snapshot"), dir).unwrap();
    }

    /// Stops a member if it runs, and renames its data directory. Returns the new path.
    pub(super) async fn move_aside(&mut self, at: usize) -> PathBuf {
        if self.cluster.nodes[at].is_alive() {
            self.cluster.nodes[at].terminate(DEADLINE).await;
        }
        let aside = self.data_dir(at).with_extension("old");
        fs::rename(self.data_dir(at), &aside).unwrap();
        aside
    }

    /// Runs `member add` at another member, and starts a node with the printed settings in place of
    /// its flags.
    pub(super) async fn add_and_start(&mut self, at: usize, through: usize, add: &str) {
        let printed = self.run(through, add).await;
        let settings = printed
            .lines()
            .filter_map(|line| line.strip_prefix("ETCD_")?.split_once('='));
        for (name, value) in settings {
            let flag = format!("--{}", name.to_lowercase().replace('_', "-"));
            let arguments = &mut self.cluster.nodes[at].program().arguments;
            let place = arguments
                .iter()
                .position(|argument| *argument == flag)
                .unwrap();
            arguments[place + 1] = value.trim_matches('"').to_owned();
        }
        self.cluster.nodes[at].start_again();
    }

    /// The manual's command that adds a member again.
    pub(super) fn member_add(&self, at: usize) -> String {
        let member = &self.cluster.members[at];
        let add = in_manual("quorate member add").replace("NAME", &member.name);
        add.replace("URL", &member.peer_url)
    }

    /// Runs a `salvage` command on a directory, and serves the backup on a spare node as in the
    /// manual. Returns it with its address.
    pub(super) async fn spare_node(&self, salvage: &str, old: &Path) -> (Process, String) {
        self.run(0, &salvage.replace("OLD_DIR", old.to_str().unwrap()))
            .await;
        self.run(0, &in_manual("quorate snapshot restore")).await;
        let port = free_ports(2);
        let dir = self.cluster.dir();
        let argument = |word: &str| match word {
            "spare" => dir.join(word).display().to_string(),
            _ if word.ends_with(":12379") => format!("http://127.0.0.1:{port}"),
            _ if word.ends_with(":12380") => format!("http://127.0.0.1:{}", port + 1),
            _ => word.to_owned(),
        };
        let line = in_manual("quorate node");
        let mut spare = Process::start("spare", dir, line.split(' ').skip(1).map(argument));
        spare
            .until_ok(&format!("http://127.0.0.1:{port}/readyz"))
            .await;
        (spare, format!("127.0.0.1:{port}"))
    }

    /// The pairs in the data directory of a stopped member.
    pub(super) async fn pairs_in(&self, dir: &Path) -> String {
        let (_spare, address) = self.spare_node(&in_manual("quorate salvage"), dir).await;
        self.pairs_at(&address).await
    }

    /// Checks that a member refuses linearizable reads, serializable reads and watches.
    pub(super) async fn refuses_reads(&self, at: usize) {
        let refuses = async |path: &str, body: &'static str| {
            let response = self.post(at, path, body).await;
            let status = response.status();
            assert_eq!(status, 503, "{path} {body}: {response:?}");
        };
        tokio::join!(
            refuses("kv/range", r#"{"key": "YQ=="}"#),
            refuses("kv/range", r#"{"key": "YQ==", "serializable": true}"#),
            refuses(
                "watch",
                r#"{"create_request": {"key": "YQ==", "start_revision": 1}}"#
            ),
        );
    }

    /// Calls the JSON gateway, which retries nothing.
    pub(super) async fn post(
        &self,
        at: usize,
        path: &str,
        body: &'static str,
    ) -> reqwest::Response {
        let http = reqwest::Client::builder()
            .no_proxy()
            .timeout(DEADLINE)
            .build()
            .unwrap();
        let request = http.post(format!("{}/v3/{path}", self.url(at)));
        request.body(body).send().await.unwrap()
    }
}
