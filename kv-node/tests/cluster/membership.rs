//! Promoting a learner, and transferring the leadership to it.
//!
//! The simulation has the tests about the order of events: `tests/sim/src/scenarios/membership.rs`.

use kv_node::{Change, ChangeError, Changed, Refusal};
use kv_proto::etcdserverpb::{MoveLeaderRequest, maintenance_client::MaintenanceClient};

use super::*;

/// The static list of founders, for a node that joins the existing cluster.
pub(super) fn existing(machines: &[Machine]) -> Bootstrap {
    match static_list(machines) {
        Bootstrap::Static { members, token, .. } => Bootstrap::Static {
            members,
            token,
            existing: true,
        },
        other => other,
    }
}

impl Up {
    async fn change(&self, change: Change) -> Result<Changed, ChangeError> {
        self.node
            .change_members(change, Instant::now() + DEADLINE)
            .await
    }

    async fn add(&self, machine: &Machine, is_learner: bool) -> Result<Changed, ChangeError> {
        let peer_urls = vec![format!("http://{}", machine.peer)];
        self.change(Change::Add {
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
    async fn until_voters(&self, count: usize) {
        until("the expected number of voters", || {
            self.node.voters() == count
        })
        .await;
    }
}

/// Waits until all members have announced themselves, which membership changes require.
async fn until_healthy(nodes: &[Up]) {
    until("all announced", || {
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
    let machines = machines(root.path(), 3);
    let mut nodes = static_cluster(&machines[..1]).await;
    nodes[0].put("a", "1").await;
    until_healthy(&nodes).await;
    let added = nodes[0].add(&machines[1], true).await.unwrap();
    let promote = Change::Promote { id: added.id };
    let refusal = |result: Result<Changed, ChangeError>| match result.unwrap_err() {
        ChangeError::Refused(refusal) => refusal,
        other => panic!("{other}"),
    };
    assert_eq!(
        refusal(nodes[0].change(promote.clone()).await),
        Refusal::LearnerNotReady
    );
    assert_eq!(
        refusal(nodes[0].add(&machines[2], true).await),
        Refusal::TooManyLearners
    );

    nodes.push(start(machines[1].config("n1", existing(&machines[..2]))).await);
    assert_eq!(nodes[1].id(), added.id);
    assert!(nodes[1].node.status().is_learner);
    // The request goes to a node that may not be the leader.
    let deadline = Instant::now() + DEADLINE;
    while let Err(error) = nodes[1].change(promote.clone()).await {
        assert_eq!(error, ChangeError::Refused(Refusal::LearnerNotReady));
        assert!(Instant::now() < deadline, "the learner never caught up");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    nodes[0].until_voters(2).await;
    assert_eq!(refusal(nodes[1].change(promote).await), Refusal::NotLearner);

    // Only the leader accepts a request to transfer its leadership.
    let leader = nodes.iter().position(Up::leads).unwrap();
    let target_id = nodes[1 - leader].id();
    let maintenance =
        |at: usize| MaintenanceClient::connect(format!("http://{}", machines[at].client));
    let request = MoveLeaderRequest { target_id };
    let refused = maintenance(1 - leader)
        .await
        .unwrap()
        .move_leader(request)
        .await
        .unwrap_err();
    assert_eq!(refused.message(), "etcdserver: not leader");
    maintenance(leader)
        .await
        .unwrap()
        .move_leader(request)
        .await
        .unwrap();
    until("the leader moved", || nodes[1 - leader].leads()).await;
    stop_all(nodes).await;
}
