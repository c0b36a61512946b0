//! Membership changes requested by clients. Any node accepts them; the leader checks them and
//! carries them out.
//!
//! The `Roster` is the leader's view of all members and their health. The leader makes one change
//! at a time, while it holds the `ChangePermit`.

use std::time::Duration;

use openraft::{ChangeMembers, async_runtime::watch::WatchReceiver};
use tokio::time::{Instant, timeout_at};

use super::{
    ChangeFailure, ChangePermit, Membership,
    rules::{Change, Changed, Refusal, Roster},
};
use crate::{
    cluster::{
        control::{ChangeRequest, ChangeResponse, ControlError},
        status::MemberInfo,
    },
    consensus::health::limits::LEAVING_LEADER_DELAY,
    consensus::raft::{leader::Leader, transfer},
    format::types::{Member, MemberRole},
};

/// Pause before a request is retried, unless the leader changes earlier.
pub(super) const REROUTE_INTERVAL: Duration = Duration::from_millis(50);

/// The shortest time that a promotion waits for entries that are on their way to the learner.
const CATCH_UP_TIMEOUT_MIN: Duration = Duration::from_millis(200);
/// How long a promotion waits for the response of a learner that has all entries. The learner may
/// have started only after the last heartbeat.
const LEARNER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a promotion checks the learner.
const LEARNER_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Why a client's membership change has failed.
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
    pub async fn request_change(
        &self,
        change: Change,
        deadline: Instant,
    ) -> Result<Changed, ChangeError> {
        let request = ChangeRequest {
            cluster_id: self.cluster_id,
            change,
        };
        let request = &request;
        // `Leave` is a member's own request to be removed, whereas `Remove` comes from a client.
        let is_leaving = matches!(request.change, Change::Leave { .. });
        let initial_term = self.leadership.leading_term();

        let attempt = |leader| async move {
            // This node has become the leader while it is leaving. It handles the changes of others
            // first, because two leaving nodes could otherwise pass the leadership back and forth.
            if is_leaving
                && leader == Leader::Local
                && self.leadership.leading_term() != initial_term
            {
                tokio::time::sleep(LEAVING_LEADER_DELAY).await;
            }
            let response = match leader {
                Leader::Local => {
                    self.change_with_deadline(deadline, request.change.clone())
                        .await
                }
                Leader::Remote(_, leader) => self.forward_change(&leader, request, deadline).await,
                Leader::Unknown => ChangeResponse::NotLeader,
            };
            match response {
                ChangeResponse::Done(changed) => Some(Ok(changed)),
                ChangeResponse::Refused(refusal) => Some(Err(refusal.into())),
                ChangeResponse::Unknown => Some(Err(ChangeError::Unknown)),
                ChangeResponse::NotLeader => None,
            }
        };

        let mut leadership = self.leadership.clone();
        let result = leadership
            .retry_on_leader(deadline, REROUTE_INTERVAL, attempt)
            .await;
        result.unwrap_or(Err(ChangeError::NoLeader))
    }

    async fn forward_change(
        &self,
        leader: &Member,
        request: &ChangeRequest,
        deadline: Instant,
    ) -> ChangeResponse {
        let Some(url) = leader.address() else {
            return ChangeResponse::NotLeader;
        };

        match timeout_at(deadline, self.client.change_membership(url, request)).await {
            Ok(Ok(response)) => response,
            Ok(Err(ControlError::NotExecuted { .. })) => ChangeResponse::NotLeader,
            Ok(Err(error)) => {
                tracing::warn!(%error, "lost the leader's response to a membership change");
                ChangeResponse::Unknown
            }
            Err(_) => ChangeResponse::Unknown,
        }
    }

    /// Makes a change for a caller that waits until `deadline`.
    async fn change_with_deadline(&self, deadline: Instant, change: Change) -> ChangeResponse {
        // If the permit does not come in time, nothing has changed.
        let Ok(Some(permit)) = timeout_at(deadline, self.acquire_change_permit()).await else {
            return ChangeResponse::NotLeader;
        };

        // A separate task, so that the change is completed even if the client disconnects.
        let task = tokio::spawn(self.clone().change_with_permit(permit, change));
        match timeout_at(deadline, task).await {
            Ok(Ok(response)) => response,
            Ok(Err(_)) | Err(_) => ChangeResponse::Unknown,
        }
    }

    /// Makes a change, if this node leads.
    pub(super) async fn apply_change_as_leader(self, change: Change) -> ChangeResponse {
        if self.leadership.current() != Leader::Local {
            return ChangeResponse::NotLeader;
        }
        match self.acquire_change_permit().await {
            Some(permit) => self.change_with_permit(permit, change).await,
            None => ChangeResponse::NotLeader,
        }
    }

    async fn change_with_permit(self, permit: ChangePermit, change: Change) -> ChangeResponse {
        // Never 0, which means no member in etcd.
        let new_member_id = rand::random::<u64>().max(1);
        // `permit.read_index` covers every write acknowledged before the permit was requested.
        let roster = match change {
            Change::Promote { id } => self.roster_for_promotion(id, permit.read_index).await,
            _ => self.roster(),
        };
        if let Err(refusal) = roster.check(&change, new_member_id) {
            tracing::warn!(?change, %refusal, "membership change rejected");
            return ChangeResponse::Refused(refusal);
        }

        let local_id = *self.raft.node_id();
        if matches!(change, Change::Remove { id } | Change::Leave { id } if id == local_id) {
            // The next leader removes this node. The caller retries there.
            let same_rank_for_all_voters = |_| 0;
            transfer::transfer_to_best_voter(&self.raft, same_rank_for_all_voters).await;
            return ChangeResponse::NotLeader;
        }

        tracing::info!(?change, "changing the membership");
        // A member that leaves has made the request itself, so it needs no notification.
        let member_to_notify = match change {
            Change::Remove { id } => self.member(id),
            _ => None,
        };
        let (id, result) = match change {
            // A learner may replace the member. The plan fails if the cluster cannot spare it.
            Change::Leave { id } => match roster.plan_leave(id) {
                Ok(action) => (id, self.execute_action(action).await),
                Err(refusal) => return ChangeResponse::Refused(refusal),
            },
            change => {
                let (id, raft_change) = self.to_raft_change(change, new_member_id, &roster);
                (id, self.commit_change(raft_change).await)
            }
        };

        match result {
            Ok(()) => {
                if let Some(member) = member_to_notify {
                    self.notify_removed(member);
                }
                ChangeResponse::Done(Changed {
                    id,
                    members: MemberInfo::list(&self.raft),
                })
            }
            Err(ChangeFailure::NotExecuted) => ChangeResponse::NotLeader,
            Err(ChangeFailure::Unknown(error)) => {
                tracing::warn!(error, "the outcome of a membership change is unknown");
                ChangeResponse::Unknown
            }
        }
    }

    /// The roster for checking the promotion of `id`, after a short wait for that learner to catch
    /// up and respond.
    ///
    /// The learner counts as in sync only if it has the entry at `read_index`. Being nearly caught
    /// up is not enough: a slow learner can take long to store even a few entries, which would
    /// block the promotion and all writes behind it.
    async fn roster_for_promotion(&self, id: u64, read_index: u64) -> Roster {
        let metrics = self.raft.metrics();
        let started_at = Instant::now();
        let catch_up_timeout = CATCH_UP_TIMEOUT_MIN.max(self.leadership.election_timeout() / 5);

        loop {
            let mut roster = self.roster();
            let learner = roster.peers.get_mut(&id);
            let Some(learner) =
                learner.filter(|peer| !peer.counts_as_voter() && peer.member.is_started())
            else {
                // The promotion will be refused, so there is nothing to wait for.
                return roster;
            };

            learner.is_in_sync =
                super::match_index(&metrics.borrow_watched(), id) >= Some(read_index);
            let timeout = if learner.is_in_sync {
                LEARNER_RESPONSE_TIMEOUT
            } else {
                catch_up_timeout
            };
            if (learner.is_in_sync && learner.is_responsive) || started_at.elapsed() >= timeout {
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
    fn to_raft_change(
        &self,
        change: Change,
        new_member_id: u64,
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
                (
                    new_member_id,
                    ChangeMembers::AddNodes([(new_member_id, member)].into()),
                )
            }
            Change::Remove { id } | Change::Leave { id } => {
                (id, roster.plan_removal(id).to_raft_change(&self.raft))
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
                let role_update = ChangeMembers::SetNodes([(id, member)].into());
                let promotion = ChangeMembers::AddVoterIds([id].into());
                (id, ChangeMembers::Batch(vec![role_update, promotion]))
            }
        }
    }
}
