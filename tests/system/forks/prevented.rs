//! Members that start with restored, empty or foreign disks must not cause the loss of a write.

use quorate_harness::{DEADLINE, Launcher, eventually, put};

use super::rig::{MAJORITY_AGREES, Rig, in_manual};

#[tokio::test]
async fn one_member_is_restored_as_in_the_manual() {
    let mut rig = Rig::start(Launcher::new(3)).await;
    let [leader, _, restored] = rig.roles().await;
    let id = rig.member(restored).await["id"]
        .as_str()
        .unwrap()
        .to_owned();
    rig.take_snapshot(restored).await;
    rig.put(leader, "a=1").await;
    rig.cluster.nodes[restored].kill();
    rig.restore_snapshot(restored);

    rig.move_aside(restored).await;
    rig.run(
        leader,
        &in_manual("quorate member remove").replace("ID", &id),
    )
    .await;
    rig.add_and_start(restored, leader, &rig.member_add(restored))
        .await;
    rig.is_healthy_with("a=1").await;
}

#[tokio::test]
async fn the_whole_cluster_is_restored_as_in_the_manual() {
    let mut rig = Rig::start(Launcher::new(3)).await;
    let [leader, other, newest] = rig.roles().await;
    rig.take_snapshot(leader).await;
    rig.put(leader, "a=1").await;
    rig.take_snapshot(other).await;
    rig.put(leader, "b=2").await;
    rig.all_have("a=1 b=2").await;
    rig.take_snapshot(newest).await;
    rig.put(leader, "c=3").await;

    rig.cluster.kill_all();
    (0..3).for_each(|at| rig.restore_snapshot(at));
    rig.cluster.nodes[newest].start_again();
    let shows = in_manual("quorate endpoint status").replace("URL", rig.url(newest));
    rig.until_shows(newest, &shows).await;
    rig.cluster.nodes[leader].start_again();
    rig.cluster.nodes[other].start_again();
    rig.is_healthy_with("a=1 b=2").await;
}

#[tokio::test]
async fn older_disks_do_not_outvote_an_intact_member() {
    let mut rig = Rig::start(Launcher::new(3)).await;
    let [leader, intact, stopped] = rig.roles().await;
    rig.take_snapshot(leader).await;
    rig.cluster.nodes[stopped].kill();
    rig.put(leader, "a=1 b=2").await;
    rig.all_have("a=1 b=2").await;
    rig.cluster.nodes[leader].kill();
    rig.restore_snapshot(leader);
    rig.cluster.nodes[leader].start_again();
    rig.cluster.nodes[stopped].start_again();

    // After an election on a busy machine, the restored member is recognized as an older copy, and
    // exits.
    let probe = format!("{}/readyz", rig.url(stopped));
    rig.cluster.nodes[stopped].until_ok(&probe).await;
    rig.put(stopped, "c=3").await;
    for at in [stopped, intact] {
        assert_eq!(rig.pairs_at(rig.url(at)).await, "a=1 b=2 c=3");
    }
    let url = rig.url(leader).to_owned();
    let client = rig.cluster.client_of([leader]);
    let mut is_alive = true;
    eventually("the restored member catches up or exits", || {
        is_alive = rig.cluster.nodes[leader].is_alive();
        let has_exited = !is_alive;
        let status = client.status(&url);
        async move {
            let revision = status
                .await
                .ok()
                .and_then(|status| Some(status.header?.revision));
            (has_exited || revision == Some(4))
                .then_some(())
                .ok_or(format!("{revision:?}"))
        }
    })
    .await;
    if is_alive {
        assert_eq!(rig.pairs_at(&url).await, "a=1 b=2 c=3")
    } else {
        assert!(rig.cluster.nodes[leader].log().contains("older copy"))
    }
}

/// Two members found a new cluster on empty disks while the first one, which has `old=1`, is down.
async fn refounded(launcher: Launcher) -> Rig {
    let mut rig = Rig::start(launcher).await;
    rig.put(0, "old=1").await;
    rig.all_have("old=1").await;
    rig.cluster.kill_all();
    for at in [1, 2] {
        rig.cluster.wipe(at);
    }
    for at in [1, 2] {
        rig.cluster.nodes[at].start_again();
    }
    rig.cluster.ready().await;
    rig.put(1, "new=1").await;
    rig
}

async fn the_survivor_stays_apart(mut rig: Rig) {
    rig.cluster.nodes[0].start_again();
    for at in [1, 0] {
        let status = rig
            .until_prints(at, "quorate status", MAJORITY_AGREES)
            .await;
        println!("{status}");
        assert_eq!(status.matches("error:").count(), 1, "{status}");
        assert!(status.contains("`quorate member add n1 "), "{status}");
    }
    rig.refuses_reads(0).await;
    assert_eq!(rig.run(1, "quorate alarm list -w simple").await, "");
    rig.run(1, "quorate put new 2").await;
    let old = rig.move_aside(0).await;
    rig.all_have("new=2").await;
    assert_eq!(rig.pairs_in(&old).await, "old=1");
}

#[tokio::test]
async fn a_survivor_does_not_mix_with_a_refounded_cluster() {
    the_survivor_stays_apart(refounded(Launcher::new(3)).await).await;
}

#[tokio::test]
async fn a_refounded_cluster_sends_the_survivor_no_snapshot() {
    // The first purge must go far enough: the snapshot for the absent survivor then delays the next
    // one by a minute.
    let rig = refounded(Launcher::new(3).flags(["--snapshot-count=100"])).await;
    // With a higher term than that of the survivor, nothing in Raft itself rejects the snapshot.
    for at in [1, 2, 1, 2] {
        let id = rig.member(at).await["id"].as_str().unwrap().to_owned();
        let leader = rig.cluster.agreed_leader().await;
        rig.run(leader, &format!("quorate move-leader {id}")).await;
    }
    let client = rig.cluster.client_of([1, 2]);
    eventually("purged logs", || async {
        for _ in 0..20 {
            put(&client, "new", "")
                .await
                .map_err(|error| error.to_string())?;
        }
        for at in [1, 2] {
            let log = &rig.member(at).await["node"]["log"];
            if log["first"].as_u64() < Some(30) {
                return Err(log.to_string());
            }
        }
        Ok(())
    })
    .await;
    the_survivor_stays_apart(rig).await;
}

#[tokio::test]
async fn a_survivor_with_join_keeps_its_data_beside_a_refounded_cluster() {
    let mut rig = refounded(Launcher::new(3).joining(2)).await;
    rig.cluster.nodes[0].start_again();
    eventually("the survivor reports the other cluster", || async {
        let output = rig.attempt(rig.url(0), "quorate status").await.stdout;
        let status = String::from_utf8_lossy(&output).into_owned();
        status
            .contains("[other-cluster]")
            .then_some(())
            .ok_or(status)
    })
    .await;
    rig.refuses_reads(0).await;
    rig.cluster.nodes[0].terminate(DEADLINE).await;

    rig.all_have("new=1").await;
    assert_eq!(rig.pairs_in(rig.data_dir(0)).await, "old=1");
}

#[tokio::test]
async fn a_stranger_does_not_keep_the_majority_from_starting() {
    let mut foreign = Launcher::new(1).named("stranger").start().await;
    foreign.kill_all();
    let mut rig = Rig::start(Launcher::new(3)).await;
    rig.put(0, "a=1").await;
    rig.cluster.kill_all();
    let third = &rig.cluster.members[0];
    foreign.nodes[0].program().arguments = vec![
        "node".to_owned(),
        format!("--name={}", foreign.members[0].name),
        format!("--data-dir={}", foreign.members[0].data_dir.display()),
        format!("--listen-client-urls={}", third.client_url),
        format!("--listen-peer-urls={}", third.peer_url),
    ];
    foreign.start_all();
    foreign.nodes[0]
        .until_ok(&format!("{}/readyz", third.client_url))
        .await;

    // The first member meets only the node with the foreign disk.
    rig.cluster.nodes[1].start_again();
    rig.until_shows(1, "quorate endpoint status").await;
    rig.cluster.nodes[2].start_again();
    rig.all_have("a=1").await;
    rig.until_prints(1, "quorate status", "[other-cluster]")
        .await;
    for at in [1, 2] {
        let log = rig.cluster.nodes[at].log();
        assert!(
            !log.contains("empty one") && !log.contains("empty data directory"),
            "{log}"
        );
    }
}
