//! Priorities decide which member leads.
//!
//! The simulation has the tests about the order of events:
//! `tests/sim/src/scenarios/leader_transfer.rs`.

use crate::common::{Launcher, TestNode, stop_all, wait_until, wait_until_ready};

/// Sets the leader priority of the member with this hexadecimal ID, and returns the HTTP status.
async fn set_priority(launcher: &Launcher, member: &str, priority: &str) -> u16 {
    let address = &launcher.machines[0].client_address;
    wait_until_ready(address).await;
    let url = format!("http://{address}/v1/cluster/priority/{member}/{priority}");
    let response = reqwest::Client::new().post(url).send().await;
    response.unwrap().status().as_u16()
}

fn hex_member_id(test_node: &TestNode) -> String {
    format!("{:x}", test_node.node.identity().member_id)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_highest_priority_leads_and_can_be_changed() {
    let mut launcher = Launcher::new(3);
    for (flags, priority) in launcher.flags.iter_mut().zip([0, 0, 1]) {
        flags.push(format!("--leader-priority={priority}"));
    }
    let nodes = launcher.start_cluster().await;
    wait_until("the flag counts", || nodes[2].is_leader()).await;

    let member = hex_member_id(&nodes[1]);
    let unknown_member = "1";
    // The highest valid priority is 255.
    assert_eq!(set_priority(&launcher, &member, "256").await, 400);
    assert_eq!(set_priority(&launcher, unknown_member, "2").await, 404);
    assert_eq!(set_priority(&launcher, &member, "2").await, 204);
    wait_until("the change counts", || nodes[1].is_leader()).await;
    stop_all(nodes).await;
}
