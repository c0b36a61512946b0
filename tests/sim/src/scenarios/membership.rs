//! Adding, promoting and removing members, and members that return.
//!
//! Machines are numbered from 0. The first ones are the founders, which create the cluster; the
//! others can join it later.

use kv_node::{Change, ChangeError, MemberInfo, Refusal};

use super::{
    RunningNode, TestCluster, autopilot::find_silent_member, simulate, stop_all, wait_for_leader,
    wait_until, wait_until_converged,
};

/// Lets a founder start as a node that joins the existing cluster.
const JOIN_EXISTING_FLAG: &str = "--initial-cluster-state=existing";
/// The values for `is_learner` of `add_member`.
const AS_VOTER: bool = false;
const AS_LEARNER: bool = true;

impl RunningNode {
    fn member(&self, id: u64) -> Option<MemberInfo> {
        self.node
            .members()
            .into_iter()
            .find(|member| member.id == id)
    }

    /// Waits for this number of voters in Raft. The member list for clients is not enough, because
    /// it shows a member that is still catching up as a voter.
    async fn wait_for_voters(&self, count: usize) {
        wait_until("the expected number of voters", || {
            self.node.voters() == count
        })
        .await;
    }
}

#[test]
fn a_member_that_was_added_as_a_voter_votes_once_it_serves() {
    simulate(async |world| {
        let (machines, founders) = (3, 2);
        let cluster = TestCluster::new(world, machines, founders);
        let mut nodes = cluster.bootstrap().await;
        nodes[0].put("a", "1").await;

        nodes[0].add_member(2, AS_VOTER).await.unwrap();
        nodes.push(cluster.start(2).await);
        cluster.wait_until_ready(2).await;
        assert_eq!(nodes[2].node.voters(), 3);

        nodes.remove(0).stop().await;
        wait_for_leader(&nodes).await;
        stop_all(nodes).await;
    });
}

#[test]
fn added_member_starts_with_its_reserved_id_and_leader_can_be_removed() {
    simulate(async |world| {
        let (machines, founders) = (4, 3);
        let mut cluster = TestCluster::new(world, machines, founders);
        let mut nodes = cluster.bootstrap().await;
        nodes[0].put("a", "1").await;
        let follower = nodes.iter().find(|server| !server.is_leader()).unwrap();

        // Adding a member reserves an ID for its address.
        let new_host = 3;
        let added = follower.add_member(new_host, AS_VOTER).await.unwrap();
        let member = added
            .members
            .iter()
            .find(|member| member.id == added.id)
            .unwrap();
        assert_eq!((member.name.as_str(), member.is_learner), ("", false));
        // The new member has no vote yet, so the quorum has not changed and nothing waits for it.
        assert_eq!(follower.node.voters(), 3);
        let duplicate_error = follower.add_member(new_host, AS_VOTER).await.unwrap_err();
        assert_eq!(
            duplicate_error,
            ChangeError::Refused(Refusal::PeerUrlsExist)
        );

        // The node starts with that ID, catches up, and gets its vote.
        nodes.push(cluster.start(new_host).await);
        assert_eq!(nodes[3].id(), added.id);
        nodes[3].wait_for_voters(4).await;
        assert_eq!(nodes[3].get("a").await.unwrap(), "1");

        nodes.pop().unwrap().stop().await;
        nodes.push(cluster.start(new_host).await);
        assert_eq!(
            nodes[3].id(),
            added.id,
            "the ID is the same after a restart"
        );
        wait_until("its name is known", || {
            nodes[0].member(added.id).unwrap().name == "n3"
        })
        .await;

        // Remove the leader through another member.
        let leader = wait_for_leader(&nodes).await;
        let id = nodes[leader].id();
        let coordinator = (leader + 1) % 4;
        wait_until("the cluster has a leader", || {
            nodes[coordinator].node.status().leader.is_some()
        })
        .await;
        let removed = nodes[coordinator]
            .change_members(Change::Remove { id })
            .await
            .unwrap();
        assert!(removed.members.iter().all(|member| member.id != id));
        nodes[coordinator].put("a", "2").await;
        wait_until("the removed leader knows it", || {
            cluster.machine(leader).is_marked_removed()
        })
        .await;

        // The removed member cannot return with its old data, even if it asks to join.
        nodes.remove(leader).stop().await;
        cluster.add_flags(leader, JOIN_EXISTING_FLAG);
        let rejection = cluster.run_until_error(leader).await;
        assert!(
            rejection.contains("was removed from its cluster"),
            "{rejection}"
        );
        assert_eq!(nodes[0].node.voters(), 3);
        stop_all(nodes).await;
    });
}

/// The stopped learner lacks only one entry, and has responded a moment ago. If it were promoted,
/// the quorum would need it, and nothing could be committed.
#[test]
fn a_learner_that_is_behind_is_not_promoted() {
    simulate(async |world| {
        let (machines, founders) = (2, 1);
        let cluster =
            TestCluster::new(world, machines, founders).with_flags("--election-timeout=2000");
        let leader = cluster.start(0).await;
        leader.put("a", "1").await;
        let added = leader.add_member(1, AS_LEARNER).await.unwrap();
        let learner = cluster.start(1).await;
        wait_until("the learner has caught up", || {
            learner.node.store().revision() == 2
        })
        .await;

        learner.stop().await;
        leader.put("a", "2").await;
        let rejection = leader
            .change_members(Change::Promote { id: added.id })
            .await;
        assert_eq!(rejection, Err(Refusal::LearnerNotReady.into()));

        leader.put("a", "3").await;
        leader.stop().await;
    });
}

#[test]
fn wiped_member_is_removed_and_rejoins_with_new_id() {
    simulate(async |world| {
        let (machines, founders) = (4, 3);
        let mut cluster = TestCluster::new(world, machines, founders);
        let mut nodes = cluster.bootstrap().await;
        nodes[0].put("a", "1").await;

        let lost = nodes.pop().unwrap();
        let lost_id = lost.id();
        lost.stop().await;
        cluster.machine(2).wipe();

        // Wait until the lost member no longer counts as alive. From then on, adding a voter or
        // removing a healthy one is refused, because it would endanger the quorum.
        nodes[0]
            .wait_for_report("a silent member", find_silent_member)
            .await;
        let unhealthy = Err(ChangeError::Refused(Refusal::Unhealthy));
        assert_eq!(nodes[0].add_member(3, AS_VOTER).await, unhealthy);
        let survivor = nodes[1].id();
        assert_eq!(
            nodes[0]
                .change_members(Change::Remove { id: survivor })
                .await,
            unhealthy
        );

        // The lost member can be removed, and its node is then refused.
        nodes[1]
            .change_members(Change::Remove { id: lost_id })
            .await
            .unwrap();
        let rejection = cluster.run_until_error(2).await;
        assert!(
            rejection.contains("was removed from this cluster"),
            "{rejection}"
        );

        // Once it is added again, the node joins with a new ID.
        cluster.machine(2).wipe();
        let added = nodes[0].add_member(2, AS_VOTER).await.unwrap();
        assert_ne!(added.id, lost_id);
        cluster.add_flags(2, JOIN_EXISTING_FLAG);
        let rejoined = cluster.start(2).await;
        assert_eq!(rejoined.id(), added.id);
        rejoined.wait_for_voters(3).await;
        nodes.push(rejoined);
        wait_until_converged(&nodes).await;

        // The reserved ID is used up: if the node loses its data again, it gets another ID.
        nodes.pop().unwrap().stop().await;
        cluster.machine(2).wipe();
        let new_member = cluster.start(2).await;
        assert!(new_member.id() != added.id && new_member.id() != lost_id);
        nodes.push(new_member);
        stop_all(nodes).await;
    });
}
