//! A second process on a copy of a member's disks, at another address.

use std::{sync::Arc, time::Duration};

use http::Request;
use kv_node::{Env, internals::Transport};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::{body::Body, transport::Endpoint};
use tower::{ServiceExt, service_fn};

use super::{Cluster, DEADLINE, Up, simulate, stop_all, until_equal, until_leader};
use crate::net::{Host, Net};

const SPARE: Host = 3;
const REFUSAL: &str = "a member must not run twice";

/// Puts a copy of a member on the spare machine, whose flags name no other node.
fn copy_to_spare(cluster: &mut Cluster, original: Host) {
    let disks = cluster.machine(original).copy_disks();
    cluster.machine(SPARE).restore_disks(disks);
    let address = Net::peer_url(SPARE).replace("http://", "");
    cluster.add_flags(SPARE, &format!("--name=n{original} --join={address}"));
}

async fn found(cluster: &Cluster) -> Vec<Up> {
    let nodes = cluster.found().await;
    nodes[0].put("a", "1").await;
    until_equal(&nodes).await;
    nodes
}

#[test]
fn a_copy_that_reaches_the_member_does_not_start() {
    simulate(async |world| {
        let mut cluster = Cluster::new(world, 4, 3);
        let nodes = found(&cluster).await;
        let members = nodes[0].node.members();

        for original in 0..3 {
            copy_to_spare(&mut cluster, original);
            let refusal = cluster.refusal(SPARE).await;
            assert!(refusal.contains(REFUSAL), "{refusal}");
            assert_eq!(nodes[0].node.members(), members);
        }
        stop_all(nodes).await;
    });
}

#[test]
fn a_copy_that_reaches_only_the_other_members_causes_no_election() {
    simulate(async |world| {
        let mut cluster = Cluster::new(world, 4, 3);
        let nodes = found(&cluster).await;
        let leader = &nodes[until_leader(&nodes).await];
        let state = || (leader.node.members(), leader.node.status().term);
        let before = state();

        for original in 0..3 {
            copy_to_spare(&mut cluster, original);
            cluster.cut(|from, to| from == SPARE || to == SPARE);
            let copy = cluster.start(SPARE).await;
            sleep(Duration::from_secs(4)).await;

            cluster.cut(|from, to| (from, to) == (SPARE, original));
            let refusal = timeout(DEADLINE, copy.node.failed()).await.unwrap();
            assert!(refusal.contains(REFUSAL), "{refusal}");
            copy.stop().await;
            assert_eq!(state(), before);
        }
        stop_all(nodes).await;
    });
}

#[test]
fn a_copy_takes_over_from_a_member_that_has_stopped() {
    simulate(async |world| {
        let mut cluster = Cluster::new(world, 4, 3);
        let mut nodes = found(&cluster).await;
        nodes.remove(2).stop().await;
        copy_to_spare(&mut cluster, 2);

        nodes.push(cluster.start(SPARE).await);
        cluster.until_ready(SPARE).await;
        assert_eq!(nodes[2].get("a").await.unwrap(), "1");
        stop_all(nodes).await;
    });
}

#[test]
fn all_members_swap_their_addresses() {
    simulate(async |world| {
        let cluster = Cluster::joining(world, 3, 3);
        stop_all(found(&cluster).await).await;
        let rotated = [1, 2, 0].map(|host| cluster.machine(host).copy_disks());
        for (host, disks) in rotated.into_iter().enumerate() {
            cluster.machine(host).restore_disks(disks);
        }

        let nodes = cluster.start_all(0..3).await;
        for up in &nodes {
            cluster.until_ready(up.host()).await;
            assert_eq!(up.get("a").await.unwrap(), "1");
        }
        stop_all(nodes).await;
    });
}

/// Where calls arrive, by the machine that they are addressed to.
#[derive(Clone, Copy)]
struct Routes {
    /// Raft's calls, which use open connections.
    raft: [Host; 4],
    /// Control calls, each of which looks up the host name again.
    control: [Host; 4],
}

fn follow_routes(env: &mut Env, routes: Arc<Mutex<Routes>>) {
    let dial = env.dial.clone();
    env.dial = Arc::new(move |endpoint, connector| {
        let endpoints =
            [0, 1, 2, SPARE].map(|host| Endpoint::from_shared(Net::peer_url(host)).unwrap());
        let addressee = endpoints
            .iter()
            .position(|it| it.uri() == endpoint.uri())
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
            transports[hosts[addressee]].clone().oneshot(request)
        }))
    });
}

/// A new container gets the directory and the IP address of a killed one. After the leader has
/// connected to it, the listed host name leads to `new_owner` instead.
fn member_moves_while_its_host_name_leads_to(new_owner: Host) {
    const KILLED: Host = 2;
    simulate(async |world| {
        let direct = [0, 1, KILLED, SPARE];
        let routes = Arc::new(Mutex::new(Routes {
            raft: direct,
            control: direct,
        }));
        let shared = routes.clone();
        let mut cluster =
            Cluster::new(world, 4, 3).with_env(move |env| follow_routes(env, shared.clone()));
        let mut nodes = found(&cluster).await;
        nodes.remove(KILLED).kill().await;
        copy_to_spare(&mut cluster, KILLED);

        // The member answers the leader before it can announce its new address.
        *routes.lock() = Routes {
            raft: [0, 1, SPARE, SPARE],
            control: [KILLED; 4],
        };
        nodes.push(cluster.start(SPARE).await);
        nodes[0].put("a", "2").await;
        until_equal(&nodes).await;

        routes.lock().control = [0, 1, new_owner, SPARE];
        cluster.until_ready(SPARE).await;
        let members = nodes[until_leader(&nodes).await].node.members();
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
    member_moves_while_its_host_name_leads_to(0);
}

#[test]
fn a_member_moves_although_its_host_name_leads_to_a_stopped_machine() {
    member_moves_while_its_host_name_leads_to(2);
}
