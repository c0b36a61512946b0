//! Asks nodes what an earlier build was asked, and compares the answers.

use std::net::TcpListener;

use quorate_harness::fixtures::{self, difference};
use quorate_harness::{Cluster, DEADLINE, Execute, Launcher, eventually, quorate};
use serde_json::Value;

pub(super) const ROOT: &str = "root:root-secret";
/// The questions about data, as opposed to members.
pub(super) const DATA: [&str; 4] = ["get", "lease", "user", "role"];
/// The commands of [`DATA`], and the history with its times and authors.
pub(super) const DATA_AND_HISTORY: [&str; 5] = ["get", "lease", "user", "role", "history"];
/// Part of the error with which a standby rejects a request.
const IS_STANDBY: &str = "is a standby";

/// Waits until the peer addresses in a network are free. Returns their URLs, and the turn to use
/// them.
pub(super) async fn peers(network: &str) -> ([String; 3], TcpListener) {
    let address = |n: u8| format!("{network}.{n}:14380");
    let turn = fixtures::lock_addresses(&address(9), [1, 2, 3].map(address)).await;
    ([1, 2, 3].map(|n| format!("http://{}", address(n))), turn)
}

/// Runs a client command. Checking a password can take long on a busy machine.
pub(super) fn run(endpoints: &str, user: Option<&str>, words: &[&str]) -> Result<String, String> {
    quorate()
        .args(words)
        .args(["--endpoints", endpoints])
        .args(["--dial-timeout=30s", "--command-timeout=30s"])
        .args(user.map(|user| format!("--user={user}")))
        .run()
        .into_result()
}

/// A cluster with existing data.
pub(super) struct Nodes {
    pub(super) cluster: Cluster,
    /// Who asks, once authentication is enabled.
    pub(super) user: Option<&'static str>,
    pub(super) is_standby: bool,
}

impl Nodes {
    /// Prepares the nodes without starting them.
    pub(super) fn prepared(launcher: Launcher) -> Nodes {
        Nodes {
            cluster: launcher
                .flags(["--initial-cluster-token=fixture"])
                .prepare(),
            user: None,
            is_standby: false,
        }
    }

    /// Starts some of the nodes, and waits until they are ready.
    pub(super) async fn start(&mut self, which: std::ops::Range<usize>) {
        for index in which.clone() {
            self.cluster.nodes[index].start_again();
        }
        for index in which {
            eventually("a ready node", || {
                self.cluster.nodes[index].check();
                let answer = match self.ask(index, &["get", "greeting"]) {
                    // A standby returns this error once it has applied its whole log.
                    Err(error) if self.is_standby && error.contains(IS_STANDBY) => Ok(()),
                    answer => answer.map(drop),
                };
                async { answer }
            })
            .await;
            // A node would recover from these errors, and give the right answers anyway.
            let log = self.cluster.nodes[index].log();
            for complaint in ["the store is damaged", "cannot use the saved index"] {
                assert!(!log.contains(complaint), "{log}");
            }
        }
    }

    /// Runs a client command against one node.
    pub(super) fn ask(&self, index: usize, words: &[&str]) -> Result<String, String> {
        run(&self.cluster.members[index].client_url, self.user, words)
    }

    /// Runs a client command that must succeed against one node, and parses its JSON output.
    pub(super) fn json(&self, index: usize, words: &[&str]) -> Value {
        let answer = self.ask(index, &[words, &["-w", "json"]].concat()).unwrap();
        serde_json::from_str(&answer).unwrap()
    }

    /// Checks that a node refuses writes and linearizable reads.
    pub(super) fn refuses_clients(&self, index: usize) {
        for words in [&["get", "greeting"][..], &["put", "greeting", "too early"]] {
            let refused = self.ask(index, words).unwrap_err();
            assert!(refused.contains(IS_STANDBY), "{refused}");
        }
    }

    /// Repeats the recorded commands that begin with one of the words in `about`, and compares the
    /// responses with those of the old build.
    pub(super) fn answers_as_before(&self, index: usize, answers: &[Value], about: &[&str]) {
        let mut asked = 0;
        for line in answers {
            let words = line["ask"].as_array().unwrap().iter();
            let words: Vec<&str> = words.map(|word| word.as_str().unwrap()).collect();
            if !about.contains(&words[0]) {
                continue;
            }
            let difference = difference(&line["answer"], &self.json(index, &words));
            assert_eq!(
                difference, None,
                "{} responds differently to {words:?}",
                self.cluster.members[index].name
            );
            asked += 1;
        }
        assert!(
            asked >= about.len(),
            "only {asked} recorded commands for {about:?}"
        );
    }

    pub(super) fn enable_authentication(&mut self) {
        self.ask(0, &["auth", "enable"]).unwrap();
        self.user = Some(ROOT);
    }

    /// Checks that passwords are required, and that the permissions of the old build apply.
    pub(super) fn knows_its_users(&self, answers: &[Value]) {
        let has_role =
            |line: &&Value| line["ask"][0] == "user" && line["answer"]["roles"][0] == "app";
        let name = answers.iter().find(has_role).unwrap()["ask"][2]
            .as_str()
            .unwrap();
        let right = format!("{name}:{name}-secret");
        let wrong = format!("{name}:wrong");
        let ask = |words: &[&str], user: &str| {
            run(&self.cluster.members[1].client_url, Some(user), words)
        };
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
    pub(super) async fn keeps_old_and_new_data(&mut self) {
        let large = "new ".repeat(5000);
        self.ask(2, &["put", "large/2", &large]).unwrap();
        let keys = |nodes: &Nodes| nodes.json(2, &["get", "", "--from-key"])["kvs"].take();
        let before = keys(self);
        assert!(self.cluster.nodes[2].terminate(DEADLINE).await.success());
        self.start(2..3).await;
        assert_eq!(difference(&before, &keys(self)), None);
        let read = self.ask(2, &["get", "large/2"]).unwrap();
        assert!(read == format!("large/2\n{large}\n"), "{read:.200}");
    }
}
