//! A recovery or a wiped machine neither leaves two clusters serving, nor stops the real one.
//!
//! A member is *fenced* when it learns that `quorate recover` has replaced its cluster: it exits,
//! and does not start again. The fixture addresses nodes by index, and shows their data as
//! `key=value` pairs.

use std::path::Path;

use kv_process::child::Signal;
use quorate_harness::{DEADLINE, Launcher};

use super::fixture::ForkFixture;

const FENCED_MESSAGE: &str = "this member's cluster was replaced";

/// Creates a cluster in `target_dir` from the data of the first of three members.
async fn recover(fixture: &ForkFixture, survivor_dir: &Path, target_dir: &Path) {
    let survivor_dir = survivor_dir.display();
    let target_dir = target_dir.display();
    fixture
        .run_on_member(
            0,
            &format!("quorate recover {survivor_dir} --lost n2,n3 --into {target_dir} --yes"),
        )
        .await;
}

/// Replaces the first member with a recovered one, and writes `new=1` there.
async fn recover_in_place(fixture: &mut ForkFixture) {
    let old_dir = fixture.move_data_dir_aside(0).await;
    recover(fixture, &old_dir, fixture.data_dir(0)).await;

    let readyz_url = format!("{}/readyz", fixture.url(0));
    fixture.cluster.nodes[0].start_or_restart();
    fixture.cluster.nodes[0]
        .wait_until_url_succeeds(&readyz_url)
        .await;
    fixture.put_pairs(0, "new=1").await;
}

async fn start_with_old_key(launcher: Launcher) -> ForkFixture {
    let mut fixture = ForkFixture::start(launcher).await;
    fixture.put_pairs(0, "old=1").await;
    fixture.assert_all_serve("old=1").await;
    fixture
}

async fn assert_fenced(fixture: &mut ForkFixture, index: usize) {
    let node = &mut fixture.cluster.nodes[index];
    assert!(!node.wait_for_exit(DEADLINE).await.success());

    let log = node.log();
    assert!(
        log.lines().last().unwrap().contains(FENCED_MESSAGE),
        "{log}"
    );
}

/// Recovers from the fenced second member, and checks that this fences the first one, which is a
/// stopped cluster of one from an earlier recovery.
async fn assert_return_to_old_data_fences_successor(fixture: &mut ForkFixture) {
    let old_dir = fixture.move_data_dir_aside(1).await;
    let line = format!(
        "quorate recover {} --lost n1,n3 --into {} --yes",
        old_dir.display(),
        fixture.data_dir(1).display()
    );
    fixture.run_on_member(1, &line).await;

    let readyz_url = format!("{}/readyz", fixture.url(1));
    fixture.cluster.nodes[1].start_or_restart();
    fixture.cluster.nodes[1]
        .wait_until_url_succeeds(&readyz_url)
        .await;

    fixture.cluster.nodes[0].start_or_restart();
    assert_fenced(fixture, 0).await;
    assert_eq!(fixture.read_pairs(fixture.url(1)).await, "old=1");
}

/// A cluster with `old=1` that the first member has created alone, and the second one has joined.
async fn grow_to_two_members() -> ForkFixture {
    let node_count = 2;
    let mut fixture = ForkFixture::start_first_node_only(node_count).await;
    fixture.put_pairs(0, "old=1").await;
    let via_member = 0;
    fixture
        .add_member_and_start(1, via_member, &fixture.member_add_command(1))
        .await;
    fixture.assert_all_serve("old=1").await;
    fixture
}

#[tokio::test]
async fn lost_members_that_kept_running_are_fenced_permanently_and_keep_their_data() {
    // `joining` starts the nodes with `--join` and this `--bootstrap-expect`.
    let initial_size = 3;
    let mut fixture = start_with_old_key(Launcher::new(3).joining(initial_size)).await;
    fixture.pause(1).await;
    fixture.pause(2).await;
    fixture.cluster.nodes[0].kill();
    recover_in_place(&mut fixture).await;

    for index in [1, 2] {
        fixture.cluster.nodes[index].signal(Signal::CONT);
    }
    for index in [1, 2] {
        assert_fenced(&mut fixture, index).await;
    }
    assert_eq!(fixture.read_pairs(fixture.url(0)).await, "new=1 old=1");

    // The fence is permanent: it holds after a restart, even while the recovered member is down.
    fixture.cluster.nodes[0].kill();
    fixture.cluster.nodes[1].start_or_restart();
    assert_fenced(&mut fixture, 1).await;
    let pairs_on_disk = fixture.salvage_pairs(fixture.data_dir(1)).await;
    assert_eq!(pairs_on_disk, "old=1");

    assert_return_to_old_data_fences_successor(&mut fixture).await;
}

#[tokio::test]
async fn a_return_to_old_data_fences_a_cluster_of_one_with_static_flags() {
    let mut fixture = start_with_old_key(Launcher::new(3)).await;
    fixture.cluster.kill_all();
    recover_in_place(&mut fixture).await;
    fixture.cluster.nodes[1].start_or_restart();
    assert_fenced(&mut fixture, 1).await;

    fixture.cluster.nodes[0].kill();
    assert_return_to_old_data_fences_successor(&mut fixture).await;
}

#[tokio::test]
async fn a_member_that_joined_the_recovered_cluster_fences_a_lost_one() {
    let mut fixture = start_with_old_key(Launcher::new(3)).await;
    fixture.cluster.kill_all();
    recover_in_place(&mut fixture).await;
    fixture.cluster.wipe(1);
    let via_member = 0;
    fixture
        .add_member_and_start(1, via_member, &fixture.member_add_command(1))
        .await;
    fixture.assert_all_serve("new=1 old=1").await;

    // With the recovered member down, only the one that joined can fence the lost member.
    fixture.cluster.nodes[0].kill();
    fixture.cluster.nodes[2].start_or_restart();
    assert_fenced(&mut fixture, 2).await;
}

#[tokio::test]
async fn a_practice_recovery_does_not_fence_production() {
    let mut fixture = start_with_old_key(Launcher::new(3)).await;
    fixture.cluster.kill_all();

    // Recover into a separate node, whose flags still name a production member.
    let initial_size = 1;
    let mut practice = Launcher::new(1).joining(initial_size).prepare();
    recover(&fixture, fixture.data_dir(0), &practice.members[0].data_dir).await;
    practice.nodes[0].add_flags([format!("--join={}", fixture.cluster.members[1].peer_url)]);
    practice.start_all();
    practice.ready().await;

    fixture.cluster.nodes[1].start_or_restart();
    fixture.cluster.nodes[2].start_or_restart();
    fixture.assert_all_serve("old=1").await;

    // At a restart, the practice node contacts the production member named in its flags.
    practice.kill_all();
    practice.start_all();
    practice.ready().await;
    fixture.cluster.nodes[0].start_or_restart();
    fixture.assert_healthy_and_serves("old=1").await;
}

#[tokio::test]
async fn a_wiped_initial_member_creates_no_cluster_while_a_later_member_runs() {
    let mut fixture = grow_to_two_members().await;
    fixture.cluster.nodes[0].kill();
    fixture.cluster.wipe(0);

    fixture.cluster.nodes[0].start_or_restart();
    fixture.cluster.nodes[0]
        .wait_until_logged("not creating a new cluster")
        .await;
    assert!(!fixture.data_dir(0).join("store").exists());
}

#[tokio::test]
async fn a_wiped_machine_in_the_flags_does_not_stop_a_cluster_that_has_moved() {
    let mut fixture = grow_to_two_members().await;
    let id = fixture.member_status(0).await["id"]
        .as_str()
        .unwrap()
        .to_owned();
    fixture
        .run_on_member(1, &format!("quorate member remove {id}"))
        .await;
    fixture.cluster.nodes[0].wait_for_exit(DEADLINE).await;
    fixture.assert_all_serve("old=1").await;

    // The wiped machine creates a new cluster, first with the same cluster ID and then with
    // another.
    for flags in [&[][..], &["--initial-cluster-token=staging"]] {
        for index in fixture.cluster.running() {
            fixture.cluster.nodes[index].kill();
        }
        fixture.cluster.wipe(0);
        fixture.cluster.nodes[0].add_flags(flags.iter().copied());
        fixture.cluster.nodes[0].start_or_restart();
        fixture.cluster.ready().await;
        fixture.put_pairs(0, "other=1").await;

        fixture.cluster.nodes[1].start_or_restart();
        fixture.cluster.ready().await;
        assert_eq!(fixture.read_pairs(fixture.url(1)).await, "old=1");
        assert_eq!(fixture.read_pairs(fixture.url(0)).await, "other=1");
    }
}
