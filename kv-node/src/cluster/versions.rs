//! Derives the cluster's version of the protocol from its membership. No I/O.
//!
//! Each node records its version in its own [`Member`] when it announces itself, so the versions
//! are replicated, and a member that is down keeps its version. The lowest one is the cluster's.
//! The announcement of a release before 0.1.6 has no version, and thus removes the recorded one
//! after a rollback. Such members are asked directly, because they may be held back further.

use std::collections::BTreeMap;

use crate::format::{protocol::UNSTATED_PROTOCOL, types::Member};

/// What a node knows about versions, in addition to the membership.
#[derive(Debug)]
pub(super) struct MemberVersions {
    local_version: u32,
    /// The latest answers of the members that have no recorded version.
    answers: BTreeMap<u64, u32>,
}

impl MemberVersions {
    pub(super) fn new(local_version: u32) -> MemberVersions {
        MemberVersions {
            local_version,
            answers: BTreeMap::new(),
        }
    }

    pub(super) fn record_answer(&mut self, id: u64, version: u32) {
        self.answers.insert(id, version);
    }

    #[cfg(feature = "planted")]
    pub(super) fn has_answered(&self, id: u64) -> bool {
        self.answers.contains_key(&id)
    }

    /// Forgets the answers of all members but these.
    pub(super) fn retain_answers(&mut self, ids: &[u64]) {
        self.answers.retain(|id, _| ids.contains(id));
    }

    /// The lowest version among this node and the `others`.
    pub(super) fn cluster_version<'a>(
        &self,
        others: impl Iterator<Item = (u64, &'a Member)>,
    ) -> u32 {
        others
            .filter_map(|(id, member)| self.member_version(id, member))
            .fold(self.local_version, u32::min)
    }

    /// `None` for a member whose node has never been seen.
    fn member_version(&self, id: u64, member: &Member) -> Option<u32> {
        test_only_bug!("rollback-unnoticed" => return None);
        let answer = self.answers.get(&id).copied();
        match member.protocol {
            Some(recorded) => Some(recorded),
            // An answer cannot raise the version, because it may be from before a rollback.
            None if member.has_announced_itself() => {
                Some(answer.map_or(UNSTATED_PROTOCOL, |answer| answer.min(UNSTATED_PROTOCOL)))
            }
            None => answer,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL_VERSION: u32 = 5;

    fn announced(protocol: Option<u32>) -> Member {
        Member {
            name: "n".to_owned(),
            client_urls: vec!["http://n:2379".to_owned()],
            protocol,
            ..Member::default()
        }
    }

    /// The version of a cluster with one other member, which has given `answer`.
    fn version_beside(member: &Member, answer: Option<u32>) -> u32 {
        let mut versions = MemberVersions::new(LOCAL_VERSION);
        if let Some(answer) = answer {
            versions.record_answer(1, answer);
        }
        versions.cluster_version([(1, member)].into_iter())
    }

    #[test]
    fn a_recorded_version_needs_no_answer() {
        for (recorded, expected) in [(3, 3), (5, 5), (6, LOCAL_VERSION)] {
            assert_eq!(version_beside(&announced(Some(recorded)), None), expected);
        }
        assert_eq!(version_beside(&announced(Some(5)), Some(4)), 5);
    }

    #[test]
    fn an_announcement_without_a_version_lowers_it() {
        let rolled_back = announced(Some(5)).with_announcement(announced(None));
        for (answer, expected) in [(None, 4), (Some(5), 4), (Some(3), 3)] {
            assert_eq!(version_beside(&rolled_back, answer), expected);
        }
    }

    #[test]
    fn a_member_that_has_never_started_counts_only_once_it_answers() {
        assert_eq!(version_beside(&Member::default(), None), LOCAL_VERSION);
        assert_eq!(version_beside(&Member::default(), Some(4)), 4);
    }
}
