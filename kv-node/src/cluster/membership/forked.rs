//! Records in the membership which members have a forked history.
//!
//! Such a member rejects the leader, so autopilot would consider it dead, and remove what may be
//! the last copy of some writes. A fork can only be detected while the member runs, so it is stored
//! in the membership, where it survives the member's shutdown, restarts and leader changes.

use openraft::ChangeMembers;

use super::{ChangeFailure, Membership, rules::Roster};
use crate::format::types::Member;

impl Membership {
    /// Finds a member whose `is_forked` flag is outdated, and returns its ID and its corrected
    /// entry. A fork ends when the member has caught up with this leader's log.
    pub(super) fn find_fork_update(&self, roster: &Roster) -> Option<(u64, Member)> {
        let conflicting = self.peer_logs.conflicting_reports();
        for (id, peer) in &roster.peers {
            let conflicts = conflicting.iter().any(|report| report.member_id == *id);
            let has_caught_up = peer.is_responsive && peer.is_in_sync;
            let is_forked = !has_caught_up && (conflicts || peer.member.is_forked);
            if is_forked != peer.member.is_forked {
                let member = Member {
                    is_forked,
                    ..peer.member.clone()
                };
                return Some((*id, member));
            }
        }
        None
    }

    /// Stores the result of [`Membership::find_fork_update`]. The caller must hold a
    /// `ChangePermit`, which excludes other changes of the membership.
    pub(super) async fn commit_fork_update(
        &self,
        id: u64,
        member: Member,
    ) -> Result<(), ChangeFailure> {
        if member.is_forked {
            tracing::warn!(
                name = member.name,
                "the history of a member has forked: autopilot keeps it"
            );
        }
        self.commit_change(ChangeMembers::SetNodes([(id, member)].into()))
            .await
    }
}
