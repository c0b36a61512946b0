//! A follower that asks for a read index confirms the leader itself, but only if the two are a quorum.

use kv_proto::peer::{ReadIndexRequest, peer_client::PeerClient};

use super::{
    switches::{Passage, Switches, port},
    *,
};

/// Returns the leader, once it has committed a write.
async fn leader(nodes: &[Up]) -> usize {
    nodes[0].put("a", "1").await;
    until("a leader", || leader_of(nodes, None).is_some()).await;
    leader_of(nodes, None).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn one_witness_of_three_voters_replaces_the_heartbeats() {
    let switches = Switches::default();
    let mut launcher = Launcher::new(3).behind(&switches);
    launcher.flags.fill(vec!["--election-timeout=1500".to_owned()]);
    let nodes = launcher.found().await;
    let leader = leader(&nodes).await;
    // The leader never hears of a later term, and no heartbeat is answered.
    switches.set(|_, _| Passage::Still);
    let (ids, term) = (nodes[leader].node.identity(), nodes[leader].node.term());
    let url = format!("http://{}", launcher.machines[leader].peer);
    let client = PeerClient::connect(url).await.unwrap();
    let ask = async |member: u64, term: u64| {
        let mut request = tonic::Request::new(ReadIndexRequest {});
        let headers = request.metadata_mut();
        headers.insert("quorate-cluster-id", ids.cluster_id.into());
        headers.insert("quorate-target-id", ids.member_id.into());
        headers.insert("quorate-source-id", member.into());
        headers.insert("quorate-witness-term", term.into());
        client.clone().read_index(request).await.is_ok()
    };
    let follower = nodes[(leader + 1) % 3].node.identity().member_id;
    let stranger = follower ^ 1;
    let answers = tokio::join!(ask(follower, term), ask(follower, term + 1), ask(stranger, term));
    assert_eq!(answers, (true, false, false));
    switches.heal();
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_five_voters_serve_no_read() {
    let switches = Switches::default();
    let launcher = Launcher::new(5).behind(&switches);
    let nodes = launcher.found().await;
    let leader = leader(&nodes).await;
    let follower = (leader + 1) % 5;
    let minority = [leader, follower].map(|at| port(&launcher.machines[at]));
    switches.set(
        move |from, to| match minority.contains(&from) == minority.contains(&to) {
            true => Passage::Open,
            false => Passage::Still,
        },
    );
    let read = nodes[follower].node.read_barrier(Instant::now() + DEADLINE).await;
    assert_eq!(read, Err(kv_node::ReadBarrierError::NoLeader));
    switches.heal();
    stop_all(nodes).await;
}
