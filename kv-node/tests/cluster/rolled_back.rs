//! A member that returns with an older copy of its data directory.
//!
//! The simulation has the tests about the order of events:
//! `tests/sim/src/scenarios/rolled_back.rs`.

use kv_node::RunError;

use super::{membership::existing_cluster_bootstrap, *};

fn copy_dir(from: &Path, to: &Path) {
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .args([from, to])
        .status();
    assert!(copied.unwrap().success());
}

/// Stops the second and the third of three nodes, and removes them from `nodes`. The directory of
/// the third one, which has these `settings`, is left as it was before its latest writes. Returns
/// the ID of the third one.
async fn roll_back_third_node(nodes: &mut Vec<TestNode>, settings: &Settings) -> u64 {
    let dir = &settings.data_dir;
    let copy = settings.data_dir.with_extension("copy");
    nodes[2].put("before", "the copy").await;
    nodes.pop().unwrap().stop().await;
    copy_dir(dir, &copy);

    // With the second node down, a write needs the acknowledgement of the third.
    let third = start(settings.clone()).await;
    nodes.pop().unwrap().stop().await;
    wait_until("the first node leads", || {
        nodes[0].is_leader() || third.is_leader()
    })
    .await;
    // The first node must lead, so that it records which entries the third has acknowledged. It
    // later detects the rollback because the third no longer has those entries.
    let first_id = nodes[0].node.identity().member_id;
    while !nodes[0].is_leader() {
        third
            .node
            .transfer_leader(first_id, Instant::now() + Duration::from_secs(1))
            .await;
    }
    nodes[0].put("after", "the copy").await;

    let id = third.node.identity().member_id;
    third.stop().await;
    std::fs::remove_dir_all(dir).unwrap();
    std::fs::rename(copy, dir).unwrap();
    id
}

/// Runs a node that must exit because the data of the member with this ID is an older copy.
async fn assert_exits_as_rolled_back(settings: Settings, id: u64) {
    let run = Box::pin(kv_node::run_node(
        settings,
        Env::real(),
        std::future::pending(),
    ));
    let result = tokio::time::timeout(TEST_TIMEOUT, run)
        .await
        .expect("the node stops");
    assert!(
        matches!(result, Err(RunError::RolledBack(reported_id)) if reported_id == id),
        "{result:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rolled_back_member_replaces_itself_once_the_others_have_a_quorum() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let settings =
        |i: usize| machines[i].settings(&format!("n{i}"), dynamic_bootstrap(&machines, 3));
    let mut nodes = futures::future::join_all((0..3).map(|i| start(settings(i)))).await;
    let id = roll_back_third_node(&mut nodes, &settings(2)).await;

    // With `--initial-cluster`, the node exits. It waits only half an election timeout for its
    // peers to report the rollback, so a long timeout keeps a slow machine from failing the test.
    let static_settings = Settings {
        election_timeout_ms: 2 * TEST_TIMEOUT.as_millis() as u64,
        ..machines[2].settings("n2", existing_cluster_bootstrap(&machines))
    };
    assert_exits_as_rolled_back(static_settings.clone(), id).await;

    // With `--join`, the node would replace itself, but that needs a quorum of the others, and the
    // second node is down. It exits after ten election timeouts, which are kept short here.
    let without_quorum = Settings {
        heartbeat_interval_ms: 25,
        election_timeout_ms: 100,
        ..settings(2)
    };
    assert_exits_as_rolled_back(without_quorum, id).await;
    assert!(
        machines[2].dir.join("store").exists(),
        "even old data may be needed"
    );

    nodes.push(start(settings(1)).await);
    nodes[0].put("with", "a quorum").await;
    // With a static list, only the operator may replace the member.
    assert_exits_as_rolled_back(static_settings, id).await;

    // With `--join` and a quorum, the node joins as a new member. `run_node` returns once the
    // future `replaced` completes.
    let replaced = wait_until("a new member has replaced the old one", || {
        let members = nodes[0].node.members();
        members.len() == 3
            && members
                .iter()
                .all(|member| member.id != id && !member.is_learner)
    });
    Box::pin(kv_node::run_node(settings(2), Env::real(), replaced))
        .await
        .unwrap();
    nodes.push(start(settings(2)).await);
    assert_eq!(nodes[2].get("after").await.unwrap(), "the copy");
    stop_all(nodes).await;
}
