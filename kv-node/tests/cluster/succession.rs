//! Who leads: priorities, and a leader that cannot be called. The simulation has the other faults.

use crate::common::{
    Launcher, Up, leader_of, stop_all,
    switches::{Passage, Switches, port},
    until, until_ready,
};

async fn set_priority(launcher: &Launcher, member: &str, priority: &str) -> u16 {
    let address = &launcher.machines[0].client;
    until_ready(address).await;
    let url = format!("http://{address}/v1/cluster/priority/{member}/{priority}");
    let response = reqwest::Client::new().post(url).send().await;
    response.unwrap().status().as_u16()
}

fn id(up: &Up) -> String {
    format!("{:x}", up.node.identity().member_id)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_highest_priority_leads_and_can_be_changed() {
    let mut launcher = Launcher::new(3);
    for (flags, priority) in launcher.flags.iter_mut().zip([0, 0, 1]) {
        flags.push(format!("--leader-priority={priority}"));
    }
    let nodes = launcher.found().await;
    until("the flag counts", || nodes[2].leads()).await;

    assert_eq!(set_priority(&launcher, &id(&nodes[1]), "256").await, 400);
    assert_eq!(set_priority(&launcher, "1", "2").await, 404);
    assert_eq!(set_priority(&launcher, &id(&nodes[1]), "2").await, 204);
    until("the change counts", || nodes[1].leads()).await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_accepts_no_connections_hands_over() {
    let switches = Switches::default();
    let launcher = Launcher::new(3).behind(&switches);
    let nodes = launcher.found().await;
    nodes[0].put("key", "value").await;
    until("there is a leader", || leader_of(&nodes, None).is_some()).await;
    let leader = leader_of(&nodes, None).unwrap();
    let closed = port(&launcher.machines[leader]);
    switches.set(move |_, to| {
        if to == closed {
            Passage::Still
        } else {
            Passage::Open
        }
    });

    let follower = &nodes[(leader + 1) % 3];
    let deadline = tokio::time::Instant::now() + crate::common::DEADLINE;
    // Its outcome depends on how soon the handover comes, but it makes the follower notice the fault.
    let _ = follower.node.read_barrier(deadline).await;
    until("another member leads", || {
        leader_of(&nodes, Some(leader)).is_some()
    })
    .await;
    assert_eq!(follower.get("key").await.unwrap(), "value");
    switches.heal();
    stop_all(nodes).await;
}
