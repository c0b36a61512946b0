//! What a node that has just started tells its clients.
//!
//! The simulation has the tests about the order of events: `tests/sim/src/scenarios/progress.rs`.

use kv_proto::etcdserverpb::{MemberListRequest, cluster_client::ClusterClient};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn first_member_list_includes_the_local_client_urls() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 4);
    let bootstrap_expect = 3;
    let start_and_check_member_list = async |i: usize| {
        let mut settings = machines[i].settings(
            &format!("n{i}"),
            dynamic_bootstrap(&machines, bootstrap_expect),
        );
        settings.limits.request_timeout = TEST_TIMEOUT;
        settings.election_timeout_ms = 2000;
        let test_node = start(settings).await;

        let url = format!("http://{}", machines[i].client_address);
        let mut cluster = ClusterClient::connect(url.clone()).await.unwrap();
        let response = cluster.member_list(MemberListRequest::default()).await;
        let members = response.unwrap().into_inner().members;
        assert!(
            members
                .iter()
                .any(|member| member.client_ur_ls == [url.clone()]),
            "{members:?}"
        );
        test_node
    };

    // Three nodes create the cluster, and the fourth joins it.
    let mut nodes = futures::future::join_all((0..3).map(&start_and_check_member_list)).await;
    nodes.push(start_and_check_member_list(3).await);
    futures::future::join_all(nodes.into_iter().map(TestNode::stop)).await;
}
