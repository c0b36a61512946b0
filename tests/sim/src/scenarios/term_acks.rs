//! A follower that asks for a read index confirms the leader itself, but only if the two are a
//! quorum.
//!
//! The follower does so with a term ack: it sends its current term in the header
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
        let client = PeerClient::new(nodes[leader].running.peers());
        let request_read_index = async |member: u64, term: u64| {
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
        let results = tokio::join!(
            request_read_index(follower, term),
            request_read_index(follower, term + 1),
            request_read_index(non_member, term)
        );
        assert_eq!(results, (true, false, false));

        cluster.heal();
        stop_all(nodes).await;
    });
}
