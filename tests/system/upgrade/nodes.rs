//! Replays the commands that were recorded with an earlier build, and compares the responses.
//!
//! Each recorded line has the arguments of a command in `ask`, and its JSON output in `answer`.

use std::net::TcpListener;

use quorate_harness::fixtures::{self, first_difference};
use quorate_harness::{Cluster, DEADLINE, Execute, Launcher, eventually, quorate};
use serde_json::Value;

// The indexes of the nodes n1, n2 and n3.
pub(super) const N1: usize = 0;
pub(super) const N2: usize = 1;
pub(super) const N3: usize = 2;

pub(super) const ROOT_LOGIN: &str = "root:root-secret";
/// The commands that read keys, leases and accounts, as opposed to the membership.
pub(super) const DATA_COMMANDS: [&str; 4] = ["get", "lease", "user", "role"];
/// The commands of [`DATA_COMMANDS`], and the history with its times and authors.
pub(super) const DATA_AND_HISTORY_COMMANDS: [&str; 5] = ["get", "lease", "user", "role", "history"];
/// Part of the error with which a standby rejects a request.
const STANDBY_ERROR: &str = "is a standby";

/// Waits until the three fixed peer addresses of a fixture are free. `network` is their first three
/// octets. Returns their URLs, and a listener that reserves them until it is dropped.
pub(super) async fn reserve_peer_urls(network: &str) -> ([String; 3], TcpListener) {
    let address = |n: u8| format!("{network}.{n}:14380");
    // No node uses this address. Binding it acts as a lock on the three peer addresses.
    let lock_address = address(9);
    let address_lock = fixtures::lock_addresses(&lock_address, [1, 2, 3].map(address)).await;
    (
        [1, 2, 3].map(|n| format!("http://{}", address(n))),
        address_lock,
    )
}

/// Runs a client command. The timeouts are long, because checking a password can take long on a
/// busy machine.
pub(super) fn run_client(
    endpoints: &str,
    login: Option<&str>,
    args: &[&str],
) -> Result<String, String> {
    quorate()
        .args(args)
        .args(["--endpoints", endpoints])
        .args(["--dial-timeout=30s", "--command-timeout=30s"])
        .args(login.map(|login| format!("--user={login}")))
        .run()
        .into_result()
}

/// A cluster of this build that runs on the data of an earlier build.
pub(super) struct UpgradedCluster {
    pub(super) cluster: Cluster,
    /// The login for commands, once authentication is enabled.
    pub(super) login: Option<&'static str>,
    /// Whether the cluster rejects clients as a standby. `start` then treats that error as a sign
    /// that a node is ready.
    pub(super) is_standby: bool,
}

impl UpgradedCluster {
    /// Prepares the nodes without starting them.
    pub(super) fn prepare(launcher: Launcher) -> UpgradedCluster {
        UpgradedCluster {
            cluster: launcher
                .flags(["--initial-cluster-token=fixture"])
                .prepare(),
            login: None,
            is_standby: false,
        }
    }

    /// Starts some of the nodes, and waits until they are ready.
    pub(super) async fn start(&mut self, indexes: std::ops::Range<usize>) {
        for index in indexes.clone() {
            self.cluster.nodes[index].start_or_restart();
        }

        for index in indexes {
            eventually("a ready node", || {
                // Panics if the process has exited.
                self.cluster.nodes[index].assert_no_unexpected_exit();
                let response = match self.run_on(index, &["get", "greeting"]) {
                    // A standby returns this error once it has applied its whole log.
                    Err(error) if self.is_standby && error.contains(STANDBY_ERROR) => Ok(()),
                    response => response.map(drop),
                };
                async { response }
            })
            .await;

            // A node would recover from these errors, and give the right answers anyway.
            let log = self.cluster.nodes[index].log();
            for message in ["the store is damaged", "cannot use the saved index"] {
                assert!(!log.contains(message), "{log}");
            }
        }
    }

    /// Runs a client command against one node.
    pub(super) fn run_on(&self, index: usize, args: &[&str]) -> Result<String, String> {
        run_client(&self.cluster.members[index].client_url, self.login, args)
    }

    /// Runs a client command that must succeed against one node, and parses its JSON output.
    pub(super) fn run_json(&self, index: usize, args: &[&str]) -> Value {
        let response = self
            .run_on(index, &[args, &["-w", "json"]].concat())
            .unwrap();
        serde_json::from_str(&response).unwrap()
    }

    /// Checks that a node refuses writes and linearizable reads.
    pub(super) fn assert_rejects_clients(&self, index: usize) {
        for args in [&["get", "greeting"][..], &["put", "greeting", "too early"]] {
            let error = self.run_on(index, args).unwrap_err();
            assert!(error.contains(STANDBY_ERROR), "{error}");
        }
    }

    /// Repeats the recorded commands that begin with one of the words in `commands`, and compares
    /// the responses with those of the old build.
    pub(super) fn assert_recorded_responses(
        &self,
        index: usize,
        responses: &[Value],
        commands: &[&str],
    ) {
        let mut replayed = 0;
        for line in responses {
            let args = line["ask"].as_array().unwrap().iter();
            let args: Vec<&str> = args.map(|word| word.as_str().unwrap()).collect();
            if !commands.contains(&args[0]) {
                continue;
            }

            let mismatch = first_difference(&line["answer"], &self.run_json(index, &args));
            assert_eq!(
                mismatch, None,
                "{} responds differently to {args:?}",
                self.cluster.members[index].name
            );
            replayed += 1;
        }

        assert!(
            replayed >= commands.len(),
            "only {replayed} recorded commands for {commands:?}"
        );
    }

    pub(super) fn enable_authentication(&mut self) {
        self.run_on(N1, &["auth", "enable"]).unwrap();
        self.login = Some(ROOT_LOGIN);
    }

    /// Checks that passwords are required, and that the permissions of the old build apply.
    pub(super) fn assert_auth_enforced(&self, responses: &[Value]) {
        // Take NAME from the recorded `user get NAME` of the user with the role `app`, which may
        // write under `app/`.
        let user_record = responses
            .iter()
            .find(|line| line["ask"][0] == "user" && line["answer"]["roles"][0] == "app");
        let name = user_record.unwrap()["ask"][2].as_str().unwrap();
        let valid_login = format!("{name}:{name}-secret");
        let invalid_login = format!("{name}:wrong");
        let run_as = |args: &[&str], login: &str| {
            run_client(&self.cluster.members[N2].client_url, Some(login), args)
        };

        run_as(&["put", "app/owner", "the same"], &valid_login).unwrap();
        assert_eq!(
            run_as(&["get", "app/owner"], &valid_login).unwrap(),
            "app/owner\nthe same\n"
        );

        let error = run_as(&["put", "greeting", "x"], &valid_login).unwrap_err();
        assert!(error.contains("permission denied"), "{error}");
        let error = run_as(&["get", "greeting"], &invalid_login).unwrap_err();
        assert!(error.contains("authentication failed"), "{error}");
    }

    /// Checks that a node starts again on files to which both builds have written.
    pub(super) async fn assert_data_survives_restart(&mut self) {
        let large_value = "new ".repeat(5000);
        self.run_on(N3, &["put", "large/2", &large_value]).unwrap();
        let read_all_keys =
            |nodes: &UpgradedCluster| nodes.run_json(N3, &["get", "", "--from-key"])["kvs"].take();
        let before = read_all_keys(self);

        assert!(self.cluster.nodes[N3].terminate(DEADLINE).await.success());
        self.start(N3..N3 + 1).await;

        assert_eq!(first_difference(&before, &read_all_keys(self)), None);
        let output = self.run_on(N3, &["get", "large/2"]).unwrap();
        assert!(
            output == format!("large/2\n{large_value}\n"),
            "{output:.200}"
        );
    }
}
