//! The health and priority that each voter reports to its leader.
//!
//! The leader polls the voters, because a voter that cannot call the leader must be able to report
//! that. Each call is a long poll that waits for a change, so a healthy cluster sends almost no
//! messages.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::{DEFAULT_PRIORITY, LeaderTransfer};

/// The name of the control call that polls a voter's health. It is part of the peer protocol, as
/// are the serialized field names.
pub(super) const HEALTH_CALL: &str = "standing";
/// For how many election timeouts a call waits for a change.
const LONG_POLL_ELECTION_TIMEOUTS: u32 = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VoterHealth {
    /// `--leader-priority`. A voter with 0 leads only if no other voter can.
    pub priority: u8,
    /// The voter's log or store has work, and makes no progress.
    pub is_stalled: bool,
    /// A call from this voter to the leader is overdue.
    pub misses_leader: bool,
    /// The voter has recently transferred the leadership because of a fault.
    #[serde(rename = "is_resting")]
    pub in_cooldown: bool,
    /// The voter does not want to lead, because it is stopping or its disk is nearly full. It still
    /// counts towards a quorum.
    #[serde(rename = "is_stopping")]
    pub declines_leadership: bool,
}

impl VoterHealth {
    /// The health of a voter without any fault.
    pub(super) fn with_priority(priority: u8) -> VoterHealth {
        VoterHealth {
            priority,
            is_stalled: false,
            misses_leader: false,
            in_cooldown: false,
            declines_leadership: false,
        }
    }

    pub(super) fn is_leader_call_overdue(self) -> bool {
        self.misses_leader
    }

    /// Whether the voter has no fault that keeps it from leading.
    pub(super) fn is_eligible_to_lead(self) -> bool {
        !self.is_stalled && !self.misses_leader && !self.in_cooldown && !self.declines_leadership
    }

    /// How long the voter lets the others campaign first.
    pub(super) fn campaign_delay(self, election_timeout: Duration) -> Duration {
        if self.in_cooldown || self.declines_leadership {
            election_timeout
        } else if self.priority == 0 {
            election_timeout / 4
        } else {
            Duration::ZERO
        }
    }
}

impl LeaderTransfer {
    /// Answers once this node's health differs from `last_reported`, or when the long poll times
    /// out. `None` means that the leader knows no health yet, and is answered at once.
    pub(super) async fn report_health(self, last_reported: Option<VoterHealth>) -> VoterHealth {
        let mut health = self.0.health.subscribe();
        let changed = health.wait_for(|health| Some(*health) != last_reported);
        let _ = timeout(
            LONG_POLL_ELECTION_TIMEOUTS * self.0.network.timeouts().effective_election_timeout(),
            changed,
        )
        .await;
        self.health()
    }

    /// Keeps a voter's entry in `health_by_voter` up to date. A voter that does not answer has
    /// none.
    pub(super) async fn poll_health(
        &self,
        id: u64,
        health_by_voter: &Mutex<BTreeMap<u64, VoterHealth>>,
    ) {
        let election_timeout = self.0.network.timeouts().effective_election_timeout();
        let retry_interval = election_timeout / 4;
        let upgrade_check_interval = 5 * election_timeout;
        loop {
            let last_reported = health_by_voter.lock().get(&id).copied();
            let response = async {
                self.call(self.connection(id)?, id, HEALTH_CALL, last_reported)
                    .await
            };
            match response.await {
                Ok(health) => {
                    health_by_voter.lock().insert(id, health);
                }
                // The voter runs release 0.1.2 or earlier, so assume the defaults. Ask again only
                // occasionally, because the answer changes only with an upgrade.
                Err(status) if status.code() == Code::Unimplemented => {
                    health_by_voter
                        .lock()
                        .insert(id, VoterHealth::with_priority(DEFAULT_PRIORITY));
                    sleep(upgrade_check_interval).await;
                }
                Err(_) => {
                    health_by_voter.lock().remove(&id);
                    sleep(retry_interval).await;
                }
            }
        }
    }
}
