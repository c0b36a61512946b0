//! What clients are told by a cluster that has lost its quorum.

use std::time::Duration;

use futures::future::join_all;
use kv_client::{Client, Config, Error, Rewrite};
use quorate_harness::{DEADLINE, Execute, System, eventually, put, quorate};

const NO_QUORUM_EXIT_CODE: i32 = 5;

/// One command for each way in which a request reaches the log, and two reads.
const COMMANDS: [&str; 14] = [
    "put refused 1",
    "put refused 1 --ttl 1m",
    "put refused 1 --user ada:secret",
    "del kept",
    "compact 1",
    "lease revoke 7",
    "lock refused -- true",
    "role add refused",
    "auth disable",
    "member remove 7",
    "move-leader 7",
    "undo 2 --yes",
    "get kept",
    "history kept",
];

fn connect(endpoint: &str, request_timeout: Duration) -> Client {
    let config = Config {
        request_timeout,
        ..Config::new([endpoint])
    };
    Client::new(config).unwrap()
}

async fn assert_fails_without_executing(line: &str, endpoint: &str) {
    let mut command = quorate();
    // All commands start at once, so connecting can take longer than the default allows.
    command.args(["--dial-timeout=60s", "--endpoints", endpoint]);
    command.args(line.split(' '));
    let output = command.run_async().await;

    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(
        output.status.code(),
        Some(NO_QUORUM_EXIT_CODE),
        "{line} at {endpoint}: {stderr}"
    );
    assert!(stderr.contains("nothing was executed"), "{line}: {stderr}");
    assert!(
        stderr.contains("leader") || stderr.contains("no storage node"),
        "{line}: {stderr}"
    );
}

/// The node responds, so the error must not send the operator to look for a stopped process.
async fn assert_unhealthy_for_lack_of_a_leader(endpoint: &str) {
    let mut command = quorate();
    command.args(["--dial-timeout=60s", "--endpoints", endpoint]);
    let output = command.args(["endpoint", "health"]).run_async().await;

    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(NO_QUORUM_EXIT_CODE), "{stderr}");
    assert!(
        stderr.contains("1 of 1 endpoints failed the health check") && stderr.contains("leader"),
        "{stderr}"
    );
}

/// The role of the only node that keeps running.
#[derive(Clone, Copy)]
enum Survivor {
    Leader,
    Follower,
}

/// Kills two of three nodes, and checks that requests fail without effect until one is restarted.
async fn assert_rejects_until_quorum_returns(survivor_role: Survivor) {
    // Three nodes behind a balancer, which listens at `kv_address`.
    let mut system = System::start(3).await;
    // On a busy machine, a new cluster can be without a leader for longer than the default timeout.
    put(&connect(&system.kv_address(), DEADLINE), "kept", "")
        .await
        .unwrap();

    let leader = system.cluster.leader().await;
    let survivor = match survivor_role {
        Survivor::Leader => leader,
        Survivor::Follower => (leader + 1) % 3,
    };
    let others = [(survivor + 1) % 3, (survivor + 2) % 3];
    for other in others {
        system.cluster.nodes[other].kill();
    }
    let url = &system.cluster.urls()[survivor];

    // This client's timeout is shorter than the time for which a node waits for an election.
    let short_timeout_client = connect(url, Duration::from_secs(2));
    eventually("the node refuses at once", || async {
        match put(&short_timeout_client, "unknown", "").await {
            Err(Error::NoQuorum { .. }) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;

    for endpoint in [url, &system.kv_address()] {
        let library_check = async {
            // The node waits for a leader for half of the timeout before it rejects this request.
            // A client that retried would therefore time out instead of reporting `NoQuorum`.
            let client = connect(endpoint, Config::REQUEST_TIMEOUT);
            // `rewrite` undoes a revision, as the command `undo 2` does.
            let revision = 2;
            let force = false;
            let preview_revision = None;
            let result = client
                .rewrite(&Rewrite::undo(revision, force), preview_revision)
                .await;
            assert!(matches!(result, Err(Error::NoQuorum { .. })), "{result:?}");
        };
        tokio::join!(
            library_check,
            join_all(COMMANDS.map(|line| assert_fails_without_executing(line, endpoint)))
        );
    }

    assert_unhealthy_for_lack_of_a_leader(url).await;

    // A put with a long timeout waits, and succeeds once the quorum is restored.
    let long_timeout_client = connect(url, DEADLINE);
    let (put_result, ()) = tokio::join!(put(&long_timeout_client, "waited", ""), async {
        system.cluster.nodes[others[0]].start_or_restart()
    });
    put_result.unwrap();
    assert_eq!(system.cluster.keys_on(survivor, "kept").await, ["kept"]);
    assert_eq!(system.cluster.keys_on(survivor, "refused").await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_without_quorum_reports_that_nothing_was_executed() {
    assert_rejects_until_quorum_returns(Survivor::Leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_without_quorum_reports_that_nothing_was_executed() {
    assert_rejects_until_quorum_returns(Survivor::Follower).await;
}
