//! Members that speak different versions of the protocol, and `--compatible-with`.

use kv_node::internals::{self, Formats};
use kv_process::words::with_causes;
use kv_store::internals::format;

use crate::common::{Launcher, Up, leader_of, start_in, stop_all, until, until_ready};

/// Starts a node with the disk that its flags ask for.
async fn start(launcher: &Launcher, at: usize) -> Up {
    let settings = launcher.settings(at);
    start_in(settings.env(), settings).await
}

async fn restart(launcher: &Launcher, nodes: &mut Vec<Up>, at: usize) {
    nodes.remove(at).stop().await;
    nodes.insert(at, start(launcher, at).await);
    until_ready(&launcher.machines[at].client).await;
}

/// Undoes the last revision through a node, and returns the status of the response.
async fn undo(launcher: &Launcher, nodes: &[Up], at: usize) -> u16 {
    let address = &launcher.machines[at].client;
    until_ready(address).await;
    let url = format!(
        "http://{address}/v1/undo?revision={}",
        nodes[at].node.store().revision()
    );
    reqwest::Client::new()
        .post(url)
        .send()
        .await
        .unwrap()
        .status()
        .as_u16()
}

/// Three nodes, of which the leader and one more are a version ahead of this build.
async fn half_upgraded(flags: &[String]) -> (Launcher, Vec<Up>) {
    let mut launcher = Launcher::new(3)
        .with_settings(|at, settings| settings.formats.protocol += u32::from(at > 0));
    launcher.flags.fill(flags.to_vec());
    let mut nodes = launcher.found().await;
    until_ready(&launcher.machines[0].client).await;
    nodes.remove(0).stop().await;
    until("an upgraded node leads", || {
        leader_of(&nodes, None).is_some()
    })
    .await;
    nodes.insert(0, start(&launcher, 0).await);
    until("all know each other's version", || {
        nodes.iter().all(|up| up.node.members_are_upgraded())
    })
    .await;
    (launcher, nodes)
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_are_a_version_ahead_keep_undo_and_the_standby() {
    let (launcher, primary) = half_upgraded(&[]).await;
    let source = format!("--standby-of=http://{}", launcher.machines[1].client);
    let (_launcher, standby) = half_upgraded(&[source]).await;
    for (at, up) in primary.iter().enumerate() {
        up.put("key", "right").await;
        let revision = up.node.store().revision();
        up.put(&format!("wrong/{at}"), "").await;
        assert_eq!(undo(&launcher, &primary, at).await, 200);
        until("the standby has the undo", || {
            standby[at].node.store().revision() >= revision + 2
        })
        .await;
        assert_eq!(standby[at].get("key").await.unwrap(), "right");
    }
    stop_all(standby).await;
    stop_all(primary).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_standby_is_not_ready_before_it_has_noted_its_source() {
    let absent = Launcher::new(1);
    let mut launcher = Launcher::new(1);
    launcher.flags[0] = vec![format!("--standby-of=http://{}", absent.machines[0].client)];
    let up = launcher.start(0).await;
    let checks = up.node.checks();
    let standby = checks.iter().find(|check| check.name == "standby").unwrap();
    assert!(standby.failure.is_some());
    up.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_member_with_the_flag_holds_back_the_format_of_all() {
    let hold = vec!["--compatible-with=0.1.1".to_owned()];
    let mut launcher = Launcher::new(3);
    launcher.flags.fill(hold.clone());
    let mut nodes = futures::future::join_all((0..3).map(|at| start(&launcher, at))).await;
    nodes[0].put("key", "kept").await;
    for at in 0..2 {
        launcher.flags[at].clear();
        restart(&launcher, &mut nodes, at).await;
    }
    let report = reqwest::get(format!("http://{}/v1/cluster", launcher.machines[2].client)).await;
    let report = report.unwrap().text().await.unwrap();
    assert!(
        report.contains("--compatible-with 0.1.1 on n2 holds back"),
        "{report}"
    );
    assert_eq!(undo(&launcher, &nodes, 2).await, 409);
    // The subject is that nothing happens, although nodes check every second.
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    assert!(nodes.iter().all(|up| format(up.node.store()) == 3));

    launcher.flags[2].clear();
    restart(&launcher, &mut nodes, 2).await;
    until("all stores have changed", || {
        nodes
            .iter()
            .all(|up| format(up.node.store()) == Formats::NEWEST.store)
    })
    .await;
    assert_eq!(nodes[2].get("key").await.unwrap(), "kept");

    nodes.remove(2).stop().await;
    launcher.flags[2] = hold;
    let settings = launcher.settings(2);
    let too_late = internals::run(settings.clone(), settings.env(), std::future::pending()).await;
    let message = with_causes(&too_late.unwrap_err());
    assert!(
        message.contains("which release 0.1.1 cannot open"),
        "{message}"
    );
    stop_all(nodes).await;
}
