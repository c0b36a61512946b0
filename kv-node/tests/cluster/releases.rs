//! Members that speak different versions of the protocol, and `--compatible-with`, which limits a
//! node to the formats and features of an older release.

use kv_node::{Formats, run_node};
use kv_process::words::format_with_causes;

use crate::common::{
    Launcher, TestNode, find_leader, start_with_env, stop_all, wait_until, wait_until_ready,
};

/// Starts a node. Unlike `Launcher::start`, this opens the store with the format that
/// `--compatible-with` allows.
async fn start(launcher: &Launcher, index: usize) -> TestNode {
    let settings = launcher.settings(index);
    start_with_env(settings.env(), settings).await
}

async fn restart(launcher: &Launcher, nodes: &mut Vec<TestNode>, index: usize) {
    nodes.remove(index).stop().await;
    nodes.insert(index, start(launcher, index).await);
    wait_until_ready(&launcher.machines[index].client_address).await;
}

/// Undoes the last revision through a node, and returns the status of the response.
async fn undo(launcher: &Launcher, nodes: &[TestNode], index: usize) -> u16 {
    let address = &launcher.machines[index].client_address;
    wait_until_ready(address).await;
    let url = format!(
        "http://{address}/v1/undo?revision={}",
        nodes[index].node.store().revision()
    );
    reqwest::Client::new()
        .post(url)
        .send()
        .await
        .unwrap()
        .status()
        .as_u16()
}

/// Starts three nodes, of which the leader and one more claim a protocol version one higher than
/// that of this build.
async fn start_partly_upgraded(flags: &[String]) -> (Launcher, Vec<TestNode>) {
    let mut launcher = Launcher::new(3).with_settings(|index, settings| {
        if index > 0 {
            settings.formats.protocol += 1;
        }
    });
    launcher.flags.fill(flags.to_vec());
    let mut nodes = launcher.start_cluster().await;
    wait_until_ready(&launcher.machines[0].client_address).await;

    // Only the first node has the old version. It is stopped until another one leads.
    nodes.remove(0).stop().await;
    let ignored_node = None;
    wait_until("an upgraded node leads", || {
        find_leader(&nodes, ignored_node).is_some()
    })
    .await;

    nodes.insert(0, start(&launcher, 0).await);
    wait_until("all know each other's version", || {
        nodes
            .iter()
            .all(|test_node| test_node.node.members_are_upgraded())
    })
    .await;
    (launcher, nodes)
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_and_standby_work_with_mixed_protocol_versions() {
    let (launcher, primary) = start_partly_upgraded(&[]).await;
    let standby_flag = format!(
        "--standby-of=http://{}",
        launcher.machines[1].client_address
    );
    let (_launcher, standby) = start_partly_upgraded(&[standby_flag]).await;

    for (index, test_node) in primary.iter().enumerate() {
        test_node.put("key", "right").await;
        let revision = test_node.node.store().revision();
        test_node.put(&format!("wrong/{index}"), "").await;
        assert_eq!(undo(&launcher, &primary, index).await, 200);
        // The wrong write and its undo take one revision each.
        wait_until("the standby has the undo", || {
            standby[index].node.store().revision() >= revision + 2
        })
        .await;
        assert_eq!(standby[index].get("key").await.unwrap(), "right");
    }
    stop_all(standby).await;
    stop_all(primary).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_standby_is_not_ready_until_it_has_recorded_its_source() {
    let offline_source = Launcher::new(1);
    let mut launcher = Launcher::new(1);
    launcher.flags[0] = vec![format!(
        "--standby-of=http://{}",
        offline_source.machines[0].client_address
    )];
    let test_node = launcher.start(0).await;
    let readiness_checks = test_node.node.checks();
    let standby_check = readiness_checks
        .iter()
        .find(|check| check.name == "standby")
        .unwrap();
    assert!(standby_check.failure.is_some());
    test_node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn compatible_with_on_one_member_blocks_the_format_upgrade() {
    let compatibility_flags = vec!["--compatible-with=0.1.1".to_owned()];
    let mut launcher = Launcher::new(3);
    launcher.flags.fill(compatibility_flags.clone());
    let mut nodes = futures::future::join_all((0..3).map(|index| start(&launcher, index))).await;
    nodes[0].put("key", "kept").await;

    // Remove the flag from all members but the last. That one still blocks new features, like undo.
    for index in 0..2 {
        launcher.flags[index].clear();
        restart(&launcher, &mut nodes, index).await;
    }

    let report = reqwest::get(format!(
        "http://{}/v1/cluster",
        launcher.machines[2].client_address
    ))
    .await;
    let report = report.unwrap().text().await.unwrap();
    assert!(
        report.contains("--compatible-with 0.1.1 on n2 holds back"),
        "{report}"
    );
    assert_eq!(undo(&launcher, &nodes, 2).await, 409);

    // Nodes check every second whether they may upgrade their stores. Give them time to do so, and
    // verify that they have kept format 3, which release 0.1.1 can open.
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    assert!(
        nodes
            .iter()
            .all(|test_node| test_node.node.store().format() == 3)
    );

    // Once no member has the flag, all stores are upgraded.
    launcher.flags[2].clear();
    restart(&launcher, &mut nodes, 2).await;
    wait_until("all stores have changed", || {
        nodes
            .iter()
            .all(|test_node| test_node.node.store().format() == Formats::NEWEST.store)
    })
    .await;
    assert_eq!(nodes[2].get("key").await.unwrap(), "kept");

    // A node with an upgraded store refuses to start with the flag.
    nodes.remove(2).stop().await;
    launcher.flags[2] = compatibility_flags;
    let settings = launcher.settings(2);
    let result = run_node(settings.clone(), settings.env(), std::future::pending()).await;
    let message = format_with_causes(&result.unwrap_err());
    assert!(
        message.contains("which release 0.1.1 cannot open"),
        "{message}"
    );
    stop_all(nodes).await;
}
