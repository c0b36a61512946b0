//! Opens data directories, standbys and backups of earlier builds. Clients must get the same responses as from those
//! builds. tests/fixtures/README.md describes the data.

#[path = "../fixtures/mod.rs"]
mod fixtures;

use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use quorate_oracle as oracle;
use serde_json::Value;

use crate::harness::{Process, eventually, free_ports};
use fixtures::{difference, recorded, unpacked};

const NODES: usize = 3;
/// Timeout for nodes to become ready or to stop, in a build without optimization.
const SERVES_WITHIN: Duration = Duration::from_secs(60);
/// The beginning of the peer addresses in the archives of clusters.
const CLUSTER_NETWORK: &str = "127.77.0";
/// The same for standbys.
const STANDBY_NETWORK: &str = "127.77.1";
const ROOT: &str = "root:root-secret";
/// The questions about data, as opposed to members.
const DATA: [&str; 4] = ["get", "lease", "user", "role"];
/// Part of the error with which a standby rejects a request.
const IS_STANDBY: &str = "is a standby";

/// Waits until the peer addresses in a network are free. Returns their URLs, and the turn to use them.
async fn peers(network: &str) -> ([String; NODES], TcpListener) {
    let address = |n: u8| format!("{network}.{n}:14380");
    let turn = fixtures::turn(&address(9), [1, 2, 3].map(address)).await;
    ([1, 2, 3].map(|n| format!("http://{}", address(n))), turn)
}

/// Runs a client command. Checking a password can take long on a busy machine.
fn run(endpoints: &str, user: Option<&str>, words: &[&str]) -> Result<String, String> {
    let output = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args(words)
        .args(["--endpoints", endpoints])
        .args(["--dial-timeout=30s", "--command-timeout=30s"])
        .args(user.map(|user| format!("--user={user}")))
        .output()
        .unwrap();
    match output.status.success() {
        true => Ok(String::from_utf8(output.stdout).unwrap()),
        false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}

/// Three nodes with existing data. `n1` is the first.
struct Nodes {
    processes: Vec<Process>,
    endpoints: Vec<String>,
    /// Who asks, once authentication is enabled.
    user: Option<&'static str>,
    is_standby: bool,
}

impl Nodes {
    /// Prepares the nodes without starting them.
    fn prepared(dir: &Path, peer_urls: [String; NODES]) -> Nodes {
        let port = free_ports(3);
        let endpoints: Vec<String> = (port..port + 3).map(|port| format!("127.0.0.1:{port}")).collect();
        let members: Vec<String> = (1..)
            .zip(&peer_urls)
            .map(|(n, url)| format!("n{n}={url}"))
            .collect();
        let node = |(index, peer_url): (usize, &String)| {
            let name = format!("n{}", index + 1);
            let client_url = format!("http://{}", endpoints[index]);
            let flags = [
                ("name", name.clone()),
                ("data-dir", dir.join(&name).display().to_string()),
                (
                    "zone",
                    if index == 0 {
                        "rack-1".to_owned()
                    } else {
                        String::new()
                    },
                ),
                ("listen-client-urls", client_url.clone()),
                ("advertise-client-urls", client_url),
                ("listen-peer-urls", peer_url.clone()),
                ("initial-advertise-peer-urls", peer_url.clone()),
                ("initial-cluster", members.join(",")),
                ("initial-cluster-token", "fixture".to_owned()),
            ];
            let flags = flags.iter().map(|(flag, value)| format!("--{flag}={value}"));
            let args = std::iter::once("node".to_owned()).chain(flags);
            Process::prepared(&name, dir, args.collect())
        };
        Nodes {
            processes: peer_urls.iter().enumerate().map(node).collect(),
            endpoints,
            user: None,
            is_standby: false,
        }
    }

    /// Starts some of the nodes, and waits until they are ready.
    async fn start(&mut self, which: std::ops::Range<usize>) {
        for index in which.clone() {
            self.processes[index].start_again();
        }
        for index in which {
            eventually("a ready node", SERVES_WITHIN, || {
                self.processes[index].check();
                let answer = match self.ask(index, &["get", "greeting"]) {
                    // It says so once it has applied its whole log.
                    Err(error) if self.is_standby && error.contains(IS_STANDBY) => Ok(()),
                    answer => answer.map(drop),
                };
                async { answer }
            })
            .await;
        }
    }

    /// Runs a client command against one node.
    fn ask(&self, index: usize, words: &[&str]) -> Result<String, String> {
        run(&self.endpoints[index], self.user, words)
    }

    /// Repeats the recorded commands that begin with one of the words in `about`, and compares the responses with those
    /// of the old build.
    fn answers_as_before(&self, index: usize, answers: &[Value], about: &[&str]) {
        let mut asked = 0;
        for line in answers {
            let words = line["ask"].as_array().unwrap().iter();
            let mut words: Vec<&str> = words.map(|word| word.as_str().unwrap()).collect();
            if !about.contains(&words[0]) {
                continue;
            }
            words.extend(["-w", "json"]);
            let answer = self.ask(index, &words).unwrap();
            let difference = difference(&line["answer"], &serde_json::from_str(&answer).unwrap());
            assert_eq!(
                difference,
                None,
                "n{} responds differently to {words:?}",
                index + 1
            );
            asked += 1;
        }
        assert!(
            asked >= about.len(),
            "only {asked} recorded commands for {about:?}"
        );
    }

    fn enable_authentication(&mut self) {
        self.ask(0, &["auth", "enable"]).unwrap();
        self.user = Some(ROOT);
    }

    /// Checks that passwords are required, and that the permissions of the old build apply.
    fn knows_its_users(&self, answers: &[Value]) {
        let has_role = |line: &&Value| line["ask"][0] == "user" && line["answer"]["roles"][0] == "app";
        let name = answers.iter().find(has_role).unwrap()["ask"][2].as_str().unwrap();
        let (right, wrong) = (format!("{name}:{name}-secret"), format!("{name}:wrong"));
        let ask = |words: &[&str], user: &str| run(&self.endpoints[1], Some(user), words);
        ask(&["put", "app/owner", "the same"], &right).unwrap();
        assert_eq!(
            ask(&["get", "app/owner"], &right).unwrap(),
            "app/owner\nthe same\n"
        );
        let refused = ask(&["put", "greeting", "x"], &right).unwrap_err();
        assert!(refused.contains("permission denied"), "{refused}");
        let refused = ask(&["get", "greeting"], &wrong).unwrap_err();
        assert!(refused.contains("authentication failed"), "{refused}");
    }

    /// Checks that a node starts again on files to which both builds have written.
    async fn keeps_old_and_new_data(&mut self) {
        let large = "new ".repeat(5000);
        self.ask(2, &["put", "large/2", &large]).unwrap();
        let all = ["get", "", "--from-key", "-w", "json"];
        let keys = |nodes: &Nodes| {
            let mut answer: Value = serde_json::from_str(&nodes.ask(2, &all).unwrap()).unwrap();
            answer["kvs"].take()
        };
        let before = keys(self);
        assert!(self.processes[2].terminate(SERVES_WITHIN).await.success());
        self.start(2..3).await;
        assert_eq!(difference(&before, &keys(self)), None);
        let read = self.ask(2, &["get", "large/2"]).unwrap();
        assert!(read == format!("large/2\n{large}\n"), "{read:.200}");
    }
}

/// Starts the etcd that a standby has copied, and returns it with its address.
async fn source_of_standby(dir: &Path) -> (Process, String) {
    let port = free_ports(2);
    let endpoint = format!("127.0.0.1:{port}");
    let flags = vec![
        "--name=old".to_owned(),
        format!("--data-dir={}", dir.join("etcd").display()),
        format!("--listen-client-urls=http://{endpoint}"),
        format!("--advertise-client-urls=http://{endpoint}"),
        format!("--listen-peer-urls=http://127.0.0.1:{}", port + 1),
    ];
    let mut etcd = Process::start_program(&oracle::dir().join("etcd"), "etcd", dir, flags);
    eventually("a ready etcd", SERVES_WITHIN, || {
        etcd.check();
        let answer = run(&endpoint, Some(ROOT), &["get", "greeting"]);
        async { answer.map(drop) }
    })
    .await;
    (etcd, endpoint)
}

/// The archive `log` contains the complete log but no store, which has to be rebuilt. In `store`, the log begins long
/// after the data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directories_of_earlier_builds_are_taken_over() {
    let (peer_urls, _turn) = peers(CLUSTER_NETWORK).await;
    for dir in unpacked("log").chain(unpacked("store")) {
        let answers = recorded(&dir.path().join("answers.jsonl"));
        let mut nodes = Nodes::prepared(dir.path(), peer_urls.clone());
        // While n1 is down, its name, address and zone are known only from the data.
        nodes.start(1..3).await;
        nodes.answers_as_before(1, &answers, &["member", "cluster"]);
        nodes.start(0..1).await;
        for index in 0..NODES {
            nodes.answers_as_before(index, &answers, &DATA);
            nodes.answers_as_before(index, &answers, &["member", "cluster"]);
        }
        nodes.keeps_old_and_new_data().await;
        nodes.enable_authentication();
        nodes.knows_its_users(&answers);
    }
}

/// A move from etcd that an earlier build has begun is completed by this one. The archives differ like `log` and `store`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standbys_of_earlier_builds_are_taken_into_service() {
    let has_etcd = oracle::is_here();
    let (peer_urls, _turn) = peers(STANDBY_NETWORK).await;
    for dir in unpacked("standby-log").chain(unpacked("standby-store")) {
        let mut nodes = Nodes::prepared(dir.path(), peer_urls.clone());
        (nodes.user, nodes.is_standby) = (Some(ROOT), true);
        nodes.start(0..NODES).await;
        let answers = recorded(&dir.path().join("answers.jsonl"));
        for index in 0..NODES {
            for words in [&["get", "greeting"][..], &["put", "greeting", "too early"]] {
                let refused = nodes.ask(index, words).unwrap_err();
                assert!(refused.contains(IS_STANDBY), "{refused}");
            }
            nodes.answers_as_before(index, &answers, &["get"]);
        }
        if !has_etcd {
            continue;
        }

        let (_etcd, source) = source_of_standby(dir.path()).await;
        let cutover = ["migrate", "--from", &source, "--cutover"];
        run(&nodes.endpoints.join(","), Some(ROOT), &cutover).unwrap();
        nodes.is_standby = false;
        // They contain a write that the standby had missed.
        let answers = recorded(&dir.path().join("etcd.jsonl"));
        for index in 0..NODES {
            nodes.answers_as_before(index, &answers, &DATA);
        }
        nodes.knows_its_users(&answers);
        nodes.keeps_old_and_new_data().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_of_earlier_builds_are_restored() {
    for dir in unpacked("backup") {
        let port = free_ports(3);
        let peer_urls = [0, 1, 2].map(|n| format!("http://127.0.0.1:{}", port + n));
        let mut nodes = Nodes::prepared(dir.path(), peer_urls);
        for name in ["n1", "n2", "n3"] {
            let mut restore = Command::new(env!("CARGO_BIN_EXE_quorate"));
            restore.args(["snapshot", "restore", "backup.db", "--data-dir", name]);
            assert!(restore.current_dir(dir.path()).status().unwrap().success());
        }
        nodes.start(0..NODES).await;
        let answers = recorded(&dir.path().join("answers.jsonl"));
        for index in 0..NODES {
            nodes.answers_as_before(index, &answers, &DATA);
        }
        nodes.enable_authentication();
        nodes.knows_its_users(&answers);
    }
}
