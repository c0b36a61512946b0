//! A follower that asks for a read index confirms the leader itself, but only if the two are a
//! quorum.

use kv_proto::peer::{ReadIndexRequest, peer_client::PeerClient};

use super::{Cluster, simulate, stop_all, until_leader};

#[test]
fn one_term_ack_of_three_voters_replaces_the_heartbeats() {
    simulate(async |world| {
        let cluster = Cluster::new(world, 3, 3).with_flags("--election-timeout=1500");
        let nodes = cluster.found().await;
        nodes[0].put("a", "1").await;
        let leader = until_leader(&nodes).await;
        // The leader never hears of a later term, and no heartbeat is answered.
        cluster.cut(|_, _| true);
        let ids = nodes[leader].node.identity();
        let term = nodes[leader].node.term();
        let client = PeerClient::new(nodes[leader].running.peers());
        let ask = async |member: u64, term: u64| {
            let mut request = tonic::Request::new(ReadIndexRequest {});
            let headers = request.metadata_mut();
            headers.insert("quorate-cluster-id", ids.cluster_id.into());
            headers.insert("quorate-target-id", ids.member_id.into());
            headers.insert("quorate-source-id", member.into());
            headers.insert("quorate-witness-term", term.into());
            client.clone().read_index(request).await.is_ok()
        };
        let follower = nodes[(leader + 1) % 3].id();
        let stranger = follower ^ 1;
        let answers = tokio::join!(
            ask(follower, term),
            ask(follower, term + 1),
            ask(stranger, term)
        );
        assert_eq!(answers, (true, false, false));
        cluster.heal();
        stop_all(nodes).await;
    });
}
