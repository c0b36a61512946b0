//! What a voter tells its leader about itself.

use std::time::Duration;

use serde::{Deserialize, Serialize};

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
