//! Decides which membership changes are allowed, based on the leader's view of the members. No I/O.
//!
//! The checks and error texts are those of etcd with `--strict-reconfig-check`, its default. There
//! is one difference: a member that was added as a voter remains a learner until it has caught up,
//! so that adding one never costs the cluster its quorum. The checks count it as a voter from the
//! start.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use super::autopilot::Policy;
use crate::{
    cluster::status::MemberInfo,
    format::types::{Member, MemberRole},
    runtime::urls::normalize,
};

/// A change requested by a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Add a member, whose node will be started later.
    Add {
        /// The member's URLs for other nodes.
        peer_urls: Vec<String>,
        /// Whether the member remains a learner until it is promoted.
        is_learner: bool,
    },
    /// Remove a member. Its ID is never used again.
    Remove {
        /// The ID of the member.
        id: u64,
    },
    /// Change the peer URLs of a member.
    Update {
        /// The ID of the member.
        id: u64,
        /// The member's new URLs for other nodes.
        peer_urls: Vec<String>,
    },
    /// Make a learner a voter.
    Promote {
        /// The ID of the member.
        id: u64,
    },
    /// Remove a member that leaves permanently. A learner takes its place if there is one.
    Leave {
        /// The ID of the member.
        id: u64,
    },
}

/// A change that was made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changed {
    /// The ID of the member concerned.
    pub id: u64,
    /// All members after the change.
    pub members: Vec<MemberInfo>,
}

/// Why a change was refused. Nothing has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Refusal {
    /// Another member has one of these URLs.
    #[error("etcdserver: Peer URLs already exists")]
    PeerUrlsExist,
    /// There are no URLs, or some are malformed.
    #[error("etcdserver: given member URLs are invalid")]
    BadUrls,
    /// The random ID for the new member is already in use.
    #[error("etcdserver: member ID already exist")]
    IdExists,
    /// There is no such member.
    #[error("etcdserver: member not found")]
    NotFound,
    /// Only learners can be promoted.
    #[error("etcdserver: can only promote a learner member")]
    NotLearner,
    /// The learner is behind, or does not respond.
    #[error("etcdserver: can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    /// Clients have already added the maximum number of learners.
    #[error("etcdserver: too many learner members in cluster")]
    TooManyLearners,
    /// The change would leave fewer started voters than a quorum.
    #[error("etcdserver: re-configuration failed due to not enough started members")]
    NotEnoughStarted,
    /// The change needs voters that do not respond.
    #[error("etcdserver: unhealthy cluster")]
    Unhealthy,
    /// The member that wants to leave is still needed.
    #[error(
        "fewer voters than --min-voters would be left, and no learner can take this one's place"
    )]
    TooFewVoters,
}

/// A member as the leader sees it.
#[derive(Debug, Clone, Default)]
pub(crate) struct PeerState {
    /// The member's entry in the membership.
    pub member: Member,
    /// Whether the member has a vote in Raft.
    pub has_vote: bool,
    /// Whether the member has responded to the leader recently. Always `true` for the leader
    /// itself.
    pub is_responsive: bool,
    /// Whether the member's data is known to differ from the leader's: its history has forked, or
    /// it has the alarm CORRUPT. It may then hold writes that no other member has.
    pub may_be_last_copy: bool,
    /// Whether the member's log has (nearly) caught up with the leader's.
    pub is_in_sync: bool,
    /// For how long the member has been stalled: it responds and lacks entries, but stores none of
    /// them. `None` until that has lasted for `limits::FOLLOWER_STALL_TICKS`.
    pub stalled_for: Option<Duration>,
    /// For how long the member has been responding or silent, as seen by this leader.
    pub state_duration: Duration,
}

impl PeerState {
    /// Whether clients see it as a voter: it has a vote, or gets one as soon as it has caught up.
    pub(crate) fn counts_as_voter(&self) -> bool {
        self.has_vote || self.member.role == MemberRole::Voter
    }

    /// Whether the member helps to commit entries, or will once it has caught up.
    pub(crate) fn is_working(&self) -> bool {
        self.is_responsive && self.stalled_for.is_none()
    }

    /// For how long the member has been silent or stalled; zero if it works.
    pub(crate) fn failed_for(&self) -> Duration {
        self.stalled_for.unwrap_or_else(|| self.silent_for())
    }

    /// For how long the member has been silent; zero if it responds.
    pub(crate) fn silent_for(&self) -> Duration {
        if self.is_responsive {
            Duration::ZERO
        } else {
            self.state_duration
        }
    }
}

/// All members as the leader sees them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Roster {
    /// The members, by ID.
    pub peers: BTreeMap<u64, PeerState>,
    /// Maximum number of learners that clients may add.
    pub learners_max: usize,
    /// Limits for the automatic promotion of learners and replacement of failed members.
    pub policy: Policy,
}

/// The size of a quorum among this many voters.
pub(super) fn quorum_size(voters: usize) -> usize {
    voters / 2 + 1
}

impl Roster {
    /// Checks whether a change is allowed now. `new_id` is the id that a new member would get.
    ///
    /// # Errors
    /// The reason if it is not allowed.
    pub(crate) fn check(&self, change: &Change, new_id: u64) -> Result<(), Refusal> {
        match change {
            Change::Add {
                peer_urls,
                is_learner,
            } => self.check_add(peer_urls, *is_learner, new_id),
            Change::Remove { id } => self.check_remove(*id),
            Change::Update { id, peer_urls } => {
                self.peers.get(id).ok_or(Refusal::NotFound)?;
                check_urls(peer_urls)?;
                self.check_urls_unused_except(peer_urls, Some(*id))
            }
            Change::Promote { id } => self.check_promote(*id),
            Change::Leave { id } => self.plan_leave(*id).map(|_| ()),
        }
    }

    fn check_add(
        &self,
        peer_urls: &[String],
        is_learner: bool,
        new_id: u64,
    ) -> Result<(), Refusal> {
        check_urls(peer_urls)?;

        if !is_learner {
            let (voter_count, started_count) = self.count_voters_except(None);
            // A cluster with one member is exempt, or it could never get a second one.
            let is_second_member = started_count == 1 && voter_count == 1;
            if !is_second_member && started_count < quorum_size(voter_count + 1) {
                return Err(Refusal::NotEnoughStarted);
            }

            let responsive_voters = self
                .peers
                .values()
                .filter(|peer| peer.counts_as_voter() && peer.is_responsive);
            if !is_second_member && responsive_voters.count() < quorum_size(voter_count + 1) {
                return Err(Refusal::Unhealthy);
            }
        }

        if self.peers.contains_key(&new_id) {
            return Err(Refusal::IdExists);
        }
        self.check_urls_unused_except(peer_urls, None)?;

        let added_learners = self
            .peers
            .values()
            .filter(|peer| !peer.has_vote && peer.member.role == MemberRole::Learner);
        if is_learner && added_learners.count() >= self.learners_max {
            return Err(Refusal::TooManyLearners);
        }
        Ok(())
    }

    fn check_remove(&self, id: u64) -> Result<(), Refusal> {
        let peer = self.peers.get(&id).ok_or(Refusal::NotFound)?;
        if !peer.counts_as_voter() {
            return Ok(());
        }

        let (voter_count, started_count) = self.count_voters_except(Some(id));
        if started_count < quorum_size(voter_count) {
            return Err(Refusal::NotEnoughStarted);
        }

        // Removing a voter that is down or stalled does not reduce the number of working voters.
        if !peer.has_vote || !peer.is_working() {
            return Ok(());
        }

        let others = self.peers.iter().filter(|(other, _)| **other != id);
        let voters: Vec<&PeerState> = others
            .map(|(_, peer)| peer)
            .filter(|peer| peer.has_vote)
            .collect();
        let working = voters.iter().filter(|peer| peer.is_working()).count();
        if working < quorum_size(voters.len()) {
            return Err(Refusal::Unhealthy);
        }
        Ok(())
    }

    fn check_promote(&self, id: u64) -> Result<(), Refusal> {
        let peer = self.peers.get(&id).ok_or(Refusal::NotFound)?;
        if peer.counts_as_voter() {
            return Err(Refusal::NotLearner);
        }
        if !peer.is_in_sync || !peer.is_responsive {
            return Err(Refusal::LearnerNotReady);
        }

        let (voter_count, started_count) = self.count_voters_except(None);
        // The learner will count as one more voter, and has been started.
        if started_count + 1 < quorum_size(voter_count + 1) {
            return Err(Refusal::NotEnoughStarted);
        }
        Ok(())
    }

    fn check_urls_unused_except(
        &self,
        peer_urls: &[String],
        except: Option<u64>,
    ) -> Result<(), Refusal> {
        let others = self.peers.iter().filter(|(id, _)| Some(**id) != except);
        let mut used_urls = others.flat_map(|(_, peer)| &peer.member.peer_urls);
        if used_urls.any(|url| peer_urls.contains(url)) {
            return Err(Refusal::PeerUrlsExist);
        }
        Ok(())
    }

    /// The number of voters as seen by clients, and how many of them have been started. The member
    /// `except` is not counted.
    fn count_voters_except(&self, except: Option<u64>) -> (usize, usize) {
        let others = self.peers.iter().filter(|(id, _)| Some(**id) != except);
        let voters: Vec<&PeerState> = others
            .map(|(_, peer)| peer)
            .filter(|peer| peer.counts_as_voter())
            .collect();
        let started = voters
            .iter()
            .filter(|peer| peer.member.is_started())
            .count();
        (voters.len(), started)
    }
}

/// etcd's rule: a scheme, a host and a port, and nothing else.
fn check_urls(urls: &[String]) -> Result<(), Refusal> {
    // Only the normal form is accepted, because members are compared by their URLs.
    let all_valid = urls
        .iter()
        .all(|url| normalize(url, "peer URL").is_ok_and(|text| text == *url));
    if urls.is_empty() || !all_valid {
        return Err(Refusal::BadUrls);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const UNUSED_ID: u64 = 98;

    fn url(id: u64) -> Vec<String> {
        vec![format!("http://n{id}:2380")]
    }

    /// Builds a roster with one member for each letter. Its ID is the position of the letter.
    ///
    /// - `v`: voter
    /// - `d`: dead voter
    /// - `p`: member added as a voter, but not started
    /// - `w`: member added as a voter, which has no vote yet
    /// - `l`: learner
    /// - `b`: learner that is behind
    /// - `j`: learner that joined through `--join`
    fn parse_roster(kinds: &str) -> Roster {
        let peers = kinds.chars().enumerate().map(|(id, kind)| {
            let role = match kind {
                'p' | 'w' => MemberRole::Voter,
                'l' | 'b' => MemberRole::Learner,
                _ => MemberRole::Joined,
            };
            let name = if kind == 'p' {
                String::new()
            } else {
                format!("n{id}")
            };
            let member = Member {
                name,
                peer_urls: url(id as u64),
                role,
                ..Member::default()
            };
            let peer = PeerState {
                member,
                has_vote: matches!(kind, 'v' | 'd'),
                is_responsive: !matches!(kind, 'd' | 'p'),
                is_in_sync: kind != 'b',
                ..PeerState::default()
            };
            (id as u64, peer)
        });

        Roster {
            peers: peers.collect(),
            learners_max: 1,
            policy: Policy::default(),
        }
    }

    fn add_member(role: MemberRole) -> Change {
        Change::Add {
            peer_urls: url(99),
            is_learner: role == MemberRole::Learner,
        }
    }

    #[test]
    fn changes_are_checked_as_in_etcd() {
        use Refusal::*;
        let add_voter = add_member(MemberRole::Voter);
        let add_learner = add_member(MemberRole::Learner);
        let promote = |id| Change::Promote { id };
        let remove = |id| Change::Remove { id };
        let update = |id, url_id| Change::Update {
            id,
            peer_urls: url(url_id),
        };

        for (kinds, change, expected) in [
            ("v", add_voter.clone(), Ok(())),
            ("vp", add_voter.clone(), Err(NotEnoughStarted)),
            ("vvp", add_voter.clone(), Err(NotEnoughStarted)),
            ("vvvp", add_voter.clone(), Ok(())),
            ("vvvvd", add_voter.clone(), Ok(())),
            ("vvvdd", add_voter.clone(), Err(Unhealthy)),
            ("vvd", add_voter.clone(), Err(Unhealthy)),
            ("vvd", add_learner.clone(), Ok(())),
            ("vvvj", add_voter.clone(), Ok(())),
            ("vl", add_learner.clone(), Err(TooManyLearners)),
            ("vjj", add_learner.clone(), Ok(())),
            ("v", update(0, 1), Ok(())),
            ("vv", update(0, 1), Err(PeerUrlsExist)),
            ("vv", update(0, 0), Ok(())),
            ("v", update(7, 7), Err(NotFound)),
            ("v", remove(0), Err(NotEnoughStarted)),
            ("v", remove(7), Err(NotFound)),
            ("vp", remove(0), Err(NotEnoughStarted)),
            ("vp", remove(1), Ok(())),
            ("vw", remove(1), Ok(())),
            ("vl", remove(1), Ok(())),
            ("vvd", remove(2), Ok(())),
            ("vvd", remove(1), Err(Unhealthy)),
            ("vvv", remove(0), Ok(())),
            ("vl", promote(1), Ok(())),
            ("vj", promote(1), Ok(())),
            ("vb", promote(1), Err(LearnerNotReady)),
            ("vw", promote(1), Err(NotLearner)),
            ("vv", promote(1), Err(NotLearner)),
            ("v", promote(1), Err(NotFound)),
            ("vppl", promote(3), Err(NotEnoughStarted)),
        ] {
            assert_eq!(
                parse_roster(kinds).check(&change, UNUSED_ID),
                expected,
                "{kinds}: {change:?}"
            );
        }

        let used_id = 0;
        assert_eq!(parse_roster("v").check(&add_voter, used_id), Err(IdExists));
        let duplicate_url = Change::Add {
            peer_urls: url(0),
            is_learner: false,
        };
        assert_eq!(
            parse_roster("v").check(&duplicate_url, UNUSED_ID),
            Err(PeerUrlsExist)
        );
    }

    #[test]
    fn malformed_urls_are_refused() {
        for bad in [
            "",
            "n1:2380",
            "http://n1",
            "http://:2380",
            "http://n1:2380/",
            "http://n1:2380/path",
            "http://user@n1:2380",
            " http://n1:2380",
            "ftp://n1:1",
            "http://n1:99999",
        ] {
            assert_eq!(
                check_urls(&[bad.to_owned()]),
                Err(Refusal::BadUrls),
                "{bad}"
            );
        }
        assert_eq!(check_urls(&[]), Err(Refusal::BadUrls));

        for good in ["http://n1:2380", "https://[::1]:2380"] {
            assert_eq!(check_urls(&[good.to_owned()]), Ok(()), "{good}");
        }
    }

    proptest! {
        /// If a quorum responds before an allowed removal, a quorum also responds after it.
        #[test]
        fn a_removal_never_costs_the_quorum(kinds in "[vdpwljb]{1,7}", id in 0u64..7) {
            let before = parse_roster(&kinds);
            let has_quorum = |roster: &Roster| {
                let voters: Vec<&PeerState> = roster.peers.values().filter(|peer| peer.has_vote).collect();
                voters.iter().filter(|peer| peer.is_responsive).count() >= quorum_size(voters.len())
            };
            let unused_id = 99;
            if has_quorum(&before) && before.check(&Change::Remove { id }, unused_id).is_ok() {
                let mut after = before.clone();
                after.peers.remove(&id);
                prop_assert!(has_quorum(&after), "{kinds} without {id}");
            }
        }
    }
}
