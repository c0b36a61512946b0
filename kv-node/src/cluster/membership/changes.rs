//! Membership changes requested by clients. Any node accepts them; the leader checks them and
//! carries them out.

use std::time::Duration;

use openraft::{ChangeMembers, async_runtime::watch::WatchReceiver};
use tokio::time::{Instant, timeout_at};

use super::{
    ChangeFailure, ChangePermit, Membership,
    rules::{Change, Changed, Refusal, Roster},
};
use crate::{
    cluster::{
        control::{ChangeAnswer, ChangeRequest, ControlError},
        status::MemberInfo,
    },
    consensus::health::limits::LEAVING_LEADER_DELAY,
    consensus::raft::{leader::Leader, transfer},
    format::types::{Member, MemberRole},
};

/// Pause before a request is retried, unless the leader changes earlier.
pub(super) const REROUTE_PAUSE: Duration = Duration::from_millis(50);

/// The shortest time that a promotion waits for entries that are on their way to the learner.
const IN_FLIGHT_MIN: Duration = Duration::from_millis(200);
/// How long a promotion waits for the response of a learner that has all entries, which may have
/// started since the last heartbeat.
const LEARNER_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a promotion checks the learner.
const LEARNER_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Why a client's change has no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The change is not allowed. Nothing has changed.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// No leader was found in time. Nothing has changed.
    #[error("no leader")]
    NoLeader,
    /// The change may have been made, or may still be.
    #[error("the outcome of the membership change is unknown")]
    Unknown,
}

impl Membership {
    /// Asks the leader to make a change.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub async fn ask(&self, change: Change, deadline: Instant) -> Result<Changed, ChangeError> {
        let request = ChangeRequest {
            cluster_id: self.cluster_id,
            change,
        };
        let request = &request;
        let is_leaving = matches!(request.change, Change::Leave { .. });
        let led_term = self.leadership.leading_term();
        let attempt = |leader| async move {
            if is_leaving && leader == Leader::Local && self.leadership.leading_term() != led_term {
                tokio::time::sleep(LEAVING_LEADER_DELAY).await;
            }
            let answer = match leader {
                Leader::Local => self.change_by(deadline, request.change.clone()).await,
                Leader::Remote(_, leader) => self.ask_leader(&leader, request, deadline).await,
                Leader::Unknown => ChangeAnswer::NotLeader,
            };
            match answer {
                ChangeAnswer::Done(changed) => Some(Ok(changed)),
                ChangeAnswer::Refused(refusal) => Some(Err(refusal.into())),
                ChangeAnswer::Unknown => Some(Err(ChangeError::Unknown)),
                ChangeAnswer::NotLeader => None,
            }
        };
        let mut leadership = self.leadership.clone();
        let result = leadership.ask(deadline, REROUTE_PAUSE, attempt).await;
        result.unwrap_or(Err(ChangeError::NoLeader))
    }

    async fn ask_leader(
        &self,
        leader: &Member,
        request: &ChangeRequest,
        deadline: Instant,
    ) -> ChangeAnswer {
        let Some(at) = leader.address() else {
            return ChangeAnswer::NotLeader;
        };
        match timeout_at(deadline, self.client.change(at, request)).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(ControlError::Unreached { .. })) => ChangeAnswer::NotLeader,
            Ok(Err(error)) => {
                tracing::warn!(%error, "lost the leader's response to a membership change");
                ChangeAnswer::Unknown
            }
            Err(_) => ChangeAnswer::Unknown,
        }
    }

    /// Makes a change for a caller that waits until `deadline`.
    async fn change_by(&self, deadline: Instant, change: Change) -> ChangeAnswer {
        // If the permit does not come in time, nothing has changed.
        let Ok(Some(permit)) = timeout_at(deadline, self.begin()).await else {
            return ChangeAnswer::NotLeader;
        };
        // A separate task, so that the change is completed even if the client disconnects.
        let task = tokio::spawn(self.clone().change_permitted(permit, change));
        match timeout_at(deadline, task).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) | Err(_) => ChangeAnswer::Unknown,
        }
    }

    /// Makes a change, if this node leads.
    pub(super) async fn change_here(self, change: Change) -> ChangeAnswer {
        if self.leadership.current() != Leader::Local {
            return ChangeAnswer::NotLeader;
        }
        match self.begin().await {
            Some(permit) => self.change_permitted(permit, change).await,
            None => ChangeAnswer::NotLeader,
        }
    }

    async fn change_permitted(self, permit: ChangePermit, change: Change) -> ChangeAnswer {
        let new_id = rand::random::<u64>().max(1);
        let roster = match change {
            Change::Promote { id } => self.roster_to_promote(id, permit.read_index).await,
            _ => self.roster(),
        };
        if let Err(refusal) = roster.check(&change, new_id) {
            tracing::warn!(?change, %refusal, "membership change rejected");
            return ChangeAnswer::Refused(refusal);
        }
        let own = *self.raft.node_id();
        if matches!(change, Change::Remove { id } | Change::Leave { id } if id == own) {
            // The next leader removes this node. The caller retries there.
            transfer::transfer_to_best_voter(&self.raft, |_| 0).await;
            return ChangeAnswer::NotLeader;
        }
        tracing::info!(?change, "changing the membership");
        let removed = match change {
            Change::Remove { id } => self.member(id),
            _ => None,
        };
        let (id, done) = match change {
            Change::Leave { id } => match roster.leave(id) {
                Ok(action) => (id, self.carry_out(action).await),
                Err(refusal) => return ChangeAnswer::Refused(refusal),
            },
            change => {
                let (id, steps) = self.steps(change, new_id, &roster);
                (id, self.change(steps).await)
            }
        };
        match done {
            Ok(()) => {
                if let Some(member) = removed {
                    self.notify_removed(member);
                }
                ChangeAnswer::Done(Changed {
                    id,
                    members: MemberInfo::all(&self.raft),
                })
            }
            Err(ChangeFailure::NotMade) => ChangeAnswer::NotLeader,
            Err(ChangeFailure::Unknown(error)) => {
                tracing::warn!(error, "the outcome of a membership change is unknown");
                ChangeAnswer::Unknown
            }
        }
    }

    /// The members, among which a learner is only in sync if it has the entry at `read_index`. A
    /// few entries can take a slow learner long, and the promotion would wait for them, as would
    /// all writes behind it.
    async fn roster_to_promote(&self, id: u64, read_index: u64) -> Roster {
        let metrics = self.raft.metrics();
        let asked = Instant::now();
        let in_flight = IN_FLIGHT_MIN.max(self.leadership.election_timeout() / 5);
        loop {
            let mut roster = self.roster();
            let learner = roster.peers.get_mut(&id);
            let Some(learner) =
                learner.filter(|peer| !peer.is_voting() && peer.member.is_started())
            else {
                return roster;
            };
            learner.is_in_sync = super::matched(&metrics.borrow_watched(), id) >= Some(read_index);
            let timeout = if learner.is_in_sync {
                LEARNER_TIMEOUT
            } else {
                in_flight
            };
            if (learner.is_in_sync && learner.answers) || asked.elapsed() >= timeout {
                return roster;
            }
            tokio::time::sleep(LEARNER_CHECK_INTERVAL).await;
        }
    }

    /// Notifies a member that was removed. Otherwise it would only notice after some silence, while
    /// its clients wait.
    fn notify_removed(&self, member: Member) {
        let client = self.client.clone();
        kv_process::spawn(async move {
            for url in member.former_peer_urls.iter().chain(&member.peer_urls) {
                if let Err(error) = client.recheck_membership(url).await {
                    tracing::debug!(url, %error, "cannot notify the removed member");
                }
            }
        });
    }

    /// Converts a change that was checked to openraft's type. Also returns the ID of the member.
    fn steps(
        &self,
        change: Change,
        new_id: u64,
        roster: &Roster,
    ) -> (u64, ChangeMembers<u64, Member>) {
        match change {
            Change::Add {
                mut peer_urls,
                is_learner,
            } => {
                peer_urls.sort();
                let role = if is_learner {
                    MemberRole::Learner
                } else {
                    MemberRole::Voter
                };
                let member = Member {
                    peer_urls,
                    role,
                    ..Member::default()
                };
                (new_id, ChangeMembers::AddNodes([(new_id, member)].into()))
            }
            Change::Remove { id } | Change::Leave { id } => {
                (id, roster.removal(id).steps(&self.raft))
            }
            Change::Update { id, peer_urls } => {
                let member = self
                    .member(id)
                    .unwrap_or_default()
                    .with_updated_peer_urls(peer_urls);
                (id, ChangeMembers::SetNodes([(id, member)].into()))
            }
            Change::Promote { id } => {
                let mut member = self.member(id).unwrap_or_default();
                member.role = MemberRole::Voter;
                let voter = ChangeMembers::SetNodes([(id, member)].into());
                let promotion = ChangeMembers::AddVoterIds([id].into());
                (id, ChangeMembers::Batch(vec![voter, promotion]))
            }
        }
    }
}
