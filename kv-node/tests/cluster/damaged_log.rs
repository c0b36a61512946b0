//! Nodes whose log or identity is damaged.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::PathBuf,
    sync::Arc,
};

use super::*;

const KEYS: usize = 30;

/// Logs that are never purged by themselves, and have three segments after [`fill`].
fn launcher(count: usize) -> Launcher {
    let launcher =
        Launcher::new(count).with_settings(|_, settings| settings.snapshot_count = 100_000);
    launcher.with_env(|_, env| {
        env.log = Arc::new(|dir, options| {
            let options = kv_wal::Options {
                segment_bytes: 32 << 10,
                ..options
            };
            (Env::real().log)(dir, options)
        });
    })
}

async fn fill(up: &Up) {
    for key in 0..KEYS {
        up.put(&format!("k{key}"), &noise(2500)).await;
    }
}

async fn check(up: &Up) {
    up.put("later", "v").await;
    for key in 0..KEYS {
        assert_eq!(up.get(&format!("k{key}")).await.unwrap(), noise(2500));
    }
}

fn segment(machine: &Machine, number: u32) -> PathBuf {
    machine.dir.join(format!("wal/{number:010}.wal"))
}

fn overwrite(path: &Path, offset: u64, bytes: &[u8]) {
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(bytes, offset).unwrap();
}

fn flip(path: &Path, offset: usize) {
    overwrite(path, offset as u64, &[fs::read(path).unwrap()[offset] ^ 1]);
}

fn files_of_log(machine: &Machine) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(machine.dir.join("wal"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    paths
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect()
}

/// Runs a node that must exit, and returns why.
async fn failure(launcher: &Launcher, at: usize) -> String {
    let mut settings = launcher.settings(at);
    // Before it exits, the node waits ten election timeouts for a quorum of the others.
    settings.election_timeout_ms = SHORT_ELECTION_TIMEOUT_MS;
    let run = kv_node::internals::run(settings, launcher.env(at), std::future::pending());
    let ended = tokio::time::timeout(DEADLINE, Box::pin(run)).await;
    with_causes(&ended.expect("the node stops").unwrap_err())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_does_without_what_its_store_has() {
    let faults: [fn(&Machine); 6] = [
        |machine| flip(&segment(machine, 3), 20),
        |machine| flip(&segment(machine, 3), 5000),
        |machine| overwrite(&segment(machine, 3), 8192, &[0; 4096]),
        |machine| fs::remove_file(segment(machine, 1)).unwrap(),
        |machine| fs::write(segment(machine, 2), "").unwrap(),
        |machine| fs::remove_file(machine.dir.join("identity.json")).unwrap(),
    ];
    let runs = faults.map(|fault| async move {
        let launcher = launcher(1);
        let up = launcher.start(0).await;
        fill(&up).await;
        up.stop().await;
        fault(&launcher.machines[0]);
        for _ in 0..2 {
            let up = launcher.start(0).await;
            check(&up).await;
            up.stop().await;
        }
        assert!(launcher.machines[0].dir.join("identity.json").exists());
    });
    futures::future::join_all(runs.map(Box::pin)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_with_an_older_log_continues_from_its_store() {
    let launcher = launcher(1);
    let mut older = None;
    for _ in 0..3 {
        let up = launcher.start(0).await;
        fill(&up).await;
        up.stop().await;
        older.get_or_insert_with(|| files_of_log(&launcher.machines[0]));
    }
    for path in files_of_log(&launcher.machines[0]).keys() {
        fs::remove_file(path).unwrap();
    }
    for (path, bytes) in older.unwrap() {
        fs::write(path, bytes).unwrap();
    }
    let up = launcher.start(0).await;
    check(&up).await;
    up.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_copy_is_left_for_salvage() {
    let faults: [fn(&Machine); 4] = [
        |machine| fs::remove_file(segment(machine, 3)).unwrap(),
        |machine| overwrite(&segment(machine, 3), 8192, &[0; 24 << 10]),
        |machine| {
            flip(&segment(machine, 2), 5000);
            fs::remove_dir_all(machine.dir.join("store")).unwrap();
        },
        |machine| {
            fs::remove_file(machine.dir.join("identity.json")).unwrap();
            fs::remove_file(machine.dir.join("identity.copy")).unwrap();
        },
    ];
    for fault in faults {
        let launcher = launcher(1).joining(1);
        let up = launcher.start(0).await;
        fill(&up).await;
        up.stop().await;
        fault(&launcher.machines[0]);
        let before = files_of_log(&launcher.machines[0]);
        let error = failure(&launcher, 0).await;
        assert!(error.contains("quorate salvage"), "{error}");
        assert!(files_of_log(&launcher.machines[0]) == before);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_may_have_lost_its_vote_is_replaced_once_the_others_have_a_quorum() {
    let launcher = launcher(3).joining(3);
    let mut nodes = launcher.found().await;
    fill(&nodes[2]).await;
    let id = nodes[2].node.identity().member_id;
    nodes.pop().unwrap().stop().await;
    nodes.pop().unwrap().stop().await;
    fs::write(segment(&launcher.machines[2], 3), "").unwrap();
    let before = files_of_log(&launcher.machines[2]);
    let error = failure(&launcher, 2).await;
    assert!(error.contains("remove the member"), "{error}");
    assert!(files_of_log(&launcher.machines[2]) == before);

    nodes.push(launcher.start(1).await);
    nodes[0].put("with", "a quorum").await;
    let replaced = until("a new member has replaced the old one", || {
        let members = nodes[0].node.members();
        members.len() == 3
            && members
                .iter()
                .all(|member| member.id != id && !member.is_learner)
    });
    let run = kv_node::internals::run(launcher.settings(2), launcher.env(2), replaced);
    Box::pin(run).await.unwrap();
    assert!(
        launcher.machines[2]
            .dir
            .join("store.damaged-1/CURRENT")
            .exists()
    );
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_sends_a_snapshot_instead_of_a_damaged_entry() {
    let launcher = launcher(3);
    let mut nodes = launcher.found().await;
    nodes[2].put("first", "v").await;
    nodes.pop().unwrap().stop().await;
    fill(&nodes[0]).await;
    until_equal(&nodes).await;
    // After a restart, no entry is in memory.
    stop_all(nodes).await;
    let mut nodes = vec![launcher.start(0).await, launcher.start(1).await];
    for machine in &launcher.machines[..2] {
        flip(&segment(machine, 2), 5000);
    }
    nodes.push(launcher.start(2).await);
    until_equal(&nodes).await;
    until("a snapshot has replaced its log", || {
        nodes[2].node.wal().purged().is_some()
    })
    .await;
    for up in &nodes {
        up.put("still", "running").await;
    }
    // The other member finds its damage at the next start.
    stop_all(nodes).await;
    let nodes = launcher.found().await;
    for up in &nodes {
        check(up).await;
    }
    stop_all(nodes).await;
}
