//! Recovering a cluster that lost its quorum for good.
//!
//! `recover` creates a new cluster from the surviving data directories. A member of the old cluster
//! that contacts the new one is fenced: it stops, and refuses to start again.

use kv_node::recover::{Args, run as run_recover};

use super::*;

/// Without a target machine, `recover` only checks its arguments and changes nothing.
const DRY_RUN: Option<&Machine> = None;

/// The arguments of `recover`. `lost` names the members that will never return, and `into` is the
/// machine that receives the data directory of the new cluster.
fn recover_args(survivors: &[&Machine], lost: &[&str], into: Option<&Machine>) -> Args {
    Args {
        survivors: survivors
            .iter()
            .map(|machine| machine.dir.clone())
            .collect(),
        lost: lost.iter().map(|name| (*name).to_owned()).collect(),
        into: into.map(|machine| machine.dir.clone()),
        yes: true,
    }
}

fn recover_error(args: &Args) -> String {
    format_with_causes(&run_recover(args).unwrap_err())
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_uses_the_most_up_to_date_survivor() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 5);
    let mut nodes = start_static_cluster(&machines).await;
    nodes[0].put("early", "1").await;
    wait_for_equal_hashes(&nodes).await;
    let old_cluster_id = nodes[0].node.identity().cluster_id;

    // The first member misses the last writes. Of the others, only the second survives.
    nodes.remove(0).stop().await;
    nodes[0].put_keys(100, "v").await;
    wait_for_equal_hashes(&nodes).await;
    let revision = nodes[0].node.store().revision();

    // Recovery is refused while a survivor is running.
    let in_use_error = recover_error(&recover_args(&[&machines[1]], &["n2"], DRY_RUN));
    assert!(
        in_use_error.contains("is in use by another process"),
        "{in_use_error}"
    );
    stop_all(nodes).await;

    let new_machine = Machine::new(root.path(), "new");
    let survivors = [&machines[0], &machines[1]];
    // The last task of a stopped node may hold its store a little longer.
    wait_until("the stores are closed", || {
        !recover_error(&recover_args(&survivors, &["n2", "n3"], Some(&new_machine)))
            .contains("is in use by another process")
    })
    .await;

    // It is also refused if the members that are not lost are a quorum, or if the target directory
    // contains data.
    let has_quorum_error =
        recover_error(&recover_args(&survivors, &["n2", "n3"], Some(&new_machine)));
    assert!(
        has_quorum_error.contains("n0, n1, n4 are enough of the voters"),
        "{has_quorum_error}"
    );
    let lost = ["n2", "n3", "n4"];
    let not_empty_error = recover_error(&recover_args(&survivors, &lost, Some(&machines[2])));
    assert!(
        not_empty_error.contains("is not empty"),
        "{not_empty_error}"
    );

    // A dry run creates nothing. The real run then takes the data of n1, which has all writes.
    run_recover(&recover_args(&survivors, &lost, DRY_RUN)).unwrap();
    assert!(!new_machine.dir.exists(), "created without --into");
    run_recover(&recover_args(&survivors, &lost, Some(&new_machine))).unwrap();

    // The new member starts with the flags of the survivor, even on another machine.
    let start_new = || start(new_machine.settings("n1", static_bootstrap(&machines)));
    let test_node = start_new().await;
    assert_ne!(test_node.node.identity().cluster_id, old_cluster_id);
    assert_eq!(test_node.get("early").await.unwrap(), "1");
    assert_eq!(test_node.get("k99").await.unwrap(), "v");

    // The lost members may have issued later revisions. The node skips them before it serves, but
    // the calls of this test do not wait for that.
    let store = test_node.node.store().clone();
    wait_until("the node accepts writes", move || {
        store.with_state(|state| state.source().is_none())
    })
    .await;
    assert!(test_node.node.store().revision() > revision + 1_000_000_000);
    test_node.put("after", "2").await;
    // The steps of --compact-when-full are a fraction of this number.
    let kept_revisions = test_node.node.store().count_kept_revisions();
    assert_eq!(kept_revisions, revision.unsigned_abs() + 1);
    test_node.stop().await;

    // A running member of the old cluster does not prevent the new cluster from starting.
    let old_node = start(machines[0].settings("n0", static_bootstrap(&machines))).await;
    let test_node = start_new().await;
    old_node.stop().await;
    assert_eq!(test_node.get("after").await.unwrap(), "2");

    // Two nodes with empty directories join the new cluster.
    let others: Vec<Machine> = (0..2)
        .map(|i| Machine::new(root.path(), &format!("other{i}")))
        .collect();
    let join_new_cluster = Bootstrap::Dynamic {
        join: vec![new_machine.peer_address.clone()],
        expect: None,
    };
    let joining = others
        .iter()
        .enumerate()
        .map(|(i, machine)| start(machine.settings(&format!("o{i}"), join_new_cluster.clone())));
    let mut nodes = futures::future::join_all(joining).await;
    nodes.push(test_node);
    wait_until("three voters", || {
        nodes.iter().all(|test_node| test_node.node.voters() == 3)
    })
    .await;
    wait_for_equal_hashes(&nodes).await;

    // A node that returns with its old data is fenced.
    let fenced_error = run_until_error(machines[3].settings("n3", join_new_cluster.clone())).await;
    assert!(
        fenced_error.contains("cluster was replaced"),
        "{fenced_error}"
    );
    stop_all(nodes).await;

    // The operator can go back to the fenced data by recovering from it. If that third cluster runs
    // at the address of a member of the second one, it fences the second one in turn.
    std::fs::rename(&new_machine.dir, root.path().join("aside")).unwrap();
    run_recover(&recover_args(
        &[&machines[3]],
        &["n0", "n1", "n2", "n4"],
        Some(&new_machine),
    ))
    .unwrap();
    let test_node = start(new_machine.settings("n3", static_bootstrap(&machines))).await;
    assert_eq!(test_node.get("after").await, None);
    let second_cluster_error = run_until_error(others[0].settings("o0", join_new_cluster)).await;
    assert!(
        second_cluster_error.contains("cluster was replaced"),
        "{second_cluster_error}"
    );
    test_node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_keeps_unacknowledged_log_entries() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let mut nodes = start_static_cluster(&machines).await;
    nodes[0].put("a", "1").await;
    let leader = wait_for_leader(&nodes).await;
    let leader_node = nodes.remove(leader);
    stop_all(nodes).await;

    // This write is only in the leader's log, and no other node can acknowledge it.
    let put = Command::Put(Put {
        key: "b".into(),
        value: "2".into(),
        ..Put::default()
    });
    let node = leader_node.node.clone();
    let last_index_before = node.status().last_log_index;
    let proposal = tokio::spawn(async move {
        node.propose(put, Instant::now() + Duration::from_secs(1))
            .await
    });
    let outcome = proposal.await.unwrap();
    // The leader may have noticed the loss of its quorum first, and refused the write.
    let was_appended = leader_node.node.status().last_log_index > last_index_before;
    leader_node.stop().await;

    let new_machine = Machine::new(root.path(), "new");
    let lost: Vec<String> = (0..3)
        .filter(|i| *i != leader)
        .map(|i| format!("n{i}"))
        .collect();
    let lost: Vec<&str> = lost.iter().map(String::as_str).collect();
    run_recover(&recover_args(
        &[&machines[leader]],
        &lost,
        Some(&new_machine),
    ))
    .unwrap();

    let test_node =
        start(new_machine.settings(&format!("n{leader}"), static_bootstrap(&machines))).await;
    assert_eq!(test_node.get("a").await.unwrap(), "1");
    assert!(outcome.is_err());
    assert_eq!(test_node.get("b").await.is_some(), was_appended);
    test_node.stop().await;
}
