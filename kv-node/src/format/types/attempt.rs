//! The result of a proposal, which the leader sends to the follower that forwarded it.

use kv_core::Outcome;
use serde::{Deserialize, Serialize};

/// Why a proposal has no outcome. Leaders send the number of the variant to followers, so new
/// variants go at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ProposeError {
    /// No leader could be found in time. Not executed.
    #[error("no leader")]
    NoLeader,
    /// Too many proposals are waiting. Not executed.
    #[error("too many requests")]
    TooManyRequests,
    /// The disk or the quota is full. Not executed.
    #[error("database space exceeded")]
    NoSpace,
    /// The node is stopping. Not executed.
    #[error("server stopped")]
    Stopped,
    /// The leader's release cannot read the command. Not executed.
    #[error("the leader runs an older release, which cannot read this request")]
    NotUnderstood,
    /// There was no response in time: it may have been executed, or may still be.
    #[error("request timed out")]
    TimedOut,
    /// The leader was replaced after it had received the command: it may have been executed.
    #[error("request timed out, possibly due to previous leader failure")]
    LeaderLost,
    /// The connection to the leader broke after the command was sent: it may have been executed.
    #[error("request timed out, possibly due to connection lost")]
    ConnectionLost,
    /// The command exceeds the maximum frame size. Not executed.
    #[error("request is too large")]
    TooLarge,
    /// This node cannot decode the leader's response: the command may have been executed.
    #[error("the leader runs another release, whose response cannot be decoded")]
    WrongAnswer,
}

impl ProposeError {
    /// Whether the command may have been executed despite the error.
    pub fn is_unknown(self) -> bool {
        matches!(
            self,
            ProposeError::TimedOut
                | ProposeError::LeaderLost
                | ProposeError::ConnectionLost
                | ProposeError::WrongAnswer
        )
    }
}

/// The result of one attempt.
#[derive(Debug, Serialize, Deserialize)]
pub enum Attempt {
    /// Applied, with this outcome.
    Done(Outcome),
    /// Refused before it was appended: there is another leader, or none.
    NotLeader,
    /// The attempt failed for another reason.
    Failed(ProposeError),
}
