//! Partitions: a leader that is cut off during a membership change, and an interrupted snapshot.

use std::sync::atomic::{AtomicUsize, Ordering};

use kv_node::{Change, ProposeError};

use super::{
    switches::{Passage, Switches, port},
    *,
};

const NODES: usize = 5;
/// After how many reads and writes on its connections the leader is cut off. Heartbeats count as well, so with the
/// largest numbers the change is already complete.
const CUT_AFTER: [usize; 8] = [0, 10, 20, 30, 40, 60, 80, 120];

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_cut_off_in_the_middle_of_a_change_leaves_one_membership() {
    let switches = Switches::default();
    let launcher = Launcher::new(NODES + 1)
        .joining(NODES)
        .behind(&switches)
        .with_settings(|_, settings| settings.autopilot.reap_after = None);
    let nodes = launcher.found().await;
    put_during_elections(&nodes[0], "first").await;
    let all_announced = || {
        nodes[0]
            .node
            .members()
            .iter()
            .filter(|m| !m.client_urls.is_empty())
            .count()
            == NODES
    };
    until("all announced", all_announced).await;

    for (round, cut_after) in CUT_AFTER.into_iter().enumerate() {
        until("a leader", || leader_of(&nodes, None).is_some()).await;
        let leader = leader_of(&nodes, None).unwrap();
        // Add a member that never starts, or remove it again: these changes do not depend on another node.
        let node = nodes[leader].node.clone();
        let places = node.members().into_iter().filter(|member| member.name.is_empty());
        let place: Vec<u64> = places.map(|member| member.id).collect();
        let change = match place.first() {
            Some(id) => Change::Remove { id: *id },
            None => Change::Add {
                peer_urls: vec![format!("http://{}", launcher.machines[NODES].peer)],
                is_learner: true,
            },
        };
        let (cut_off, uses) = (port(&launcher.machines[leader]), AtomicUsize::new(0));
        switches.set(move |from, to| {
            let is_used = from == cut_off || to == cut_off;
            match is_used && uses.fetch_add(1, Ordering::Relaxed) >= cut_after {
                true => Passage::Still,
                false => Passage::Open,
            }
        });
        let asked = tokio::spawn(async move {
            node.change_members(change, Instant::now() + Duration::from_secs(3))
                .await
        });
        until("another leader", || leader_of(&nodes, Some(leader)).is_some()).await;
        let other = leader_of(&nodes, Some(leader)).unwrap();
        put_during_elections(&nodes[other], &round.to_string()).await;
        switches.heal();
        let outcome = asked.await.unwrap();
        println!(
            "cut after {cut_after}: {:?}",
            outcome.as_ref().map(|changed| changed.id)
        );

        // After the partition, all nodes have the same membership, without a joint configuration, and the same state.
        until_equal(&nodes).await;
        until("one membership", || {
            let first = nodes[0].node.members();
            nodes
                .iter()
                .all(|up| up.node.members() == first && up.node.voters() == NODES)
        })
        .await;
        if let Ok(changed) = outcome {
            let known = nodes[other]
                .node
                .members()
                .iter()
                .any(|member| member.id == changed.id);
            assert_eq!(
                known,
                changed.members.iter().any(|member| member.id == changed.id),
                "an acknowledged change is lost"
            );
        }
    }
    stop_all(nodes).await;
}

/// With five voters, the first candidate to lead can still be replaced by another. The outcome of a write is then unknown.
async fn put_during_elections(up: &Up, value: &str) {
    let put = kv_core::Command::Put(kv_core::Put {
        key: "a".into(),
        value: value.to_owned().into(),
        ..kv_core::Put::default()
    });
    let give_up = Instant::now() + DEADLINE;
    while let Err(error) = up.node.propose(put.clone(), give_up).await {
        let is_election = matches!(error, ProposeError::NoLeader | ProposeError::LeaderLost);
        assert!(is_election && Instant::now() < give_up, "{value}: {error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Number of values of 1 MiB in the snapshot.
const VALUES: usize = 70;
/// Number of further writes, after which the log no longer reaches back to the beginning.
const SMALL_VALUES: usize = 200;
/// Bytes of the snapshot that are sent before it is cut off …
const SENT_BEFORE: usize = 40 << 20;
/// … and maximum number of bytes that may be sent twice: flow control allows this much in transit.
const IN_VAIN: usize = 25 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_is_cut_off_goes_on_where_it_was() {
    let switches = Switches::default();
    let launcher = Launcher::new(4).joining(3).behind(&switches);
    let mut nodes = launcher.found().await;
    let value = noise(1 << 20);
    for i in 0..VALUES {
        nodes[0].put(&format!("k{i}"), &value).await;
    }
    for i in 0..SMALL_VALUES {
        nodes[0].put(&format!("small{i}"), "v").await;
    }
    let is_purged = || nodes.iter().all(|up| up.node.wal().purged().is_some());
    until("purged logs", is_purged).await;
    let to = port(&launcher.machines[3]);
    switches.hold_after(to, SENT_BEFORE);
    let newcomer = launcher.start(3).await;
    until("more than half of the snapshot", || {
        switches.sent_bytes(to) > SENT_BEFORE
    })
    .await;
    assert_eq!(
        newcomer.node.store().keys(),
        0,
        "the snapshot has already arrived"
    );
    switches.cut_off(to);
    switches.until_closed(to).await;
    assert_eq!(
        newcomer.node.store().keys(),
        0,
        "an incomplete snapshot was installed"
    );
    nodes[0].put("meanwhile", "1").await;
    switches.heal();
    nodes.push(newcomer);
    until("the whole snapshot", || {
        nodes[3].node.store().keys() == VALUES + SMALL_VALUES + 1
    })
    .await;
    let sent_bytes = switches.sent_bytes(to);
    assert!(
        sent_bytes < (VALUES << 20) + IN_VAIN,
        "{sent_bytes} bytes: the transfer started from the beginning"
    );
    until_equal(&nodes).await;
    stop_all(nodes).await;
}
