//! Recovering a cluster that lost its quorum for good.

use kv_node::recover::{Args, run};

use super::*;

fn args(survivors: &[&Machine], lost: &[&str], into: Option<&Machine>) -> Args {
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

fn refused(args: &Args) -> String {
    with_causes(&run(args).unwrap_err())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_is_made_of_the_best_survivor() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 5);
    let mut nodes = static_cluster(&machines).await;
    nodes[0].put("early", "1").await;
    until_equal(&nodes).await;
    let old_cluster = nodes[0].node.identity().cluster_id;
    // The first member misses the last writes. Of the others, only the second survives.
    nodes.remove(0).stop().await;
    nodes[0].put_keys(100, "v").await;
    until_equal(&nodes).await;
    let revision = nodes[0].node.store().revision();
    let running = refused(&args(&[&machines[1]], &["n2"], None));
    assert!(
        running.contains("is in use by another process"),
        "{running}"
    );
    stop_all(nodes).await;

    let new = Machine::new(root.path(), "new");
    let both = [&machines[0], &machines[1]];
    // The last task of a stopped node may hold its store a little longer.
    let is_closed = || {
        !refused(&args(&both, &["n2", "n3"], Some(&new))).contains("is in use by another process")
    };
    until("the stores are closed", is_closed).await;
    let possible = refused(&args(&both, &["n2", "n3"], Some(&new)));
    assert!(
        possible.contains("n0, n1, n4 are enough of the voters"),
        "{possible}"
    );
    let lost = ["n2", "n3", "n4"];
    let full = refused(&args(&both, &lost, Some(&machines[2])));
    assert!(full.contains("is not empty"), "{full}");
    run(&args(&both, &lost, None)).unwrap();
    assert!(!new.dir.exists(), "created without --into");
    run(&args(&both, &lost, Some(&new))).unwrap();

    // The new member starts with the flags of the survivor, even on another machine.
    let start_new = || start(new.config("n1", static_list(&machines)));
    let up = start_new().await;
    assert_ne!(up.node.identity().cluster_id, old_cluster);
    assert_eq!(up.get("early").await.unwrap(), "1");
    assert_eq!(up.get("k99").await.unwrap(), "v");
    assert_eq!(up.node.store().revision(), revision);
    up.put("after", "2").await;
    up.stop().await;
    // A member of the old cluster that is back meanwhile does not keep the new one from starting.
    let old = start(machines[0].config("n0", static_list(&machines))).await;
    let up = start_new().await;
    old.stop().await;
    assert_eq!(up.get("after").await.unwrap(), "2");

    // Others join it with empty directories. A node that returns with its old data is fenced.
    let others: Vec<Machine> = (0..2)
        .map(|i| Machine::new(root.path(), &format!("other{i}")))
        .collect();
    let join = Bootstrap::Dynamic {
        join: vec![new.peer.clone()],
        expect: None,
    };
    let joining = others
        .iter()
        .enumerate()
        .map(|(i, machine)| start(machine.config(&format!("o{i}"), join.clone())));
    let mut nodes = futures::future::join_all(joining).await;
    nodes.push(up);
    until("three voters", || {
        nodes.iter().all(|up| up.node.voters() == 3)
    })
    .await;
    until_equal(&nodes).await;
    let stranger = refusal(machines[3].config("n3", join.clone())).await;
    assert!(stranger.contains("cluster was replaced"), "{stranger}");
    stop_all(nodes).await;

    // A return to the fenced data, at the address of a member of the successor, fences that in
    // turn.
    std::fs::rename(&new.dir, root.path().join("aside")).unwrap();
    run(&args(
        &[&machines[3]],
        &["n0", "n1", "n2", "n4"],
        Some(&new),
    ))
    .unwrap();
    let up = start(new.config("n3", static_list(&machines))).await;
    assert_eq!(up.get("after").await, None);
    let abandoned = refusal(others[0].config("o0", join)).await;
    assert!(abandoned.contains("cluster was replaced"), "{abandoned}");
    up.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_never_acknowledged_is_kept_too() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 3);
    let mut nodes = static_cluster(&machines).await;
    nodes[0].put("a", "1").await;
    let leader = until_leader(&nodes).await;
    let leader_up = nodes.remove(leader);
    stop_all(nodes).await;
    // This write is only in the leader's log, and no other node can acknowledge it.
    let put = Command::Put(Put {
        key: "b".into(),
        value: "2".into(),
        ..Put::default()
    });
    let node = leader_up.node.clone();
    let before = node.status().last_log_index;
    let unknown = tokio::spawn(async move {
        node.propose(put, Instant::now() + Duration::from_secs(1))
            .await
    });
    let outcome = unknown.await.unwrap();
    let kept = leader_up.node.status().last_log_index > before;
    leader_up.stop().await;
    let new = Machine::new(root.path(), "new");
    let lost: Vec<String> = (0..3)
        .filter(|i| *i != leader)
        .map(|i| format!("n{i}"))
        .collect();
    let lost: Vec<&str> = lost.iter().map(String::as_str).collect();
    run(&args(&[&machines[leader]], &lost, Some(&new))).unwrap();
    let up = start(new.config(&format!("n{leader}"), static_list(&machines))).await;
    assert_eq!(up.get("a").await.unwrap(), "1");
    assert!(outcome.is_err());
    assert_eq!(up.get("b").await.is_some(), kept);
    up.stop().await;
}
