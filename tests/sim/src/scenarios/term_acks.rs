//! A follower's request for a read index also confirms that the leader still leads. If the two form
//! a quorum, the leader can respond without a round of heartbeats.
//!
//! The confirmation is called a term ack: the follower sends its current term in the header
//! `quorate-witness-term`, which the leader counts like a response to a heartbeat.

use kv_proto::peer::{ReadIndexRequest, peer_client::PeerClient};

use super::{TestCluster, simulate, stop_all, wait_for_leader};

#[test]
fn follower_term_ack_confirms_leader_of_three_without_heartbeats() {
    simulate(async |world| {
        let node_count = 3;
        let initial_member_count = 3;
        let cluster = TestCluster::new(world, node_count, initial_member_count)
            .with_flags("--election-timeout=1500");
        let nodes = cluster.bootstrap().await;
        nodes[0].put("a", "1").await;
        let leader = wait_for_leader(&nodes).await;

        // The leader never hears of a later term, and no heartbeat is answered.
        cluster.cut(|_from, _to| true);
        let identity = nodes[leader].node.identity();
        let term = nodes[leader].node.term();
        // This client calls the leader's peer service directly, and bypasses the cut network.
        let client = PeerClient::new(nodes[leader].running.peers());
        let is_read_index_granted = async |member: u64, term: u64| {
            let mut request = tonic::Request::new(ReadIndexRequest {});
            let headers = request.metadata_mut();
            headers.insert("quorate-cluster-id", identity.cluster_id.into());
            headers.insert("quorate-target-id", identity.member_id.into());
            headers.insert("quorate-source-id", member.into());
            headers.insert("quorate-witness-term", term.into());
            client.clone().read_index(request).await.is_ok()
        };

        let follower = nodes[(leader + 1) % 3].id();
        let non_member = follower ^ 1;
        // Only an ack from a member, and for the leader's term, counts.
        let results = tokio::join!(
            is_read_index_granted(follower, term),
            is_read_index_granted(follower, term + 1),
            is_read_index_granted(non_member, term)
        );
        assert_eq!(results, (true, false, false));

        cluster.heal();
        stop_all(nodes).await;
    });
}
