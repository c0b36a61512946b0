//! What a node that has just started tells its clients.
//!
//! The simulation has the tests about the order of events: `tests/sim/src/scenarios/progress.rs`.

use kv_proto::etcdserverpb::{MemberListRequest, cluster_client::ClusterClient};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn the_first_list_of_members_has_the_urls_of_the_node_that_makes_it() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 4);
    let start_and_list = async |i: usize| {
        let mut config = machines[i].config(&format!("n{i}"), dynamic(&machines, 3));
        config.limits.request_timeout = DEADLINE;
        config.election_timeout_ms = 2000;
        let up = start(config).await;
        let url = format!("http://{}", machines[i].client);
        let mut cluster = ClusterClient::connect(url.clone()).await.unwrap();
        let listed = cluster.member_list(MemberListRequest::default()).await;
        let members = listed.unwrap().into_inner().members;
        assert!(
            members
                .iter()
                .any(|member| member.client_ur_ls == [url.clone()]),
            "{members:?}"
        );
        up
    };
    let mut nodes = futures::future::join_all((0..3).map(&start_and_list)).await;
    nodes.push(start_and_list(3).await);
    futures::future::join_all(nodes.into_iter().map(Up::stop)).await;
}
