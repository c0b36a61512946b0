//! Confirms a leader without a round of heartbeats, if the follower that asks makes a quorum with
//! it.
//!
//! A heartbeat only establishes that a follower has not voted in a later term. A follower that asks
//! for a read index can state that in its request, with a *term acknowledgement*. With up to three
//! voters, the follower and the leader are a quorum, so no later leader had been elected when the
//! follower read its vote. No clock is involved.

use std::collections::BTreeSet;

use kv_wal::Wal;
use openraft::{RaftState, ServerState};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tonic::Request;

use super::{Raft, closing::run_until_shutdown};
use crate::{
    consensus::peer::network::caller_id,
    format::{
        self,
        types::{LogId, TypeConfig, Vote},
    },
};

/// Header with the acknowledged term, in decimal. Releases before 0.1.3 ignore it.
const TERM_ACK_HEADER: &str = "quorate-witness-term";
/// With more voters, two members are never a quorum.
pub(crate) const VOTERS_MAX: usize = 3;

/// A member's acknowledgement that it has voted in no term after `term`. Valid only for requests
/// that arrived before it was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TermAck {
    member: u64,
    term: u64,
}

/// A consistent view of the Raft state of the node that is to be confirmed as the leader.
#[derive(Debug, Clone, Copy)]
struct LeaderState<'a> {
    id: u64,
    /// The term in which the node leads, if it does.
    leading_term: Option<u64>,
    committed: Option<LogId>,
    /// One set, or two during a change of members.
    voters: &'a [BTreeSet<u64>],
}

impl TermAck {
    /// Acknowledges the term of the vote in the log. A vote is stored before any candidate receives
    /// it, whereas openraft's metrics may lag. `None` if the log has no readable vote.
    pub(crate) fn from_wal(member: u64, wal: &Wal) -> Option<TermAck> {
        let vote: Vote = format::decode(&wal.vote()?).ok()?;
        let term = vote.leader_id.term;
        Some(TermAck { member, term })
    }

    /// Adds the acknowledgement to a request whose headers name its sender.
    pub(crate) fn attach<T>(self, request: &mut Request<T>) {
        request
            .metadata_mut()
            .insert(TERM_ACK_HEADER, self.term.into());
    }

    /// The acknowledgement in a request, if there is one.
    pub(crate) fn from_request<T>(request: &Request<T>) -> Option<TermAck> {
        let header = request.metadata().get(TERM_ACK_HEADER)?;
        let term = header.to_str().ok()?.parse().ok()?;
        let member = caller_id(request.metadata().as_ref())?;
        Some(TermAck { member, term })
    }

    /// The read index, if this acknowledgement is enough to confirm that `raft` leads.
    pub(crate) async fn confirm(self, raft: &Raft) -> Option<u64> {
        let id = *raft.node_id();
        let (sender, receiver) = oneshot::channel();
        let read_state = move |state: &RaftState<TypeConfig>| {
            let is_leader = state.server_state == ServerState::Leader;
            let leader = LeaderState {
                id,
                leading_term: is_leader.then(|| state.vote_ref().leader_id.term),
                // Followers may apply a committed entry before the leader does.
                committed: state
                    .cluster_committed()
                    .max(state.local_committed())
                    .copied(),
                voters: state.membership_state.effective().get_joint_config(),
            };
            // Sending fails only if the follower has cancelled its request.
            let _ = sender.send(self.read_index(leader));
        };

        run_until_shutdown(raft, raft.external_request(read_state))
            .await?
            .ok()?;
        receiver.await.ok()?
    }

    /// Whether the leader and the acknowledging member are a majority of `voters`.
    fn forms_quorum(self, leader_id: u64, voters: &BTreeSet<u64>) -> bool {
        let confirming = voters
            .iter()
            .filter(|id| [leader_id, self.member].contains(id));
        2 * confirming.count() > voters.len()
    }

    /// The commit index, if the node leads in the acknowledged term, has committed an entry in it,
    /// and forms a quorum with the acknowledging member.
    fn read_index(self, leader: LeaderState<'_>) -> Option<u64> {
        // Until an entry of its own term is committed, a leader does not know which entries its
        // predecessors have committed.
        let committed = leader.committed?;
        let has_committed_in_term = **committed.committed_leader_id() == self.term;
        let is_confirmed = leader.leading_term == Some(self.term)
            && leader
                .voters
                .iter()
                .all(|voters| self.forms_quorum(leader.id, voters));
        (has_committed_in_term && is_confirmed).then_some(committed.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The term of [`leader`], acknowledged by its follower.
    const ACK: TermAck = TermAck { member: 2, term: 5 };

    const COMMIT_INDEX: u64 = 57;

    fn leader(voters: &[BTreeSet<u64>]) -> LeaderState<'_> {
        LeaderState {
            id: 1,
            leading_term: Some(5),
            committed: Some(LogId::new_term_index(5, COMMIT_INDEX)),
            voters,
        }
    }

    #[test]
    fn leader_and_follower_must_be_a_majority_of_each_voter_set() {
        let cases: [(&[&[u64]], bool); 9] = [
            (&[&[1]], true),
            (&[&[1, 2]], true),
            (&[&[1, 2, 3]], true),
            (&[&[1, 2, 3], &[1, 2, 4]], true),
            (&[&[1, 2, 3, 4]], false),
            // The follower is a learner, or the leader has removed itself.
            (&[&[1, 3, 4]], false),
            (&[&[2, 3, 4]], false),
            (&[&[1, 2, 3], &[1, 3, 4]], false),
            (&[&[1, 2, 3, 4, 5], &[1, 2, 3]], false),
        ];
        for (sets, is_enough) in cases {
            let voters: Vec<_> = sets
                .iter()
                .map(|set| set.iter().copied().collect())
                .collect();
            let index = ACK.read_index(leader(&voters));
            assert_eq!(index, is_enough.then_some(COMMIT_INDEX), "{sets:?}");
        }

        let leader_ack = TermAck { member: 1, ..ACK };
        assert_eq!(leader_ack.read_index(leader(&[[1, 2, 3].into()])), None);
    }

    #[test]
    fn the_leader_must_have_committed_an_entry_in_the_acknowledged_term() {
        let voters = [[1, 2, 3].into()];
        for term in [4, 6] {
            assert_eq!(TermAck { term, ..ACK }.read_index(leader(&voters)), None);
        }

        for leading_term in [None, Some(6)] {
            let other = LeaderState {
                leading_term,
                ..leader(&voters)
            };
            assert_eq!(ACK.read_index(other), None);
        }

        for committed in [None, Some(LogId::new_term_index(4, COMMIT_INDEX))] {
            let new_leader = LeaderState {
                committed,
                ..leader(&voters)
            };
            assert_eq!(ACK.read_index(new_leader), None);
        }
    }
}
