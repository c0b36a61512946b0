//! *Autopilot* is the leader's task that promotes learners and replaces failed members. This module
//! decides which membership changes it makes. No I/O and no clock.
//!
//! The `Roster` is the leader's view of all members and their health. The members that *work* are
//! those that respond and store entries.
//!
//! Rules, which the property tests enforce:
//!
//! - There is at most one change at a time, and no voter is removed while the quorum is in doubt:
//!   every other voter must work, or must have failed long enough ago to be removed as well. A
//!   member has failed if it is silent, or stalled: it responds, but stores nothing. The voters
//!   that work must form a quorum before and after the change.
//! - A voter that works keeps its vote. A stalled one only loses it to a learner that replaces it,
//!   and a stalled learner stays: it may be installing a snapshot, or waiting for disk space.
//! - A dead voter is replaced by a learner that has caught up, in a single step. If there is none,
//!   the voter is removed, unless fewer than `min_voters` would remain. The number of voters that
//!   may fail never decreases.
//! - A member that lost its data and returned with a new ID replaces its old member entry after a
//!   few seconds.
//! - Learners that joined through `--join` become voters while there is room, keeping the number of
//!   voters odd, starting with the zones that have the fewest voters.
//! - Members that a client added and that were never started are left alone.
//! - A member that may have the last copy of some writes stays, until an operator has started a
//!   node with its name on a new directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::rules::{PeerState, Refusal, Roster, quorum_size};
use crate::{consensus::health::limits, format::types::MemberRole};

/// The settings for automatic membership changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// No voter is removed without a replacement if fewer voters than this would remain.
    pub min_voters: usize,
    /// Learners that joined through `--join` become voters up to this number.
    pub max_voters: usize,
    /// How long a member must be silent before it is removed; `None` to never remove silent
    /// members.
    pub reap_after: Option<Duration>,
}

impl Default for Policy {
    fn default() -> Policy {
        Policy {
            min_voters: 3,
            max_voters: 5,
            reap_after: Some(Duration::from_secs(600)),
        }
    }
}

/// A membership change that the leader makes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub(crate) enum AutopilotAction {
    /// Learners become voters.
    Promote {
        /// The IDs of the learners.
        ids: BTreeSet<u64>,
    },
    /// A learner becomes a voter and replaces one that is removed.
    Replace {
        /// The ID of the voter to remove.
        id: u64,
        /// The ID of the learner.
        by: u64,
    },
    /// A member is removed.
    Remove {
        /// The ID of the member.
        id: u64,
    },
}

/// Why a member that has failed is not removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum KeepReason {
    /// No learner can replace the member, and removing it would leave too few voters.
    #[error("no learner has caught up, and fewer than --min-voters would be left")]
    TooFewVoters,
    /// Other voters do not respond either, but may still return.
    #[error("the quorum is at risk: some of the other voters do not respond, or are stalled")]
    QuorumInDoubt,
    /// A client added the member, and it has no vote, so removing it is up to the client.
    #[error("a client added it as a learner, or has not started it yet")]
    AddedByClient,
    /// The member is stalled, and either has no vote or no learner to replace it.
    #[error("it still responds, and no learner replaces it")]
    Responds,
    /// Silent members are never removed.
    #[error("--reap-after is 0")]
    ReapingIsOff,
    /// The member may hold writes that no other member has.
    #[error("its data differs from the cluster's, and may be the only copy of some writes")]
    MayBeLastCopy,
}

impl Roster {
    /// The next change, if one is due.
    pub(crate) fn next_action(&self) -> Option<AutopilotAction> {
        // Members that a client added as voters get their votes first, whatever the resulting
        // number. Learners that joined through `--join` are promoted with them if that leaves an
        // odd number of voters.
        let added_as_voters = self.ready_learners(MemberRole::Voter);
        if !added_as_voters.is_empty() {
            let ids = added_as_voters
                .into_iter()
                .chain(self.learners_to_promote())
                .collect();
            return Some(AutopilotAction::Promote { ids });
        }

        let mut due_for_removal: Vec<u64> = self
            .peers
            .keys()
            .copied()
            .filter(|id| self.is_due_for_removal(*id))
            .collect();
        // Start with the member that has failed for the longest time.
        due_for_removal.sort_by_key(|id| std::cmp::Reverse(self.peers[id].failed_for()));
        if let Some(action) = due_for_removal
            .into_iter()
            .find_map(|id| self.action_for_failed_member(id).ok())
        {
            return Some(action);
        }

        let ids = self.learners_to_promote();
        (!ids.is_empty()).then_some(AutopilotAction::Promote { ids })
    }

    /// Whether a member has been silent or stalled for long enough to be removed.
    pub(crate) fn is_due_for_removal(&self, id: u64) -> bool {
        let peer = &self.peers[&id];
        peer.member.is_started()
            && self
                .removal_timeout(id)
                .is_some_and(|timeout| peer.failed_for() >= timeout)
    }

    /// How long a member must be silent before it is removed; `None` if silent members are never
    /// removed.
    pub(crate) fn removal_timeout(&self, id: u64) -> Option<Duration> {
        if self.has_rejoined_with_new_id(id) {
            return Some(limits::REPLACED_MEMBER_SILENCE);
        }
        self.policy.reap_after
    }

    /// What to do with a member that is considered dead.
    ///
    /// # Errors
    /// The reason if it is kept.
    pub(crate) fn action_for_failed_member(&self, id: u64) -> Result<AutopilotAction, KeepReason> {
        let peer = &self.peers[&id];
        if peer.may_be_last_copy && !self.has_rejoined_with_new_id(id) {
            return Err(KeepReason::MayBeLastCopy);
        }
        if self.removal_timeout(id).is_none() {
            return Err(KeepReason::ReapingIsOff);
        }
        let is_learner_added_by_client = !peer.has_vote && peer.member.role != MemberRole::Joined;
        if !peer.member.is_started() || is_learner_added_by_client {
            return Err(KeepReason::AddedByClient);
        }
        // A member that is stalled but responds is removed only if a learner takes over its vote.
        if peer.is_responsive && !(peer.has_vote && self.find_replacement(id).is_some()) {
            return Err(KeepReason::Responds);
        }

        if !peer.has_vote {
            return Ok(AutopilotAction::Remove { id });
        }

        // Another voter that has failed only recently may still return. If silent members are never
        // removed, recently means within `LONG_MEMBER_SILENCE`.
        let has_recent_failure = self.voters().any(|(other_id, other)| {
            let recent_period = || {
                self.removal_timeout(other_id)
                    .unwrap_or(limits::LONG_MEMBER_SILENCE)
            };
            other_id != id && !other.is_working() && other.failed_for() < recent_period()
        });
        if has_recent_failure || self.failure_tolerance() < 0 {
            return Err(KeepReason::QuorumInDoubt);
        }

        self.plan_voter_removal(id)
            .map_err(|refusal| match refusal {
                Refusal::TooFewVoters => KeepReason::TooFewVoters,
                _ => KeepReason::QuorumInDoubt,
            })
    }

    /// The change for a member that has asked to leave.
    ///
    /// # Errors
    /// If it is not a member, if its data may be the last copy, if too few voters would remain, or
    /// if too few of them work.
    pub(crate) fn plan_leave(&self, id: u64) -> Result<AutopilotAction, Refusal> {
        let peer = self.peers.get(&id).ok_or(Refusal::NotFound)?;
        if peer.may_be_last_copy {
            return Err(Refusal::Unhealthy);
        }
        if !peer.has_vote {
            return Ok(AutopilotAction::Remove { id });
        }
        self.plan_voter_removal(id)
    }

    /// The change for a member that a client removes. A learner that would soon be promoted anyway
    /// replaces it at once.
    pub(crate) fn plan_removal(&self, id: u64) -> AutopilotAction {
        let has_vote = self.peers.get(&id).is_some_and(|peer| peer.has_vote);
        match self.find_replacement(id) {
            Some(learner_id) if has_vote => AutopilotAction::Replace { id, by: learner_id },
            _ => AutopilotAction::Remove { id },
        }
    }

    /// The change that removes a voter: a learner replaces it, or enough voters remain without it.
    fn plan_voter_removal(&self, id: u64) -> Result<AutopilotAction, Refusal> {
        let remaining_count = self.voters().filter(|(other, _)| *other != id).count();
        let (action, promoted_count) = match self.find_replacement(id) {
            Some(learner_id) => (AutopilotAction::Replace { id, by: learner_id }, 1),
            None if remaining_count < self.policy.min_voters.max(1) => {
                return Err(Refusal::TooFewVoters);
            }
            None => (AutopilotAction::Remove { id }, 0),
        };

        let working = self
            .voters()
            .filter(|(other, peer)| *other != id && peer.is_working());
        // The voters that work, including the promoted learner, must be a quorum afterwards.
        if working.count() + promoted_count < quorum_size(remaining_count + promoted_count) {
            return Err(Refusal::Unhealthy);
        }
        Ok(action)
    }

    fn voters(&self) -> impl Iterator<Item = (u64, &PeerState)> {
        let peers = self.peers.iter().map(|(id, peer)| (*id, peer));
        peers.filter(|(_, peer)| peer.has_vote)
    }

    /// Whether a quorum responds. That preserves the leadership, even if nothing can be committed.
    pub(crate) fn has_responsive_quorum(&self) -> bool {
        self.voters().filter(|(_, peer)| peer.is_responsive).count()
            >= quorum_size(self.voters().count())
    }

    /// How many more voters may fail before the quorum is lost; negative if it is already lost.
    pub(crate) fn failure_tolerance(&self) -> i64 {
        let working = self.voters().filter(|(_, peer)| peer.is_working()).count();
        working as i64 - quorum_size(self.voters().count()) as i64
    }

    /// Learners with this role that have caught up and respond. The role is `Voter` if a client
    /// added the member as a voter, and `Joined` if it joined through `--join`.
    fn ready_learners(&self, role: MemberRole) -> Vec<u64> {
        let peers = self.peers.iter().filter(|(_, peer)| {
            !peer.has_vote && peer.member.role == role && peer.is_in_sync && peer.is_responsive
        });
        peers.map(|(id, _)| *id).collect()
    }

    /// Whether two members are the same machine, because a node that lost its data has joined with
    /// a new ID.
    fn is_same_machine(&self, first_id: u64, second_id: u64) -> bool {
        let first = &self.peers[&first_id].member;
        let second = &self.peers[&second_id].member;
        first_id != second_id
            && first.is_started()
            && second.is_started()
            && (first.name == second.name || first.shares_url(&second.peer_urls))
    }

    /// Whether a member is silent, and its node has returned with a new ID that is ready to replace
    /// it.
    fn has_rejoined_with_new_id(&self, id: u64) -> bool {
        let peer = &self.peers[&id];
        let mut successors = self.ready_learners(MemberRole::Joined);
        // A machine that loses its data twice leaves a learner behind, whose successor may be a
        // voter already.
        if !peer.has_vote {
            let working_voters = self.voters().filter(|(_, voter)| voter.is_working());
            successors.extend(working_voters.map(|(voter_id, _)| voter_id));
        }
        if peer.may_be_last_copy {
            // This member may hold writes that no other member has, so require the same name. A
            // shared URL is not enough: a new container can get the address of a member whose data
            // directory still exists.
            successors.retain(|other| self.peers[other].member.name == peer.member.name);
        }

        !peer.is_responsive
            && successors
                .into_iter()
                .any(|other| self.is_same_machine(id, other))
    }

    /// The learner that replaces a voter: preferably the same machine under a new ID, and never a
    /// machine that is also one of the remaining voters, because it would count twice.
    fn find_replacement(&self, removed_id: u64) -> Option<u64> {
        let remaining: BTreeSet<u64> = self
            .voters()
            .map(|(id, _)| id)
            .filter(|id| *id != removed_id)
            .collect();
        let ready = self
            .ready_learners(MemberRole::Joined)
            .into_iter()
            .filter(|id| {
                !remaining
                    .iter()
                    .any(|voter| self.is_same_machine(*id, *voter))
            });

        let (same_machine, others): (Vec<u64>, Vec<u64>) =
            ready.partition(|id| self.is_same_machine(*id, removed_id));
        let candidates = if same_machine.is_empty() {
            others
        } else {
            same_machine
        };
        self.pick_from_zone_with_fewest_voters(&remaining, &candidates)
    }

    /// The candidate whose zone has the fewest of the given voters.
    fn pick_from_zone_with_fewest_voters(
        &self,
        voters: &BTreeSet<u64>,
        candidates: &[u64],
    ) -> Option<u64> {
        let mut voters_per_zone: BTreeMap<&str, usize> = BTreeMap::new();
        for voter in voters {
            *voters_per_zone
                .entry(&self.peers[voter].member.zone)
                .or_default() += 1;
        }

        candidates.iter().copied().min_by_key(|id| {
            voters_per_zone
                .get(self.peers[id].member.zone.as_str())
                .copied()
                .unwrap_or(0)
        })
    }

    /// Learners that joined through `--join` and become voters now: as many as fit, keeping the
    /// number of voters odd. A node that has rejoined with a new ID waits until its old voter is
    /// removed, because it would count twice.
    fn learners_to_promote(&self) -> BTreeSet<u64> {
        let mut voters: BTreeSet<u64> = self.voters().map(|(id, _)| id).collect();
        voters.extend(self.ready_learners(MemberRole::Voter));
        let mut candidates: Vec<u64> = self
            .ready_learners(MemberRole::Joined)
            .into_iter()
            .filter(|id| {
                !self
                    .voters()
                    .any(|(voter, _)| self.is_same_machine(*id, voter))
            })
            .collect();

        let mut chosen = BTreeSet::new();
        for _ in 0..promotion_count(voters.len(), candidates.len(), self.policy.max_voters) {
            let Some(next) = self.pick_from_zone_with_fewest_voters(&voters, &candidates) else {
                break;
            };
            candidates.retain(|id| *id != next);
            voters.insert(next);
            chosen.insert(next);
        }

        assert!(
            chosen.is_empty() || (voters.len() % 2 == 1 && voters.len() <= self.policy.max_voters),
            "promotions leave an odd number of voters, within the maximum"
        );
        chosen
    }
}

/// How many learners can become voters, so that there are at most `max_voters` and their number is
/// odd.
fn promotion_count(voters: usize, learners: usize, max_voters: usize) -> usize {
    let vacancies = max_voters.saturating_sub(voters).min(learners);
    if (voters + vacancies) % 2 == 1 {
        vacancies
    } else {
        vacancies.saturating_sub(1)
    }
}

#[cfg(test)]
mod tests;
