//! Members that start with restored, empty or foreign disks must not cause the loss of a write.
//!
//! Otherwise the history could fork. `salvage_pairs` reads the keys and values in a stopped
//! member's data directory.

use quorate_harness::{DEADLINE, Launcher, eventually, put};

use super::fixture::{FORK_STATUS_PREFIX, ForkFixture, command_from_docs};

#[tokio::test]
async fn one_member_is_restored_as_in_the_manual() {
    let mut fixture = ForkFixture::start(Launcher::new(3)).await;
    let [leader, _, restored] = fixture.leader_and_followers().await;
    let id = fixture.member_status(restored).await["id"]
        .as_str()
        .unwrap()
        .to_owned();

    fixture.snapshot_data_dir(restored).await;
    fixture.put_pairs(leader, "a=1").await;
    fixture.cluster.nodes[restored].kill();
    fixture.roll_back_data_dir(restored);

    fixture.move_data_dir_aside(restored).await;
    fixture
        .run_on_member(
            leader,
            &command_from_docs("quorate member remove").replace("ID", &id),
        )
        .await;
    fixture
        .add_member_and_start(restored, leader, &fixture.member_add_command(restored))
        .await;
    fixture.assert_healthy_and_serves("a=1").await;
}

#[tokio::test]
async fn the_whole_cluster_is_restored_as_in_the_manual() {
    let mut fixture = ForkFixture::start(Launcher::new(3)).await;
    let [leader, other_follower, newest_disk] = fixture.leader_and_followers().await;
    // The disks are copied at different times, and none of the copies has `c=3`.
    fixture.snapshot_data_dir(leader).await;
    fixture.put_pairs(leader, "a=1").await;
    fixture.snapshot_data_dir(other_follower).await;
    fixture.put_pairs(leader, "b=2").await;
    fixture.assert_all_serve("a=1 b=2").await;
    fixture.snapshot_data_dir(newest_disk).await;
    fixture.put_pairs(leader, "c=3").await;

    fixture.cluster.kill_all();
    for index in 0..3 {
        fixture.roll_back_data_dir(index);
    }
    // The member with the newest disk starts first, so that the cluster keeps its writes.
    fixture.cluster.nodes[newest_disk].start_or_restart();
    let status_command =
        command_from_docs("quorate endpoint status").replace("URL", fixture.url(newest_disk));
    fixture
        .wait_until_member_is_listed(newest_disk, &status_command)
        .await;
    fixture.cluster.nodes[leader].start_or_restart();
    fixture.cluster.nodes[other_follower].start_or_restart();
    fixture.assert_healthy_and_serves("a=1 b=2").await;
}

#[tokio::test]
async fn older_disks_do_not_outvote_an_intact_member() {
    let mut fixture = ForkFixture::start(Launcher::new(3)).await;
    let [leader, intact, stopped] = fixture.leader_and_followers().await;
    fixture.snapshot_data_dir(leader).await;
    fixture.cluster.nodes[stopped].kill();
    fixture.put_pairs(leader, "a=1 b=2").await;
    fixture.assert_all_serve("a=1 b=2").await;

    // After the leader's rollback, two of the three members lack `a` and `b`.
    fixture.cluster.nodes[leader].kill();
    fixture.roll_back_data_dir(leader);
    fixture.cluster.nodes[leader].start_or_restart();
    fixture.cluster.nodes[stopped].start_or_restart();

    // Wait for `stopped` only. If a busy machine has caused an election, the restored member is
    // recognized as an older copy, and exits.
    let readyz_url = format!("{}/readyz", fixture.url(stopped));
    fixture.cluster.nodes[stopped]
        .wait_until_url_succeeds(&readyz_url)
        .await;
    fixture.put_pairs(stopped, "c=3").await;
    for index in [stopped, intact] {
        assert_eq!(fixture.read_pairs(fixture.url(index)).await, "a=1 b=2 c=3");
    }

    let url = fixture.url(leader).to_owned();
    let client = fixture.cluster.client_of([leader]);
    let mut is_alive = true;
    eventually("the restored member catches up or exits", || {
        is_alive = fixture.cluster.nodes[leader].is_alive();
        let has_exited = !is_alive;
        let status = client.status(&url);
        async move {
            let revision = status
                .await
                .ok()
                .and_then(|status| Some(status.header?.revision));
            // The three puts have the revisions 2 to 4.
            (has_exited || revision == Some(4))
                .then_some(())
                .ok_or(format!("{revision:?}"))
        }
    })
    .await;

    if is_alive {
        assert_eq!(fixture.read_pairs(&url).await, "a=1 b=2 c=3")
    } else {
        assert!(fixture.cluster.nodes[leader].log().contains("older copy"))
    }
}

/// Two members bootstrap a new cluster on empty disks while the first one, which has `old=1`, is
/// down.
async fn rebootstrap_majority(launcher: Launcher) -> ForkFixture {
    let mut fixture = ForkFixture::start(launcher).await;
    fixture.put_pairs(0, "old=1").await;
    fixture.assert_all_serve("old=1").await;

    fixture.cluster.kill_all();
    for index in [1, 2] {
        fixture.cluster.wipe(index);
    }
    for index in [1, 2] {
        fixture.cluster.nodes[index].start_or_restart();
    }

    fixture.cluster.ready().await;
    fixture.put_pairs(1, "new=1").await;
    fixture
}

/// Starts the survivor of `rebootstrap_majority`, which is the first member. Checks that it serves
/// nothing, keeps its data, and does not disturb the new cluster.
async fn assert_survivor_is_isolated(mut fixture: ForkFixture) {
    fixture.cluster.nodes[0].start_or_restart();
    for index in [1, 0] {
        let status = fixture
            .wait_for_output(index, "quorate status", FORK_STATUS_PREFIX)
            .await;
        println!("{status}");
        assert_eq!(status.matches("error:").count(), 1, "{status}");
        assert!(status.contains("`quorate member add n1 "), "{status}");
    }

    fixture.assert_rejects_reads(0).await;
    assert_eq!(
        fixture
            .run_on_member(1, "quorate alarm list -w simple")
            .await,
        ""
    );
    fixture.run_on_member(1, "quorate put new 2").await;

    let old_dir = fixture.move_data_dir_aside(0).await;
    fixture.assert_all_serve("new=2").await;
    assert_eq!(fixture.salvage_pairs(&old_dir).await, "old=1");
}

#[tokio::test]
async fn survivor_does_not_join_a_rebootstrapped_cluster() {
    assert_survivor_is_isolated(rebootstrap_majority(Launcher::new(3)).await).await;
}

#[tokio::test]
async fn rebootstrapped_cluster_sends_the_survivor_no_snapshot() {
    // The count is high enough for the first purge of the log to pass the survivor's entries. A
    // second purge would wait a minute for the snapshot that the absent survivor needs.
    let fixture = rebootstrap_majority(Launcher::new(3).flags(["--snapshot-count=100"])).await;

    // Each transfer raises the term. Once it exceeds that of the survivor, nothing in Raft itself
    // rejects the snapshot.
    for index in [1, 2, 1, 2] {
        let id = fixture.member_status(index).await["id"]
            .as_str()
            .unwrap()
            .to_owned();
        let leader = fixture.cluster.agreed_leader().await;
        fixture
            .run_on_member(leader, &format!("quorate move-leader {id}"))
            .await;
    }

    let client = fixture.cluster.client_of([1, 2]);
    eventually("purged logs", || async {
        for _ in 0..20 {
            put(&client, "new", "")
                .await
                .map_err(|error| error.to_string())?;
        }
        for index in [1, 2] {
            let log = &fixture.member_status(index).await["node"]["log"];
            // The logs must begin well after the few entries that the survivor has.
            if log["first"].as_u64() < Some(30) {
                return Err(log.to_string());
            }
        }
        Ok(())
    })
    .await;

    assert_survivor_is_isolated(fixture).await;
}

#[tokio::test]
async fn survivor_with_join_keeps_its_data_beside_a_rebootstrapped_cluster() {
    let initial_size = 2;
    let mut fixture = rebootstrap_majority(Launcher::new(3).joining(initial_size)).await;
    fixture.cluster.nodes[0].start_or_restart();
    eventually("the survivor reports the other cluster", || async {
        let output = fixture
            .run_unchecked(fixture.url(0), "quorate status")
            .await
            .stdout;
        let status = String::from_utf8_lossy(&output).into_owned();
        status
            .contains("[other-cluster]")
            .then_some(())
            .ok_or(status)
    })
    .await;
    fixture.assert_rejects_reads(0).await;
    fixture.cluster.nodes[0].terminate(DEADLINE).await;

    fixture.assert_all_serve("new=1").await;
    assert_eq!(fixture.salvage_pairs(fixture.data_dir(0)).await, "old=1");
}

#[tokio::test]
async fn foreign_node_does_not_keep_the_majority_from_starting() {
    let mut foreign = Launcher::new(1).named("stranger").start().await;
    foreign.kill_all();
    let mut fixture = ForkFixture::start(Launcher::new(3)).await;
    fixture.put_pairs(0, "a=1").await;
    fixture.cluster.kill_all();

    // Start the unrelated node at the addresses of the first member.
    let replaced_member = &fixture.cluster.members[0];
    foreign.nodes[0].program().arguments = vec![
        "node".to_owned(),
        format!("--name={}", foreign.members[0].name),
        format!("--data-dir={}", foreign.members[0].data_dir.display()),
        format!("--listen-client-urls={}", replaced_member.client_url),
        format!("--listen-peer-urls={}", replaced_member.peer_url),
    ];
    foreign.start_all();
    foreign.nodes[0]
        .wait_until_url_succeeds(&format!("{}/readyz", replaced_member.client_url))
        .await;

    // At first, the restarted member can reach only the node with the foreign disk.
    fixture.cluster.nodes[1].start_or_restart();
    fixture
        .wait_until_member_is_listed(1, "quorate endpoint status")
        .await;
    fixture.cluster.nodes[2].start_or_restart();
    fixture.assert_all_serve("a=1").await;
    fixture
        .wait_for_output(1, "quorate status", "[other-cluster]")
        .await;

    for index in [1, 2] {
        let log = fixture.cluster.nodes[index].log();
        assert!(
            !log.contains("empty one") && !log.contains("empty data directory"),
            "{log}"
        );
    }
}
