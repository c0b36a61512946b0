//! Promoting a learner, and transferring the leadership to it.
//!
//! The simulation has the tests about the order of events: `tests/sim/src/scenarios/membership.rs`.

use kv_node::{
    Change, ChangeError, Changed, ControlClient, MemberRequest, MemberResponse, ProtocolRange,
    Refusal, dial,
};
use kv_proto::etcdserverpb::{MoveLeaderRequest, maintenance_client::MaintenanceClient};

use super::{
    auth::{Client, enable_auth},
    *,
};

/// Lists these machines as the members of an existing cluster, as `--initial-cluster` does with
/// `--initial-cluster-state=existing`.
pub(super) fn existing_cluster_bootstrap(machines: &[Machine]) -> Bootstrap {
    match static_bootstrap(machines) {
        Bootstrap::Static { members, token, .. } => Bootstrap::Static {
            members,
            token,
            existing: true,
        },
        other => other,
    }
}

impl TestNode {
    async fn change_members(&self, change: Change) -> Result<Changed, ChangeError> {
        self.node
            .change_members(change, Instant::now() + TEST_TIMEOUT)
            .await
    }

    async fn add_member(
        &self,
        machine: &Machine,
        is_learner: bool,
    ) -> Result<Changed, ChangeError> {
        let peer_urls = vec![format!("http://{}", machine.peer_address)];
        self.change_members(Change::Add {
            peer_urls,
            is_learner,
        })
        .await
    }

    fn id(&self) -> u64 {
        self.node.identity().member_id
    }

    /// Waits for this number of voters in Raft. The member list for clients also shows members as
    /// voters that are still catching up.
    async fn wait_for_voters(&self, count: usize) {
        wait_until("the expected number of voters", || {
            self.node.voters() == count
        })
        .await;
    }
}

/// Waits until all members have published their client URLs, which membership changes require.
async fn wait_for_client_urls(nodes: &[TestNode]) {
    wait_until("all announced", || {
        nodes[0]
            .node
            .members()
            .iter()
            .all(|member| !member.client_urls.is_empty())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn learners_stay_learners_until_they_are_promoted() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 3);
    let mut nodes = start_static_cluster(&machines[..1]).await;
    nodes[0].put("a", "1").await;
    wait_for_client_urls(&nodes).await;

    // A learner that has not started cannot be promoted, and a second learner cannot be added.
    let is_learner = true;
    let added = nodes[0].add_member(&machines[1], is_learner).await.unwrap();
    let promote = Change::Promote { id: added.id };
    let expect_refusal = |result: Result<Changed, ChangeError>| match result.unwrap_err() {
        ChangeError::Refused(refusal) => refusal,
        other => panic!("{other}"),
    };
    assert_eq!(
        expect_refusal(nodes[0].change_members(promote.clone()).await),
        Refusal::LearnerNotReady
    );
    assert_eq!(
        expect_refusal(nodes[0].add_member(&machines[2], is_learner).await),
        Refusal::TooManyLearners
    );

    nodes.push(start(machines[1].settings("n1", existing_cluster_bootstrap(&machines[..2]))).await);
    assert_eq!(nodes[1].id(), added.id);
    assert!(nodes[1].node.status().is_learner);

    // The promotion succeeds once the learner has caught up. The learner itself receives the
    // request, and must forward it to the leader.
    let deadline = Instant::now() + TEST_TIMEOUT;
    while let Err(error) = nodes[1].change_members(promote.clone()).await {
        assert_eq!(error, ChangeError::Refused(Refusal::LearnerNotReady));
        assert!(Instant::now() < deadline, "the learner never caught up");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    nodes[0].wait_for_voters(2).await;
    assert_eq!(
        expect_refusal(nodes[1].change_members(promote).await),
        Refusal::NotLearner
    );

    // Only the leader accepts a request to transfer its leadership.
    let leader = nodes.iter().position(TestNode::is_leader).unwrap();
    let follower = 1 - leader;
    let target_id = nodes[follower].id();
    let connect_maintenance = |index: usize| {
        MaintenanceClient::connect(format!("http://{}", machines[index].client_address))
    };
    let request = MoveLeaderRequest { target_id };
    let status = connect_maintenance(follower)
        .await
        .unwrap()
        .move_leader(request)
        .await
        .unwrap_err();
    assert_eq!(status.message(), "etcdserver: not leader");

    connect_maintenance(leader)
        .await
        .unwrap()
        .move_leader(request)
        .await
        .unwrap();
    wait_until("the leader moved", || nodes[follower].is_leader()).await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_another_token_stays_out_and_can_start_its_own_cluster() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 2);
    let member = start_static_cluster(&machines[..1]).await.remove(0);
    member.put("a", "1").await;

    let mut settings = machines[1].settings("n1", existing_cluster_bootstrap(&machines));
    settings.cluster_token = Some("other".to_owned());
    let error = run_until_error(settings).await;
    assert!(
        error.contains("--initial-cluster-token differs") && error.contains("member add n1"),
        "{error}"
    );
    assert_eq!(member.node.members().len(), 1);

    let outsider = start_static_cluster(&machines[1..]).await.remove(0);
    outsider.put("b", "2").await;
    assert!(outsider.get("a").await.is_none());
    stop_all(vec![member, outsider]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fixed_cluster_with_authentication_admits_only_nodes_that_were_added() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 2);
    let member = start_static_cluster(&machines[..1]).await.remove(0);
    member.put("a", "1").await;
    enable_auth(&Client::new(&machines[0])).await;

    let settings = || machines[1].settings("n1", existing_cluster_bootstrap(&machines));
    let error = run_until_error(settings()).await;
    assert!(error.contains("the cluster has authentication"), "{error}");

    // A node of an earlier release asks to join without checking first whether it may.
    let client = ControlClient::new(std::sync::Arc::new(dial), None);
    let leader_url = format!("http://{}", machines[0].peer_address);
    let mut request = MemberRequest {
        speaks: ProtocolRange::CURRENT,
        cluster_id: member.node.identity().cluster_id,
        node_id: 77,
        member: Default::default(),
        join: true,
        receives_heartbeats: false,
    };
    request.member.name = "earlier".to_owned();
    let response = client.announce_member(&leader_url, &request).await.unwrap();
    assert!(
        matches!(response, MemberResponse::Refused(_)),
        "{response:?}"
    );
    assert_eq!(member.node.members().len(), 1);

    let is_learner = true;
    let added = member.add_member(&machines[1], is_learner).await.unwrap();
    let learner = start(settings()).await;
    assert_eq!(learner.id(), added.id);
    stop_all(vec![member, learner]).await;
}
