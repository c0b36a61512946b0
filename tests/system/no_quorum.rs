//! What clients are told by a cluster that has lost its quorum.

use std::time::Duration;

use futures::future::join_all;
use kv_client::{Client, Config, Error, Rewrite};
use quorate_harness::{DEADLINE, Execute, System, eventually, put, quorate};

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

fn client(endpoint: &str, request_timeout: Duration) -> Client {
    let config = Config {
        request_timeout,
        ..Config::new([endpoint])
    };
    Client::new(config).unwrap()
}

async fn exits_with_5(words: &str, endpoint: &str) {
    let mut command = quorate();
    // All commands start at once, so connecting can take longer than the default allows.
    command.args(["--dial-timeout=60s", "--endpoints", endpoint]);
    command.args(words.split(' '));
    let output = command.run_async().await;
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(
        output.status.code(),
        Some(5),
        "{words} at {endpoint}: {said}"
    );
    assert!(said.contains("nothing was executed"), "{words}: {said}");
    assert!(
        said.contains("leader") || said.contains("no storage node"),
        "{words}: {said}"
    );
}

/// Kills all nodes but the leader, or all but the one this many places after it.
async fn refuses_until_the_quorum_is_back(after_leader: usize) {
    let mut system = System::start(3).await;
    // On a busy machine, a new cluster can be without a leader for longer than the default timeout.
    put(&client(&system.kv_address(), DEADLINE), "kept", "")
        .await
        .unwrap();
    let survivor = (system.cluster.leader().await + after_leader) % 3;
    let others = [(survivor + 1) % 3, (survivor + 2) % 3];
    for other in others {
        system.cluster.nodes[other].kill();
    }
    let url = &system.cluster.urls()[survivor];

    // This client's timeout is shorter than the time for which a node waits for an election.
    let impatient = client(url, Duration::from_secs(2));
    eventually("the node refuses at once", || async {
        match put(&impatient, "unknown", "").await {
            Err(Error::NoQuorum { .. }) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    for endpoint in [url, &system.kv_address()] {
        let library = async {
            // The node holds this one for half of the timeout, so a second attempt would get no
            // response.
            let client = client(endpoint, Config::REQUEST_TIMEOUT);
            let undone = client.rewrite(&Rewrite::undo(2, false), None).await;
            assert!(matches!(undone, Err(Error::NoQuorum { .. })), "{undone:?}");
        };
        tokio::join!(
            library,
            join_all(COMMANDS.map(|words| exits_with_5(words, endpoint)))
        );
    }

    let patient = client(url, DEADLINE);
    let (waited, ()) = tokio::join!(put(&patient, "waited", ""), async {
        system.cluster.nodes[others[0]].start_again()
    });
    waited.unwrap();
    assert_eq!(system.cluster.keys_on(survivor, "kept").await, ["kept"]);
    assert_eq!(system.cluster.keys_on(survivor, "refused").await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_left_alone_says_that_nothing_was_executed() {
    refuses_until_the_quorum_is_back(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_is_left_alone_says_that_nothing_was_executed() {
    refuses_until_the_quorum_is_back(1).await;
}
