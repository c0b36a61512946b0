//! A second process on a copy of a member's disks, at another address.

use std::{sync::Arc, time::Duration};

use http::Request;
use kv_node::{Env, Transport};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::{body::Body, transport::Endpoint};
use tower::{ServiceExt, service_fn};

use super::{
    RunningNode, STEP_TIMEOUT, TestCluster, simulate, stop_all, wait_for_leader,
    wait_until_converged,
};
use crate::net::{Host, Net};

const MEMBER_COUNT: usize = 3;
/// The machines of the members, and a spare one.
const MACHINE_COUNT: usize = MEMBER_COUNT + 1;
const SPARE: Host = 3;
/// The member that is killed in the tests of stale host names.
const KILLED: Host = 2;
const DUPLICATE_ERROR: &str = "a member must not run twice";

/// Puts a copy of a member on the spare machine, whose flags name no other node.
fn copy_to_spare(cluster: &mut TestCluster, original: Host) {
    let disks = cluster.machine(original).copy_disks();
    cluster.machine(SPARE).restore_disks(disks);
    let address = Net::peer_url(SPARE).replace("http://", "");
    cluster.add_flags(SPARE, &format!("--name=n{original} --join={address}"));
}

async fn bootstrap_with_key(cluster: &TestCluster) -> Vec<RunningNode> {
    let nodes = cluster.bootstrap().await;
    nodes[0].put("a", "1").await;
    wait_until_converged(&nodes).await;
    nodes
}

#[test]
fn a_copy_that_reaches_the_member_does_not_start() {
    simulate(async |world| {
        let mut cluster = TestCluster::new(world, MACHINE_COUNT, MEMBER_COUNT);
        let nodes = bootstrap_with_key(&cluster).await;
        let members = nodes[0].node.members();

        for original in 0..MEMBER_COUNT {
            copy_to_spare(&mut cluster, original);
            let error = cluster.run_until_error(SPARE).await;
            assert!(error.contains(DUPLICATE_ERROR), "{error}");
            assert_eq!(nodes[0].node.members(), members);
        }
        stop_all(nodes).await;
    });
}

#[test]
fn a_copy_that_reaches_only_the_other_members_causes_no_election() {
    simulate(async |world| {
        let mut cluster = TestCluster::new(world, MACHINE_COUNT, MEMBER_COUNT);
        let nodes = bootstrap_with_key(&cluster).await;
        let leader = &nodes[wait_for_leader(&nodes).await];
        let state = || (leader.node.members(), leader.node.status().term);
        let before = state();

        for original in 0..MEMBER_COUNT {
            copy_to_spare(&mut cluster, original);
            cluster.cut(|from, to| from == SPARE || to == SPARE);
            let copy = cluster.start(SPARE).await;
            // Many election timeouts pass, in which the isolated copy must not campaign.
            sleep(Duration::from_secs(4)).await;

            // The copy now reaches all members except the one that it duplicates.
            cluster.cut(|from, to| (from, to) == (SPARE, original));
            let error = timeout(STEP_TIMEOUT, copy.node.failed()).await.unwrap();
            assert!(error.contains(DUPLICATE_ERROR), "{error}");
            copy.stop().await;
            assert_eq!(state(), before);
        }
        stop_all(nodes).await;
    });
}

#[test]
fn a_copy_takes_over_from_a_member_that_has_stopped() {
    simulate(async |world| {
        let mut cluster = TestCluster::new(world, MACHINE_COUNT, MEMBER_COUNT);
        let mut nodes = bootstrap_with_key(&cluster).await;
        let original = 2;
        nodes.remove(original).stop().await;
        copy_to_spare(&mut cluster, original);

        nodes.push(cluster.start(SPARE).await);
        cluster.wait_until_ready(SPARE).await;
        assert_eq!(nodes[2].get("a").await.unwrap(), "1");
        stop_all(nodes).await;
    });
}

#[test]
fn all_members_swap_their_addresses() {
    simulate(async |world| {
        let machine_count = MEMBER_COUNT;
        let cluster = TestCluster::with_discovery(world, machine_count, MEMBER_COUNT);
        stop_all(bootstrap_with_key(&cluster).await).await;
        // Each machine gets the disks of the next one.
        let rotated = [1, 2, 0].map(|host| cluster.machine(host).copy_disks());
        for (host, disks) in rotated.into_iter().enumerate() {
            cluster.machine(host).restore_disks(disks);
        }

        let nodes = cluster.start_all(0..MEMBER_COUNT).await;
        for server in &nodes {
            cluster.wait_until_ready(server.host()).await;
            assert_eq!(server.get("a").await.unwrap(), "1");
        }
        stop_all(nodes).await;
    });
}

/// Where calls arrive. The index of each array is the machine that a call is addressed to, and the
/// value is the machine that receives it.
#[derive(Clone, Copy)]
struct Routes {
    /// Raft's calls, which use open connections.
    raft: [Host; MACHINE_COUNT],
    /// Calls of the peers' `Control` service, each of which looks up the host name again.
    control: [Host; MACHINE_COUNT],
}

/// Makes a node send each peer call to the machine that `routes` names at the time of the call.
fn install_routes(env: &mut Env, routes: Arc<Mutex<Routes>>) {
    let dial = env.dial.clone();
    env.dial = Arc::new(move |endpoint, connector| {
        let endpoints =
            [0, 1, 2, SPARE].map(|host| Endpoint::from_shared(Net::peer_url(host)).unwrap());
        let target = endpoints
            .iter()
            .position(|candidate| candidate.uri() == endpoint.uri())
            .unwrap();
        let transports = endpoints.map(|endpoint| dial(endpoint, connector.clone()));
        let routes = routes.clone();

        Transport::new(service_fn(move |request: Request<Body>| {
            let Routes { raft, control } = *routes.lock();
            let is_control = request
                .uri()
                .path()
                .starts_with("/quorate.peer.v1.Control/");
            let hosts = if is_control { control } else { raft };
            transports[hosts[target]].clone().oneshot(request)
        }))
    });
}

/// A new container gets the directory and the IP address of a killed one. After the leader has
/// connected to it, the host name in the membership resolves to `name_target` instead.
fn assert_member_moves_with_stale_host_name(name_target: Host) {
    simulate(async |world| {
        let direct = [0, 1, KILLED, SPARE];
        let routes = Arc::new(Mutex::new(Routes {
            raft: direct,
            control: direct,
        }));
        let shared = routes.clone();
        let mut cluster = TestCluster::new(world, MACHINE_COUNT, MEMBER_COUNT)
            .with_env(move |env| install_routes(env, shared.clone()));

        let mut nodes = bootstrap_with_key(&cluster).await;
        nodes.remove(KILLED).kill().await;
        copy_to_spare(&mut cluster, KILLED);

        // Raft's calls reach the moved member, but all control calls go to the killed machine. So
        // the member answers the leader before it can announce its new address.
        *routes.lock() = Routes {
            raft: [0, 1, SPARE, SPARE],
            control: [KILLED; MACHINE_COUNT],
        };
        nodes.push(cluster.start(SPARE).await);
        nodes[0].put("a", "2").await;
        wait_until_converged(&nodes).await;

        // Control calls work again, except that the killed member's name leads to `name_target`.
        // The member must still succeed in announcing its new address.
        routes.lock().control = [0, 1, name_target, SPARE];
        cluster.wait_until_ready(SPARE).await;
        let members = nodes[wait_for_leader(&nodes).await].node.members();
        let moved = members
            .iter()
            .find(|member| member.id == nodes[2].id())
            .unwrap();
        assert_eq!(moved.peer_urls, [Net::peer_url(SPARE)]);
        stop_all(nodes).await;
    });
}

#[test]
fn a_member_moves_although_its_host_name_leads_to_another_node() {
    let running_member = 0;
    assert_member_moves_with_stale_host_name(running_member);
}

#[test]
fn a_member_moves_although_its_host_name_leads_to_a_stopped_machine() {
    assert_member_moves_with_stale_host_name(KILLED);
}
