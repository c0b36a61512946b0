//! Votes and log IDs, which most other records contain.
//!
//! Each `WireForm` is one version of the encoding of a type, on disk and between nodes.

use serde::{Deserialize, Serialize};

use super::{FormatError, WireForm, versions};
use crate::format::types::{LogId, Vote};

#[derive(Serialize, Deserialize)]
pub(super) struct LogIdV1 {
    term: u64,
    index: u64,
}

impl WireForm<LogId> for LogIdV1 {
    fn from_value(id: &LogId) -> Option<LogIdV1> {
        Some(LogIdV1 {
            term: **id.committed_leader_id(),
            index: id.index,
        })
    }

    fn into_value(self) -> Result<LogId, FormatError> {
        Ok(LogId::new_term_index(self.term, self.index))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct VoteV1 {
    term: u64,
    /// Never `None`. It is an `Option` because the released encoding has one here.
    candidate: Option<u64>,
    /// Whether a quorum has granted the vote.
    granted: bool,
}

impl WireForm<Vote> for VoteV1 {
    fn from_value(vote: &Vote) -> Option<VoteV1> {
        Some(VoteV1 {
            term: vote.leader_id.term,
            candidate: Some(vote.leader_id.voted_for),
            granted: vote.committed,
        })
    }

    fn into_value(self) -> Result<Vote, FormatError> {
        let candidate = self
            .candidate
            .ok_or_else(|| FormatError::InvalidValue("a vote without a candidate".to_owned()))?;
        Ok(Vote {
            committed: self.granted,
            ..Vote::new(self.term, candidate)
        })
    }
}

// Implements `Record` for `Vote`, with `VoteV1` as version 1 of its encoding.
versions!(Vote { 1 => VoteV1 });
