//! Adding, promoting and removing members, and members that return.

use kv_node::{Change, ChangeError, MemberInfo, Refusal};

use super::{Cluster, Up, autopilot::silent, simulate, stop_all, until, until_equal, until_leader};

/// Lets a founder start as a node that joins the existing cluster.
const EXISTING: &str = "--initial-cluster-state=existing";

impl Up {
    fn member(&self, id: u64) -> Option<MemberInfo> {
        self.node
            .members()
            .into_iter()
            .find(|member| member.id == id)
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

#[test]
fn a_member_that_was_added_as_a_voter_votes_once_it_serves() {
    simulate(async |world| {
        let cluster = Cluster::new(world, 3, 2);
        let mut nodes = cluster.found().await;
        nodes[0].put("a", "1").await;
        nodes[0].add(2, false).await.unwrap();
        nodes.push(cluster.start(2).await);
        cluster.until_ready(2).await;
        assert_eq!(nodes[2].node.voters(), 3);
        nodes.remove(0).stop().await;
        until_leader(&nodes).await;
        stop_all(nodes).await;
    });
}

#[test]
fn a_member_is_added_takes_its_id_over_and_the_leader_is_removed() {
    simulate(async |world| {
        let mut cluster = Cluster::new(world, 4, 3);
        let mut nodes = cluster.found().await;
        nodes[0].put("a", "1").await;
        let follower = nodes.iter().find(|up| !up.leads()).unwrap();

        let added = follower.add(3, false).await.unwrap();
        let member = added
            .members
            .iter()
            .find(|member| member.id == added.id)
            .unwrap();
        assert_eq!((member.name.as_str(), member.is_learner), ("", false));
        // The new member has no vote yet, so the quorum has not changed and nothing waits for it.
        assert_eq!(follower.node.voters(), 3);
        let again = follower.add(3, false).await.unwrap_err();
        assert_eq!(again, ChangeError::Refused(Refusal::PeerUrlsExist));

        nodes.push(cluster.start(3).await);
        assert_eq!(nodes[3].id(), added.id);
        nodes[3].until_voters(4).await;
        assert_eq!(nodes[3].get("a").await.unwrap(), "1");
        nodes.pop().unwrap().stop().await;
        nodes.push(cluster.start(3).await);
        assert_eq!(
            nodes[3].id(),
            added.id,
            "the ID is the same after a restart"
        );
        until("its name is known", || {
            nodes[0].member(added.id).unwrap().name == "n3"
        })
        .await;

        let leader = until_leader(&nodes).await;
        let id = nodes[leader].id();
        let asked = (leader + 1) % 4;
        until("the cluster has a leader", || {
            nodes[asked].node.status().leader.is_some()
        })
        .await;
        let removed = nodes[asked].change(Change::Remove { id }).await.unwrap();
        assert!(removed.members.iter().all(|member| member.id != id));
        nodes[asked].put("a", "2").await;
        until("the removed leader knows it", || {
            cluster.machine(leader).is_noted_as_removed()
        })
        .await;
        nodes.remove(leader).stop().await;
        cluster.add_flags(leader, EXISTING);
        let refused = cluster.refusal(leader).await;
        assert!(
            refused.contains("was removed from its cluster"),
            "{refused}"
        );
        assert_eq!(nodes[0].node.voters(), 3);
        stop_all(nodes).await;
    });
}

/// The learner lacks a single entry, and has responded a moment ago. With its vote, nothing could
/// be committed any more.
#[test]
fn a_learner_that_is_behind_is_not_promoted() {
    simulate(async |world| {
        let cluster = Cluster::new(world, 2, 1).with_flags("--election-timeout=2000");
        let leader = cluster.start(0).await;
        leader.put("a", "1").await;
        let added = leader.add(1, true).await.unwrap();
        let learner = cluster.start(1).await;
        until("the learner has caught up", || {
            learner.node.store().revision() == 2
        })
        .await;
        learner.stop().await;
        leader.put("a", "2").await;
        let refused = leader.change(Change::Promote { id: added.id }).await;
        assert_eq!(refused, Err(Refusal::LearnerNotReady.into()));
        leader.put("a", "3").await;
        leader.stop().await;
    });
}

#[test]
fn a_member_that_lost_its_data_is_removed_and_comes_back_as_another() {
    simulate(async |world| {
        let mut cluster = Cluster::new(world, 4, 3);
        let mut nodes = cluster.found().await;
        nodes[0].put("a", "1").await;
        let lost = nodes.pop().unwrap();
        let lost_id = lost.id();
        lost.stop().await;
        cluster.machine(2).wipe();

        // The lost member still counts as alive for a short time.
        nodes[0].until_reported("a silent member", silent).await;
        let unhealthy = Err(ChangeError::Refused(Refusal::Unhealthy));
        assert_eq!(nodes[0].add(3, false).await, unhealthy);
        let survivor = nodes[1].id();
        assert_eq!(
            nodes[0].change(Change::Remove { id: survivor }).await,
            unhealthy
        );

        nodes[1]
            .change(Change::Remove { id: lost_id })
            .await
            .unwrap();
        let refused = cluster.refusal(2).await;
        assert!(
            refused.contains("was removed from this cluster"),
            "{refused}"
        );

        cluster.machine(2).wipe();
        let added = nodes[0].add(2, false).await.unwrap();
        assert_ne!(added.id, lost_id);
        cluster.add_flags(2, EXISTING);
        let back = cluster.start(2).await;
        assert_eq!(back.id(), added.id);
        back.until_voters(3).await;
        nodes.push(back);
        until_equal(&nodes).await;

        // The reserved ID is used up: if the node loses its data again, it gets another ID.
        nodes.pop().unwrap().stop().await;
        cluster.machine(2).wipe();
        let stranger = cluster.start(2).await;
        assert!(stranger.id() != added.id && stranger.id() != lost_id);
        nodes.push(stranger);
        stop_all(nodes).await;
    });
}
