//! A recovery or a wiped machine neither leaves two clusters serving, nor stops the real one.

use std::path::Path;

use kv_process::child::Signal;
use quorate_harness::{DEADLINE, Launcher};

use super::rig::Rig;

const FENCED: &str = "this member's cluster was replaced";

/// Creates a cluster in `into` from the data of the first of three members.
async fn recover(rig: &Rig, survivor: &Path, into: &Path) {
    let (survivor, into) = (survivor.display(), into.display());
    rig.run(
        0,
        &format!("quorate recover {survivor} --lost n2,n3 --into {into} --yes"),
    )
    .await;
}

/// Replaces the first member with a recovered one, and writes `new=1` there.
async fn recover_in_place(rig: &mut Rig) {
    let old = rig.move_aside(0).await;
    recover(rig, &old, rig.data_dir(0)).await;

    let probe = format!("{}/readyz", rig.url(0));
    rig.cluster.nodes[0].start_again();
    rig.cluster.nodes[0].until_ok(&probe).await;
    rig.put(0, "new=1").await;
}

async fn with_old_key(launcher: Launcher) -> Rig {
    let mut rig = Rig::start(launcher).await;
    rig.put(0, "old=1").await;
    rig.all_have("old=1").await;
    rig
}

async fn assert_fenced(rig: &mut Rig, at: usize) {
    let node = &mut rig.cluster.nodes[at];
    assert!(!node.wait_for_exit(DEADLINE).await.success());

    let log = node.log();
    assert!(log.lines().last().unwrap().contains(FENCED), "{log}");
}

/// A cluster with `old=1` that the first member has created alone, and the second one has joined.
async fn grown() -> Rig {
    let mut rig = Rig::start_with_one_of(2).await;
    rig.put(0, "old=1").await;
    rig.add_and_start(1, 0, &rig.member_add(1)).await;
    rig.all_have("old=1").await;
    rig
}

#[tokio::test]
async fn lost_members_that_kept_running_are_fenced_for_good_and_keep_their_data() {
    let mut rig = with_old_key(Launcher::new(3).joining(3)).await;
    rig.pause(1).await;
    rig.pause(2).await;
    rig.cluster.nodes[0].kill();
    recover_in_place(&mut rig).await;

    for at in [1, 2] {
        rig.cluster.nodes[at].signal(Signal::CONT);
    }
    for at in [1, 2] {
        assert_fenced(&mut rig, at).await;
    }
    assert_eq!(rig.pairs_at(rig.url(0)).await, "new=1 old=1");

    rig.cluster.nodes[0].kill();
    rig.cluster.nodes[1].start_again();
    assert_fenced(&mut rig, 1).await;
    assert_eq!(rig.pairs_in(rig.data_dir(1)).await, "old=1");
}

#[tokio::test]
async fn a_member_that_joined_the_recovered_cluster_fences_a_lost_one() {
    let mut rig = with_old_key(Launcher::new(3)).await;
    rig.cluster.kill_all();
    recover_in_place(&mut rig).await;
    rig.cluster.wipe(1);
    rig.add_and_start(1, 0, &rig.member_add(1)).await;
    rig.all_have("new=1 old=1").await;

    rig.cluster.nodes[0].kill();
    rig.cluster.nodes[2].start_again();
    assert_fenced(&mut rig, 2).await;
}

#[tokio::test]
async fn a_practice_recovery_does_not_fence_production() {
    let mut rig = with_old_key(Launcher::new(3)).await;
    rig.cluster.kill_all();

    let mut practice = Launcher::new(1).joining(1).prepare();
    recover(&rig, rig.data_dir(0), &practice.members[0].data_dir).await;
    practice.nodes[0].add_flags([format!("--join={}", rig.cluster.members[1].peer_url)]);
    practice.start_all();
    practice.ready().await;

    rig.cluster.nodes[1].start_again();
    rig.cluster.nodes[2].start_again();
    rig.all_have("old=1").await;

    // At a restart, the practice node calls the addresses in its flags.
    practice.kill_all();
    practice.start_all();
    practice.ready().await;
    rig.cluster.nodes[0].start_again();
    rig.is_healthy_with("old=1").await;
}

#[tokio::test]
async fn a_wiped_initial_member_creates_no_cluster_while_a_later_member_runs() {
    let mut rig = grown().await;
    rig.cluster.nodes[0].kill();
    rig.cluster.wipe(0);

    rig.cluster.nodes[0].start_again();
    rig.cluster.nodes[0]
        .until_logged("not creating a new cluster")
        .await;
    assert!(!rig.data_dir(0).join("store").exists());
}

#[tokio::test]
async fn a_wiped_machine_in_the_flags_does_not_stop_a_cluster_that_has_moved() {
    let mut rig = grown().await;
    let id = rig.member(0).await["id"].as_str().unwrap().to_owned();
    rig.run(1, &format!("quorate member remove {id}")).await;
    rig.cluster.nodes[0].wait_for_exit(DEADLINE).await;
    rig.all_have("old=1").await;

    for flags in [&[][..], &["--initial-cluster-token=staging"]] {
        for at in rig.cluster.running() {
            rig.cluster.nodes[at].kill();
        }
        rig.cluster.wipe(0);
        rig.cluster.nodes[0].add_flags(flags.iter().copied());
        rig.cluster.nodes[0].start_again();
        rig.cluster.ready().await;
        rig.put(0, "other=1").await;

        rig.cluster.nodes[1].start_again();
        rig.cluster.ready().await;
        assert_eq!(rig.pairs_at(rig.url(1)).await, "old=1");
        assert_eq!(rig.pairs_at(rig.url(0)).await, "other=1");
    }
}
