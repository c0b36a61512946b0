//! Members that return with an older copy of their data directory.

use kv_node::RunError;

use super::*;

fn copy_dir(from: &Path, to: &Path) {
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .args([from, to])
        .status();
    assert!(copied.unwrap().success());
}

/// Takes the last node out of `nodes`, and leaves its directory as it was before its latest writes. Returns its ID.
async fn roll_back(nodes: &mut Vec<Up>, config: &Config) -> u64 {
    let (dir, copy) = (&config.data_dir, config.data_dir.with_extension("copy"));
    nodes[2].put("before", "the copy").await;
    nodes.pop().unwrap().stop().await;
    copy_dir(dir, &copy);
    // With the second node down, a write needs the confirmation of the third.
    let (third, second) = (start(config.clone()).await, nodes.pop().unwrap());
    second.stop().await;
    until("the first node leads", || nodes[0].leads() || third.leads()).await;
    let first = nodes[0].node.identity().member_id;
    while !nodes[0].leads() {
        third
            .node
            .transfer_leader(first, Instant::now() + Duration::from_secs(1))
            .await;
    }
    nodes[0].put("after", "the copy").await;
    let id = third.node.identity().member_id;
    third.stop().await;
    std::fs::remove_dir_all(dir).unwrap();
    std::fs::rename(copy, dir).unwrap();
    id
}

async fn run(config: Config) -> Result<(), RunError> {
    let run = Box::pin(kv_node::run_node(config, Env::real(), std::future::pending()));
    tokio::time::timeout(DEADLINE, run).await.expect("the node stops")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_of_a_static_list_exits_with_the_cure_and_does_so_again_without_witnesses() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 3);
    let config = |i: usize| machines[i].config(&format!("n{i}"), static_list(&machines));
    let mut nodes = static_cluster(&machines).await;
    let id = roll_back(&mut nodes, &config(2)).await;
    nodes.push(start(config(1)).await);

    let error = run(config(2)).await.unwrap_err().to_string();
    assert!(
        error.contains("older copy") && error.contains(&format!("member remove {id:x}")),
        "{error}"
    );
    assert_eq!(nodes[1].get("after").await.unwrap(), "the copy");

    stop_all(nodes).await;
    assert!(matches!(run(config(2)).await, Err(RunError::RolledBack(same)) if same == id));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_found_its_cluster_replaces_itself_once_the_others_have_a_quorum() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 3);
    let config = |i: usize| machines[i].config(&format!("n{i}"), dynamic(&machines, 3));
    let mut nodes = futures::future::join_all((0..3).map(|i| start(config(i)))).await;
    let id = roll_back(&mut nodes, &config(2)).await;

    assert!(matches!(run(config(2)).await, Err(RunError::RolledBack(_))));
    assert!(
        machines[2].dir.join("store").exists(),
        "even old data may be needed"
    );

    nodes.push(start(config(1)).await);
    nodes[0].put("with", "a quorum").await;
    let replaced = until("a new member has replaced the old one", || {
        let members = nodes[0].node.members();
        members.len() == 3 && members.iter().all(|member| member.id != id && !member.is_learner)
    });
    Box::pin(kv_node::run_node(config(2), Env::real(), replaced))
        .await
        .unwrap();
    nodes.push(start(config(2)).await);
    assert_eq!(nodes[2].get("after").await.unwrap(), "the copy");
    stop_all(nodes).await;
}
