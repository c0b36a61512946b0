//! openraft's requests to peers, and their responses.
//!
//! A `WireForm` is one version of a type's encoding. `versions!` lists them by version number.
//! `from_value` returns `None` if its version cannot represent the value.

use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

use super::{
    FormatError, Record, WireForm,
    entry::EntryForm,
    frame,
    member::{MemberV1, MemberV2},
    versions,
    vote::{LogIdV1, VoteV1},
};
use crate::format::types::{Member, TypeConfig, Vote};

/// `M` is the form of a member, and `C` holds the bytes of a command.
#[derive(Serialize, Deserialize)]
struct AppendRequestForm<M, C = Bytes> {
    vote: VoteV1,
    prev_log_id: Option<LogIdV1>,
    entries: Vec<EntryForm<M, C>>,
    leader_commit: Option<LogIdV1>,
}

impl<M: WireForm<Member>> WireForm<AppendEntriesRequest<TypeConfig>> for AppendRequestForm<M> {
    fn from_value(request: &AppendEntriesRequest<TypeConfig>) -> Option<AppendRequestForm<M>> {
        Some(AppendRequestForm {
            vote: WireForm::from_value(&request.vote)?,
            prev_log_id: WireForm::from_value(&request.prev_log_id)?,
            entries: WireForm::from_value(&request.entries)?,
            leader_commit: WireForm::from_value(&request.leader_commit)?,
        })
    }

    fn into_value(self) -> Result<AppendEntriesRequest<TypeConfig>, FormatError> {
        Ok(AppendEntriesRequest {
            vote: self.vote.into_value()?,
            prev_log_id: self.prev_log_id.into_value()?,
            entries: self.entries.into_value()?,
            leader_commit: self.leader_commit.into_value()?,
        })
    }
}

versions!(AppendEntriesRequest<TypeConfig> { 1 => AppendRequestForm<MemberV1>, 2 => AppendRequestForm<MemberV2> });

/// Reads an AppendEntries request without copying its commands: the log copies them when it appends
/// them.
///
/// # Errors
/// See [`FormatError`].
pub(crate) fn decode_append(
    frame: &Bytes,
) -> Result<AppendEntriesRequest<TypeConfig>, FormatError> {
    let (version, body) = frame::verify_and_split(frame)?;
    // Only a membership with newer fields needs a later version, so that is decoded with copying.
    if version != 1 {
        return AppendEntriesRequest::from_body(version, body);
    }

    let view: AppendRequestForm<MemberV1, &[u8]> = frame::deserialize(body)?;
    let form = AppendRequestForm {
        vote: view.vote,
        prev_log_id: view.prev_log_id,
        entries: view
            .entries
            .into_iter()
            .map(|entry| entry.into_shared(frame))
            .collect(),
        leader_commit: view.leader_commit,
    };
    form.into_value()
}

#[derive(Serialize, Deserialize)]
enum AppendResponseV1 {
    /// The last entry up to which the follower's log matches the leader's.
    Matches(Option<LogIdV1>),
    Refused(AppendRejectionV1),
}

#[derive(Serialize, Deserialize)]
enum AppendRejectionV1 {
    Conflict(LogIdV1),
    HigherVote(VoteV1),
}

impl WireForm<AppendResult<TypeConfig>> for AppendResponseV1 {
    fn from_value(response: &AppendResult<TypeConfig>) -> Option<AppendResponseV1> {
        Some(match response {
            Ok(matches) => AppendResponseV1::Matches(WireForm::from_value(matches)?),
            // This version has no place for openraft's `hint`. Without it, the leader finds the
            // last common entry by bisection.
            Err(AppendError::Conflict { log_id, .. }) => AppendResponseV1::Refused(
                AppendRejectionV1::Conflict(WireForm::from_value(log_id)?),
            ),
            Err(AppendError::HigherVote(vote)) => AppendResponseV1::Refused(
                AppendRejectionV1::HigherVote(WireForm::from_value(vote)?),
            ),
        })
    }

    fn into_value(self) -> Result<AppendResult<TypeConfig>, FormatError> {
        Ok(match self {
            AppendResponseV1::Matches(matches) => Ok(matches.into_value()?),
            AppendResponseV1::Refused(AppendRejectionV1::Conflict(id)) => {
                Err(AppendError::Conflict {
                    log_id: id.into_value()?,
                    hint: None,
                })
            }
            AppendResponseV1::Refused(AppendRejectionV1::HigherVote(vote)) => {
                Err(AppendError::HigherVote(vote.into_value()?))
            }
        })
    }
}

versions!(AppendResult<TypeConfig> { 1 => AppendResponseV1 });

#[derive(Serialize, Deserialize)]
struct VoteRequestV1 {
    vote: VoteV1,
    last_log_id: Option<LogIdV1>,
    leadership_transfer: bool,
}

impl WireForm<VoteRequest<TypeConfig>> for VoteRequestV1 {
    fn from_value(request: &VoteRequest<TypeConfig>) -> Option<VoteRequestV1> {
        Some(VoteRequestV1 {
            vote: WireForm::from_value(&request.vote)?,
            last_log_id: WireForm::from_value(&request.last_log_id)?,
            leadership_transfer: request.leadership_transfer_from.is_some(),
        })
    }

    fn into_value(self) -> Result<VoteRequest<TypeConfig>, FormatError> {
        let vote: Vote = self.vote.into_value()?;
        Ok(VoteRequest {
            vote,
            last_log_id: self.last_log_id.into_value()?,
            leadership_transfer_from: self
                .leadership_transfer
                .then(|| previous_leader_vote(&vote)),
        })
    }
}

/// The vote of the leader that has transferred its leadership to a candidate. A request does not
/// name that leader, but its term can only be the previous one. The node ID is a placeholder, which
/// `elections::with_transfer_source` replaces.
pub(crate) fn previous_leader_vote(candidate: &Vote) -> Vote {
    let previous_term = candidate.leader_id.term.saturating_sub(1);
    let placeholder_id = 0;
    Vote::new_committed(previous_term, placeholder_id)
}

versions!(VoteRequest<TypeConfig> { 1 => VoteRequestV1 });

#[derive(Serialize, Deserialize)]
struct VoteResponseV1 {
    vote: VoteV1,
    granted: bool,
    last_log_id: Option<LogIdV1>,
}

impl WireForm<VoteResponse<TypeConfig>> for VoteResponseV1 {
    fn from_value(response: &VoteResponse<TypeConfig>) -> Option<VoteResponseV1> {
        Some(VoteResponseV1 {
            vote: WireForm::from_value(&response.vote)?,
            granted: response.vote_granted,
            last_log_id: WireForm::from_value(&response.last_log_id)?,
        })
    }

    fn into_value(self) -> Result<VoteResponse<TypeConfig>, FormatError> {
        Ok(VoteResponse {
            vote: self.vote.into_value()?,
            vote_granted: self.granted,
            last_log_id: self.last_log_id.into_value()?,
        })
    }
}

versions!(VoteResponse<TypeConfig> { 1 => VoteResponseV1 });

#[derive(Serialize, Deserialize)]
struct TransferRequestV1 {
    from: VoteV1,
    to: u64,
    last_log_id: Option<LogIdV1>,
}

impl WireForm<TransferLeaderRequest<TypeConfig>> for TransferRequestV1 {
    fn from_value(request: &TransferLeaderRequest<TypeConfig>) -> Option<TransferRequestV1> {
        Some(TransferRequestV1 {
            from: WireForm::from_value(request.from_leader())?,
            to: *request.to_node_id(),
            last_log_id: WireForm::from_value(&request.last_log_id().copied())?,
        })
    }

    fn into_value(self) -> Result<TransferLeaderRequest<TypeConfig>, FormatError> {
        let last_log_id = self.last_log_id.into_value()?;
        Ok(TransferLeaderRequest::new(
            self.from.into_value()?,
            self.to,
            last_log_id,
        ))
    }
}

versions!(TransferLeaderRequest<TypeConfig> { 1 => TransferRequestV1 });

#[derive(Serialize, Deserialize)]
enum TransferResponseV1 {
    Done,
    Refused(TransferRejectionV1),
}

#[derive(Serialize, Deserialize)]
enum TransferRejectionV1 {
    VoteChanged {
        expected: VoteV1,
        actual: VoteV1,
    },
    LogNotFlushed {
        expected: Option<LogIdV1>,
        actual: Option<LogIdV1>,
    },
}

impl WireForm<TransferLeaderResponse<TypeConfig>> for TransferResponseV1 {
    fn from_value(response: &TransferLeaderResponse<TypeConfig>) -> Option<TransferResponseV1> {
        Some(TransferResponseV1::Refused(match response {
            Ok(()) => return Some(TransferResponseV1::Done),
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                TransferRejectionV1::VoteChanged {
                    expected: WireForm::from_value(expected)?,
                    actual: WireForm::from_value(actual)?,
                }
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
                TransferRejectionV1::LogNotFlushed {
                    expected: WireForm::from_value(expected)?,
                    actual: WireForm::from_value(actual)?,
                }
            }
        }))
    }

    fn into_value(self) -> Result<TransferLeaderResponse<TypeConfig>, FormatError> {
        Ok(Err(match self {
            TransferResponseV1::Done => return Ok(Ok(())),
            TransferResponseV1::Refused(TransferRejectionV1::VoteChanged { expected, actual }) => {
                TransferLeaderError::VoteChanged {
                    expected: expected.into_value()?,
                    actual: actual.into_value()?,
                }
            }
            TransferResponseV1::Refused(TransferRejectionV1::LogNotFlushed {
                expected,
                actual,
            }) => TransferLeaderError::LogNotFlushed {
                expected: expected.into_value()?,
                actual: actual.into_value()?,
            },
        }))
    }
}

versions!(TransferLeaderResponse<TypeConfig> { 1 => TransferResponseV1 });

/// The vote of the node that received a snapshot.
#[derive(Serialize, Deserialize)]
struct SnapshotResponseV1(VoteV1);

impl WireForm<SnapshotResponse<TypeConfig>> for SnapshotResponseV1 {
    fn from_value(response: &SnapshotResponse<TypeConfig>) -> Option<SnapshotResponseV1> {
        Some(SnapshotResponseV1(WireForm::from_value(&response.vote)?))
    }

    fn into_value(self) -> Result<SnapshotResponse<TypeConfig>, FormatError> {
        Ok(SnapshotResponse::new(self.0.into_value()?))
    }
}

versions!(SnapshotResponse<TypeConfig> { 1 => SnapshotResponseV1 });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{encode, samples};

    #[test]
    fn append_requests_round_trip() {
        for request in samples::append_requests() {
            let frame = encode(&request).unwrap();
            assert_eq!(encode(&decode_append(&frame).unwrap()).unwrap(), frame);
        }
    }
}
