//! What a voter tells its leader about itself. The leader asks, because a voter that cannot call it must be able to say so. Each question waits
//! for a change, so a healthy cluster sends next to nothing.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::{DEFAULT_PRIORITY, Succession};

pub(super) const CALL: &str = "standing";
/// For how many election timeouts a question waits at most.
const WAIT_ELECTIONS: u32 = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Standing {
    pub priority: u8,
    /// Its log or its store has work, and makes no progress.
    pub is_stalled: bool,
    /// A call to the leader is overdue.
    pub misses_leader: bool,
    /// It has handed over because of a fault, not long ago.
    pub is_resting: bool,
    pub is_stopping: bool,
}

impl Standing {
    pub(super) fn with_priority(priority: u8) -> Standing {
        Standing {
            priority,
            is_stalled: false,
            misses_leader: false,
            is_resting: false,
            is_stopping: false,
        }
    }

    /// Whether nothing speaks against it as a leader.
    pub(super) fn is_fit(self) -> bool {
        self == Standing::with_priority(self.priority)
    }

    pub(super) fn reluctance(self, election: Duration) -> Duration {
        match self {
            _ if self.is_resting || self.is_stopping => election,
            Standing { priority: 0, .. } => election / 4,
            _ => Duration::ZERO,
        }
    }
}

impl Succession {
    /// Answers once this node's standing differs from the one that the leader knows.
    pub(super) async fn tell_standing(self, known: Option<Standing>) -> Standing {
        let mut standing = self.0.standing.subscribe();
        let changed = standing.wait_for(|standing| Some(*standing) != known);
        let _ = timeout(WAIT_ELECTIONS * self.0.network.deadlines().unit(), changed).await;
        self.standing()
    }

    /// Keeps a voter's entry in `standings` up to date. It has none while it does not answer.
    pub(super) async fn follow_standing(&self, id: u64, standings: &Mutex<BTreeMap<u64, Standing>>) {
        let unit = self.0.network.deadlines().unit();
        loop {
            let known = standings.lock().get(&id).copied();
            let answer = async { self.call(self.connection(id)?, id, CALL, known).await };
            match answer.await {
                Ok(standing) => {
                    standings.lock().insert(id, standing);
                }
                Err(status) if status.code() == Code::Unimplemented => {
                    standings
                        .lock()
                        .insert(id, Standing::with_priority(DEFAULT_PRIORITY));
                    sleep(5 * unit).await;
                }
                Err(_) => {
                    standings.lock().remove(&id);
                    sleep(unit / 4).await;
                }
            }
        }
    }
}
