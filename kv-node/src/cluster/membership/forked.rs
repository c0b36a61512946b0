//! Records in the membership which members have a forked history.
//!
//! Such a member rejects the leader, so autopilot would take it for dead, and remove what may be
//! the last copy of some writes. Its log can only be compared while it runs. The record outlasts
//! that, as well as restarts and leader changes.

use openraft::ChangeMembers;

use super::{ChangeFailure, Membership, rules::Roster};
use crate::format::types::Member;

impl Membership {
    /// A member whose record is outdated, with the new one. A fork ends when the member has caught
    /// up with this leader's log.
    pub(super) fn fork_update(&self, roster: &Roster) -> Option<(u64, Member)> {
        let conflicting = self.peer_logs.conflicting_reports();
        roster.peers.iter().find_map(|(id, peer)| {
            let conflicts = conflicting.iter().any(|report| report.member_id == *id);
            let follows = peer.answers && peer.is_in_sync;
            let is_forked = !follows && (conflicts || peer.member.is_forked);
            (is_forked != peer.member.is_forked).then(|| {
                (
                    *id,
                    Member {
                        is_forked,
                        ..peer.member.clone()
                    },
                )
            })
        })
    }

    /// Stores the result of [`Membership::fork_update`]. The caller must have permission to change
    /// the membership.
    pub(super) async fn record_fork(&self, id: u64, member: Member) -> Result<(), ChangeFailure> {
        if member.is_forked {
            tracing::warn!(
                name = member.name,
                "the history of a member has forked: autopilot keeps it"
            );
        }
        self.change(ChangeMembers::SetNodes([(id, member)].into()))
            .await
    }
}
